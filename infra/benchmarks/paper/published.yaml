# Published figures, per cent, and the rows that are run here. A dash (null) is a figure that was not found in a source
# that could be checked; nothing is filled in from memory. Columns: a folder below the data root, and a score.
sources:
  gwm: "Choudhury, Karazija, Laina, Vedaldi, Rupprecht: Guess What Moves, BMVC 2022, and other methods as its tables quote them"
  selfmask: "Shin, Albanie, Xie: Unsupervised Salient Object Detection with Spectral Cluster Voting, CVPRW 2022, its leaderboard entries"
  rcf: "Lian, Wu, Yu: RCF, CVPR 2023, its repository's table (without post-processing)"
  oclr: "Xie, Xie, Zisserman: OCLR, NeurIPS 2022, flow only, as Segment Any Motion (CVPR 2025) quotes it"

tables:
  - title: "Table 1: video segmentation, J with the foreground chosen by ground truth"
    columns: [[DAVIS2016, paper], [SegTrackv2, paper], [FBMS, paper]]
    rows:
      - {method: SAGE, published: [42.6, 57.6, 61.2], source: gwm}
      - {method: NLC, published: [55.1, 67.2, 51.5], source: gwm}
      - {method: CUT, published: [55.2, 54.3, 57.2], source: gwm}
      - {method: FTS, published: [55.8, 47.8, 47.7], source: gwm}
      - {method: CIS, published: [59.2, 45.6, 36.8], source: gwm}
      - {method: CIS with post-processing, published: [71.5, 62.0, 63.5], source: gwm}
      - {method: AMD, published: [57.8, 57.0, 47.5], source: gwm}
      - {method: MG, published: [68.3, 58.6, 53.1], source: gwm}
      - {method: EM, published: [69.3, 55.5, 57.8], source: gwm}
      - {method: OCLR, published: [78.9, 71.6, 68.7], source: gwm}
      - {method: "OCLR, flow only", published: [72.1, 67.6, 65.5], source: oclr}
      - {method: "Deformable Sprites, fitted to each video", published: [79.1, 72.1, 71.8], source: gwm}
      - {method: "DyStaB, supervised pre-training", published: [80.0, 74.2, 73.2], source: gwm}
      - {method: "RCF, all stages (later)", published: [80.9, 76.7, 69.9], source: rcf}
      - {method: "GWM, U-Net", published: [78.3, 76.8, 72.0], source: gwm, train: train_unet, evaluate: evaluate}
      - {method: "GWM, MaskFormer", published: [79.5, 78.3, 77.4], source: gwm, train: train, evaluate: evaluate}
      - {method: "GWM, MaskFormer, CRF", published: [80.7, 78.9, 78.4], source: gwm, train: train, evaluate: evaluate_crf}

  - title: "Table 2: motion models and the number of regions, on DAVIS 2016"
    columns: [[DAVIS2016, paper], [DAVIS2016, oracle]]
    rows:
      - {method: "constant, K = 2", published: [null, null], train: train, motion: constant, regions: 2, evaluate: evaluate}
      - {method: "constant, K = 3", published: [null, null], train: train, motion: constant, regions: 3, evaluate: evaluate}
      - {method: "constant, K = 4", published: [76.8, 77.7], source: gwm, train: train, motion: constant, regions: 4, evaluate: evaluate}
      - {method: "constant, K = 5", published: [null, null], train: train, motion: constant, regions: 5, evaluate: evaluate}
      - {method: "affine, K = 2", published: [null, null], train: train, motion: affine, regions: 2, evaluate: evaluate}
      - {method: "affine, K = 3", published: [null, null], train: train, motion: affine, regions: 3, evaluate: evaluate}
      - {method: "affine, K = 4", published: [77.1, 78.8], source: gwm, train: train, motion: affine, regions: 4, evaluate: evaluate}
      - {method: "affine, K = 5", published: [null, null], train: train, motion: affine, regions: 5, evaluate: evaluate}
      - {method: "quadratic, K = 2", published: [74.5, 74.5], source: gwm, train: train, motion: quadratic, regions: 2, evaluate: evaluate}
      - {method: "quadratic, K = 3", published: [77.8, 79.5], source: gwm, train: train, motion: quadratic, regions: 3, evaluate: evaluate}
      - {method: "quadratic, K = 4", published: [79.5, 81.5], source: gwm, train: train, evaluate: evaluate}
      - {method: "quadratic, K = 5", published: [76.0, 79.9], source: gwm, train: train, motion: quadratic, regions: 5, evaluate: evaluate}

  - title: "Table 3: photographs, without labels, one model trained on the three video sets together; accuracy, J, best F_beta"
    columns:
      - [CUB, accuracy]
      - [CUB, label_free]
      - [CUB, max_f_beta]
      - [DUTS, accuracy]
      - [DUTS, label_free]
      - [DUTS, max_f_beta]
      - [ECSSD, accuracy]
      - [ECSSD, label_free]
      - [ECSSD, max_f_beta]
      - [OMRON, accuracy]
      - [OMRON, label_free]
      - [OMRON, max_f_beta]
    rows:
      - {method: "Voynov et al.", published: [94.0, 71.0, 80.7, 88.1, 51.1, 60.0, 90.6, 68.4, 79.0, 86.0, 46.4, 53.3], source: gwm}
      - {method: AMD, published: [null, null, null, null, null, 60.2, null, null, null, null, null, null], source: gwm}
      - {method: "Melas-Kyriazi et al., generative models", published: [92.1, 66.4, 78.3, 89.3, 52.8, 61.4, 91.5, 71.3, 80.6, 88.3, 50.9, 58.3], source: gwm}
      - {method: "Melas-Kyriazi et al., deep spectral methods", published: [null, 76.9, null, null, 51.4, null, null, 73.3, null, null, 56.7, null], source: gwm}
      - {method: "DyStaB, supervised pre-training, CRF, self-training", published: [null, null, null, null, null, null, null, null, 88.1, null, null, 73.9], source: gwm}
      - {method: TokenCut, published: [null, null, null, 90.3, 57.6, null, 91.8, 71.2, null, 88.0, 53.3, null], source: gwm}
      - {method: "SelfMask, as the paper quotes it", published: [null, null, null, 92.3, 62.6, null, 94.4, 78.1, null, 90.1, 58.2, null], source: gwm}
      - {method: "SelfMask, its leaderboard", published: [null, null, null, 93.3, 66.0, 88.2, 95.5, 81.8, 95.6, 91.9, 65.5, 85.2], source: selfmask}
      - {method: "GWM, joint", published: [93.5, 64.6, 80.9, 91.5, 49.2, 65.6, 88.5, 56.1, 74.3, 89.3, 41.3, 56.3], source: gwm, train: train_joint, evaluate: evaluate_images}
