"""The help pages above the options: example commands, and the options that most people need.

`gwm schema` lists all options, and conf/README.md explains the common ones. A page has at most 80 columns, and 30 lines
for gwm or 45 for a command. test_help_pages.py follows each piece of advice.
"""

from pathlib import Path

VALUES = "conf/README.md"


def values_page() -> Path:
    """conf/README.md of the checkout, or the copy that a wheel installs, in share/ beside the lib/ with this file."""
    pages = (folder / name for folder in Path(__file__).parents for name in (VALUES, f"share/gwm/{VALUES}"))
    return next((page for page in pages if page.is_file()), Path(VALUES))


GWM = """
gwm segments the objects in images and videos, and learns that without labels.

  gwm segment photos/ masks/      a mask for each photograph
  gwm segment holiday.mp4 out/    the video again, with its object marked

Commands:
  segment   photographs or videos -> masks
  adapt     photographs or videos -> a model that has learned from them
  review    masks -> a page to correct some, as examples of what you mean
  prepare   videos -> optical flow, to train on
  train     optical flow -> a model
  evaluate  masks and ground truth -> scores
  export    masks, flow or a model -> files for other tools
  serve     a model -> a server, and a page for photographs
  demo      the whole pipeline on rendered videos
  status    the progress of a command
  submit    a command as a job on a Ray cluster
  verify    check the files that a command has written
  schema    all options of a command, as JSON Schema
"""

MORE = f"""
gwm COMMAND --help has examples. More options, exit codes and variables are in
{values_page()}
"""

IN = """\
IN    a photograph, a video, a folder or a bucket (s3://...) of them, a pattern
      in quotes ('photos/*.jpg'), archives (.tar, .zip, .parquet) or lists"""

SEGMENT = f"""
Photographs or videos -> masks of their objects.

  gwm segment photos/ masks/      photos/a.jpg has its mask in masks/a.png
  gwm segment holiday.mp4 out/    the video again, with its object marked

{IN}
OUT   a folder for the results; default: IN-masks

Open OUT/report.html to see them. The same command again does what is missing.

Common options:
  model=MODEL             a trained model: the output of gwm train or gwm adapt,
                          or masks/model. Without one, gwm first learns
                          from IN, which takes minutes, and keeps OUT/model.
                          model=builtin takes the general model, and learns
                          nothing
  examples=FOLDER         masks of a few images, if gwm picks the wrong thing
  device=cpu              use CPUs even if there is a GPU
  cutouts=true            also the objects without their background
  write_objects=true      also separate the objects, and track them
  decode.fps=5            only so many frames a second; decode.roi=MASK.png
                          only a part of the picture
  precision=float32       not int8 or bfloat16, which are used where faster
  retry_quarantined=true  retry the inputs that failed
"""

ADAPT = f"""
Photographs or videos -> a model that has learned from them, without labels.

  gwm adapt photos/ photos-model/
  gwm adapt holiday.mp4 holiday-model/ model=photos-model

{IN}
MODEL a folder for the model; default: IN-model

Common options:
  model=START             a model to start from; builtin is the general one
  examples=FOLDER         masks of a few images, to which it is then fitted
  device=cpu              use CPUs even if there is a GPU
"""

PREPARE = """
Videos -> their optical flow, from which gwm train learns.

  gwm prepare videos/ flow/
  gwm prepare s3://bucket/videos s3://bucket/flow

IN    a video, a folder or a bucket (s3://...) of them, a pattern in quotes
      ('videos/*.mp4'), archives (.tar, .zip) or lists (.txt, .csv)
OUT   a folder or bucket for the flow; default: IN-flow

This is the longest step: seconds a frame on a CPU, many frames a second on a
GPU. The same command again resumes where it stopped.

Common options:
  max_frames=160000       about so many frames in all, spread over the videos;
                          by default, gwm train reads no more than these
  device=cpu              use CPUs even if there is a GPU
  retry_quarantined=true  retry the inputs that failed
"""

TRAIN = """
Optical flow of videos -> a model that finds objects in single images.

  gwm train flow/ model/
  gwm train s3://bucket/flow s3://bucket/model

FLOW   the output of gwm prepare
MODEL  a folder or bucket for the model; default: FLOW-model

MODEL/report.html shows whether training helped on videos that it did not see.
The same command again resumes where it stopped.

Common options:
  num_steps=5000          so many steps; default: one for each frame, but at
                          least 300 and at most 20,000
  validation=FOLDER       images/ with true masks/, on which the trained and
                          the built-in model are scored
  device=cpu              use CPUs even if there is a GPU
  initial_model=MODEL     start from this model, or from builtin; its network
                          must be the one that the options describe
"""

