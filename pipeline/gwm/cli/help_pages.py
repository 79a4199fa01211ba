"""The text of `--help` that precedes the flags: example commands, and the options that most people need.

`gwm schema` lists all options, and conf/README.md explains the common ones. A page has at most 80 columns, and 30 lines
for gwm or 45 for a command. test_help_pages.py follows each piece of advice.
"""

from pathlib import Path

VALUES = "conf/README.md"


def values_page() -> Path:
    """Returns the path of conf/README.md in the checkout, or of the copy that a wheel installs under share/gwm/."""
    pages = (folder / name for folder in Path(__file__).parents for name in (VALUES, f"share/gwm/{VALUES}"))
    return next((page for page in pages if page.is_file()), Path(VALUES))


GWM = """
gwm trains an object segmenter without labels, and runs it on images and videos.

  gwm segment photos/ masks/      trains on the images, and writes their masks
  gwm segment holiday.mp4 out/    an overlay video that shows the masks

Commands:
  prepare   videos -> optical flow, to train on
  train     optical flow -> a model
  segment   images or videos -> masks
  distill   videos, or images with a model or boxes -> a fast detector
  adapt     images or videos -> a model for those same inputs
  review    masks -> a page on which you correct a few, as training examples
  evaluate  masks and ground truth -> scores
  export    masks, flow or a model -> files for other tools
  serve     a model -> an HTTP server, with a page to try it
  demo      run the whole pipeline on rendered videos
  status    show the progress of a command
  submit    run a command as a job on a Ray cluster
  verify    check the files that a command has written
  schema    print all options of a command, as JSON Schema
"""

MORE = f"""
gwm COMMAND --help has examples. More options, exit codes and variables are in
{values_page()}
"""

IN = """\
IN    an image, a video, a folder or a bucket (s3://...) of them, a pattern
      in quotes ('photos/*.jpg'), archives (.tar, .zip, .parquet) or lists"""

SEGMENT = f"""
Segments the objects in images or videos, and writes their masks.

  gwm segment photos/ masks/      photos/a.jpg has its mask in masks/a.png
  gwm segment holiday.mp4 out/    an overlay video that shows the masks

{IN}
OUT   a folder for the results; default: IN-masks

Open OUT/report.html to see them. A rerun processes only what is missing.

Common options:
  model=MODEL             a trained model: from gwm train, distill or adapt,
                          or masks/model. Without one, gwm first trains
                          on IN, which takes minutes, and keeps OUT/model.
                          model=builtin uses the built-in model, without any
                          training
  examples=FOLDER         masks of a few images, if gwm picks the wrong thing;
                          with write_objects=true, their boxes (COCO, YOLO, VOC,
                          LabelMe), of which classes=[pig] chooses categories
  device=cpu              use CPUs even if there is a GPU
  cutouts=true            also write the objects without their background
  write_objects=true      also separate the objects, and track them;
                          min_confidence=0.5 leaves out less confident ones
  tiles=2                 also look at 2 x 2 tiles, to find small objects in
                          large images, and with an instance head in videos;
                          tiles=auto chooses the number
  decode.fps=5            segment only this many frames a second;
                          decode.roi=MASK.png segments only a region
  precision=float32       turn off int8 and bfloat16, the faster defaults
  retry_quarantined=true  retry the inputs that failed
"""

ADAPT = f"""
Trains a model on images or videos, without labels, to segment those inputs.

  gwm adapt photos/ photos-model/
  gwm adapt holiday.mp4 holiday-model/ model=photos-model

{IN}
MODEL a folder for the model; default: IN-model

Common options:
  model=START             a model to start from, or builtin
  examples=FOLDER         masks or boxes of a few images to fit the model to;
                          classes=[pig] chooses their categories
  device=cpu              use CPUs even if there is a GPU
"""

DISTILL = f"""
Trains a compact detector on what moves in videos, or on a few example boxes.

  gwm distill videos/ detector/
  gwm distill photos/ detector/ examples=boxes.json use_teacher=false

{IN}
MODEL a folder or bucket for the detector; default: IN-detector

Still images alone need model=, examples= or both. The detector knows only
scenes like those of IN. MODEL/report.html says how good it is. Rerun to resume.

Common options:
  model=TEACHER           the output of gwm train; by default, one is trained
  examples=FILE           boxes of a few images (COCO, YOLO, VOC, LabelMe). It
                          learns their classes, or those in classes=[car,bus]
  use_teacher=false       learn from the examples alone, in a few minutes
  validation=FILE         true boxes of other images, to score both models on
  max_frames=640          label more images than 64, and train for longer
  device=cpu              use CPUs even if there is a GPU
"""

PREPARE = """
Computes the optical flow of videos with RAFT, as the input of gwm train.

  gwm prepare videos/ flow/
  gwm prepare s3://bucket/videos s3://bucket/flow

IN    a video, a folder or a bucket (s3://...) of them, a pattern in quotes
      ('videos/*.mp4'), archives (.tar, .zip) or lists (.txt, .csv)
OUT   a folder or bucket for the flow; default: IN-flow

This is the most expensive job: a frame takes a second or more on a CPU, and far
less on a GPU. Rerun the command to resume or to add videos.

Common options:
  max_frames=160000       the frame budget, which is spread over the videos;
                          by default, gwm train reads no more than this, and
                          four for each video are enough to begin with
  device=cpu              use CPUs even if there is a GPU
  retry_quarantined=true  retry the inputs that failed
"""

TRAIN = """
Trains a model on the optical flow of videos, to segment single images.

  gwm train flow/ model/
  gwm train s3://bucket/flow s3://bucket/model num_workers=8

FLOW   the output of gwm prepare, or a folder of several such outputs
MODEL  a folder or bucket for the model; default: FLOW-model

Open MODEL/report.html to see whether training helped on videos that it did not
see. Rerun the command to resume, or with a larger num_steps to train longer.

Common options:
  num_workers=2           training workers, which divide each batch
  batch_size=32           frames in the batch of all workers; default: 8
  num_steps=5000          training steps; default: one for each frame, but at
                          least 300 and at most 20,000
  validation=FOLDER       images with true masks or boxes, on which the trained
                          and the built-in model are scored
  device=cpu              use CPUs even if there is a GPU
  initial_model=MODEL     start from this model, or from builtin
  instance_labels=components
                          learn separate objects from motion alone; by default,
                          SAM 2 outlines those that touch
"""

EVALUATE = """
Scores masks or a model against ground truth, or compares them without any.

  gwm evaluate masks/ DAVIS2016/
  gwm evaluate model/ ECSSD/
  gwm evaluate model/ boxes.json
  gwm evaluate model/ flow/        the overlap with pseudo-labels of videos
  gwm evaluate masks/ old-masks/   the images on which two outputs differ

MASKS  the output of gwm segment, a folder or zip of PNGs, or a model,
       such as builtin
TRUTH  images in TRUTH/images and their masks in TRUTH/masks, or videos as
       DAVIS 2016, SegTrack v2 or FBMS-59 have them, or MOTChallenge tracks;
       or, for AP, boxes or instances in COCO, YOLO, Pascal VOC or LabelMe
       files, of which classes=[pig] chooses categories; or an output of
       gwm prepare or gwm segment

Common options:
  output=SCORES           a folder for the scores; default: MASKS-scores
  protocol=paper          for a model: the ground truth picks the object, as in
                          the paper's code
  tiles=2                 for a model: also look at 2 x 2 tiles of still images
  device=cpu              use CPUs even if there is a GPU
"""