EVALUATE = """
Masks and ground truth -> scores.

  gwm evaluate masks/ DAVIS2016/
  gwm evaluate model/ ECSSD/

MASKS  the output of gwm segment, a folder or zip of PNGs, or a model;
       builtin is the general one
TRUTH  photographs in TRUTH/images and their masks in TRUTH/masks, or videos as
       DAVIS 2016, SegTrack v2 or FBMS-59 have them, or MOTChallenge tracks

Common options:
  output=SCORES           a folder for the scores; default: MASKS-scores
  protocol=paper          for a model: the ground truth picks the object, as in
                          the paper's code
  device=cpu              use CPUs even if there is a GPU
"""

EXPORT = """
Masks, optical flow or a model -> files for other tools.

  gwm export masks/ cutouts/      each object on a transparent background
  gwm export masks/ masks.json    for COCO's tools
  gwm export masks/ events.csv    when something was there; tracks.csv: where
  gwm export masks/ videos.csv    which are empty; objects.csv: paths, speeds
  gwm export model/ model.onnx

IN   the output of gwm segment, prepare, train or adapt, or builtin for the
     general model
OUT  a file or a folder; default: beside IN

Common options:
  format=FORMAT           of masks cutouts, web_cutouts, coco (.json), cvat
                          (.xml), label_studio, yolo, youtube_vis, png, prompts
                          (.jsonl, for SAM 2), webdataset, davis, youtube_vos,
                          videos, events, tracks, objects, mot or cvat_mot; of
                          flow flo or kitti; of a model onnx or torch_export
  background=white        a colour or a picture behind cut-outs
  images=PHOTOS           the images of the masks, for formats that need both
  polygons=true           outlines in COCO and YouTube-VIS files
  min_quality=0.5         leaves out masks that are less sharp
  min_object_score=0.6    leaves out images without the trained objects
"""

SERVE = """
A model -> a server that finds the objects in images, and a page to try it.

  gwm serve                       the general model, as with model=builtin
  gwm serve masks/model port=8080

http://127.0.0.1:8000 is a page on which you drop photographs. Programs POST an
image to /cutout or /mask there for a PNG, or to /object for JSON:

  curl --data-binary @photo.jpg http://127.0.0.1:8000/cutout > object.png

Common options:
  host=0.0.0.0            answers other machines too; there is no password
  device=cpu              use CPUs even if there is a GPU
  max_bytes=100000000     the largest upload
  max_requests=64         the most concurrent uploads
"""

REVIEW = """
Masks -> a page on which you correct some, so that gwm learns what you mean.

  gwm review masks/
  gwm review masks/ examples=my-examples port=8002

MASKS  the output of gwm segment

Open http://127.0.0.1:8001. Each mask that you accept or correct is saved as a
PNG. Learn shows what they change, and the command for all your images.

Common options:
  examples=FOLDER         where they are saved; default: MASKS-examples
  device=cpu              use CPUs even if there is a GPU
"""

DEMO = """
The whole pipeline in small: training, masks, events and tracks, all scored.

  gwm demo
  gwm demo --videos holiday.mp4 --output holiday

It takes some minutes and needs no GPU. It downloads DINOv2 for the default
model; without a network, it says so and trains a small U-Net.
"""

VERIFY = """
Reads all files of a dataset and compares them with its ledger.

  gwm verify masks/
  gwm verify s3://bucket/flow --repair
"""

SCHEMA = """
All options of a command, as JSON Schema; editors check YAML files with it.

  gwm schema train > train.schema.json
  gwm schema segment
"""

SUBMIT = """
A command as a job on a Ray cluster. A running job is not started again.

  gwm submit prepare s3://bucket/videos s3://bucket/flow --follow
  gwm submit segment s3://bucket/photos s3://bucket/masks --env HF_TOKEN
"""

STATUS = """
The progress of outputs; without any, the jobs of a cluster.

  gwm status masks/ s3://bucket/flow
  gwm status --address http://HEAD:8265
"""