EXPORT = """
Converts masks, optical flow or a model into the formats of other tools.

  gwm export masks/ cutouts/      each object on a transparent background
  gwm export masks/ masks.json    for COCO's tools
  gwm export masks/ all.parquet   the rows of all shards as one table
  gwm export masks/ counts.csv    the number of objects in each image or frame
  gwm export masks/ events.csv    when something was there; tracks.csv: where
  gwm export masks/ videos.csv    which are empty; objects.csv: paths, speeds
  gwm export model/ model.onnx

IN   the output of gwm segment, prepare, train or adapt, or builtin for the
     built-in model
OUT  a file or a folder; default: beside IN

Common options:
  format=FORMAT           of masks cutouts, web_cutouts, coco (.json), cvat
                          (.xml), label_studio, yolo, yolo_boxes, youtube_vis,
                          png, prompts (.jsonl, for SAM 2), webdataset, davis,
                          youtube_vos, images, parquet, counts, videos, events,
                          tracks, objects, mot or cvat_mot; of flow flo or
                          kitti; of a model onnx, onnx_network or torch_export
  background=white        a colour or an image behind cut-outs
  images=PHOTOS           where the segmented images are, if they have moved;
                          or a list of some of them, to export only these
  polygons=true           write polygons in COCO, CVAT and YouTube-VIS files
  min_quality=0.6         leave out masks that are less sharp: most bad ones,
                          and some good ones
  min_object_score=0.6    leave out images without the trained objects;
                          the training report has a value for your model
  min_confidence=0.5      leave out objects that are less confident
"""

SERVE = """
Serves a model over HTTP, with a page on which you can try it.

  gwm serve                       serves the built-in model
  gwm serve masks/model port=8080

http://127.0.0.1:8000 is a page on which you drop images. Programs POST an
image to /cutout or /mask there for a PNG, or to /object for JSON with boxes:

  curl --data-binary @photo.jpg http://127.0.0.1:8000/cutout > object.png

Common options:
  host=0.0.0.0            accept other machines too; there is no password
  device=cpu              use CPUs even if there is a GPU
  min_confidence=0.5      leave out objects that are less confident
  tiles=2                 also look at 2 x 2 tiles, to find small objects
  max_bytes=100000000     the largest upload
  max_requests=64         the most concurrent uploads
"""

REVIEW = """
Opens a page on which you correct a few masks, as examples to train on.

  gwm review masks/
  gwm review masks/ examples=my-examples port=8002

MASKS  the output of gwm segment

Open the printed address. Each mask that you accept or correct is saved as a
PNG. The button Learn shows their effect, and the command for all your images.

Common options:
  examples=FOLDER         where they are saved; default: MASKS-examples
  device=cpu              use CPUs even if there is a GPU
"""

DEMO = """
Runs the whole pipeline on rendered videos, and scores it on new scenes.

  gwm demo
  gwm demo --videos holiday.mp4 --output holiday

It starts Ray for RAFT's flow, two training workers and DINO merging, which
takes some minutes and needs no GPU. If weights cannot be downloaded, rendered
videos get a weaker network, and with yours the demo stops. Of your own videos,
it segments 32 frames. Other videos need another --output.
"""

VERIFY = """
Reads all files of a dataset and compares them with its manifest.

  gwm verify masks/
  gwm verify s3://bucket/flow --repair
"""

SCHEMA = """
Prints all options of a command as JSON Schema, which editors can also use.

  gwm schema train > train.schema.json
  gwm schema segment
"""

SUBMIT = """
Runs a command as a job on a Ray cluster. A running job is not started again.

  gwm submit prepare s3://bucket/videos s3://bucket/flow --follow
  gwm submit segment s3://bucket/photos s3://bucket/masks --env HF_TOKEN

After a rehearsal on a small part of the inputs, --dry-run says how many bytes
and hours the whole job will take.
"""

STATUS = """
Shows the progress of outputs, or without any, the jobs of a Ray cluster.

  gwm status masks/ s3://bucket/flow
  gwm status --address http://HEAD:8265
"""
