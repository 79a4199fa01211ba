"""TrackEval and Datumaro read gwm's MOT files, and TrackEval finds the scores that gwm does."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from gwm.cli.main import main
from gwm.common.errors import DONE
from tests.helpers.hiding_ball import OBJECTS, hide_and_seek
from tests.helpers.other_tools import dataset_tools
from tests.helpers.white_objects import (
    segment,
)

pytestmark = [
    pytest.mark.usefixtures("seen"),
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("label_readers"),
]

READ = """
import json, datumaro, trackeval
read = datumaro.Dataset.import_from("truth/cam", "mot_seq")
labels = read.categories()[datumaro.AnnotationType.label]
boxes = [box for item in read for box in item.annotations]
assert {(labels[box.label].name, box.attributes["track_id"], box.w) for box in boxes} == {("object", 1, 15)}
assert (len(boxes), sum(box.attributes["occluded"] for box in boxes)) == (37, 9)

folders = dict(GT_FOLDER="truth", TRACKERS_FOLDER=".", TRACKERS_TO_EVAL=["mot"], TRACKER_SUB_FOLDER="")
dataset = trackeval.datasets.MotChallenge2DBox(dict(folders, SKIP_SPLIT_FOL=True, SEQ_INFO=dict(cam=37, crowd=50)))
scores = []
for name in ("cam", "crowd"):
    data = dataset.get_preprocessed_seq_data(dataset.get_raw_seq_data("mot", name), "pedestrian")
    found = trackeval.metrics.HOTA().eval_sequence(data) | trackeval.metrics.Identity().eval_sequence(data)
    scores.append([float(found[each].mean()) for each in ("HOTA", "DetA", "AssA", "IDF1")])
print(json.dumps(scores))
"""


def write_crowd():
    """Writes ground truth with ignored boxes, and a result with noise, misses and identity switches."""
    random, kinds = np.random.default_rng(0), [(1, 1)] * 5 + [(0, 7), (0, 3)]
    truth = np.array(
        [[t, n, 9 * n + t * (n % 3), 5, 20, 40, *kinds[n], 1] for t in range(1, 51) for n in range(7)]
    )
    found = truth[random.random(len(truth)) < 0.8].astype(float)
    found[:, 1], found[:, 6:] = (found[:, 1] + found[:, 0] // 20) % 8, 1
    found[:, 2:6] += random.normal(0, 2, (len(found), 4))
    Path("truth/crowd/gt").mkdir(parents=True)
    for name, rows in (("truth/crowd/gt/gt.txt", truth), ("mot/crowd.txt", found)):
        np.savetxt(name, rows, "%g", ",")


def test_trackeval_and_datumaro_read_mot_files_and_the_scores_agree():
    python = dataset_tools()
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-deps"]
    subprocess.run(
        [*install, "trackeval>=1.3", "tabulate"], check=True
    )  # it asks for another build of OpenCV
    hide_and_seek()
    assert segment(OBJECTS) == DONE
    for name in ("mot", "cvat_mot"):
        assert main(["export", "masks", name, f"format={name}"]) == DONE
    shutil.unpack_archive("cvat_mot/cam.zip", "truth/cam")
    truth = np.loadtxt("truth/cam/gt/gt.txt", delimiter=",", dtype=int)
    truth[:, 2:4] += 1  # CVAT counts pixels from 0, and MOTChallenge from 1
    np.savetxt("truth/cam/gt/gt.txt", truth, "%d", ",")
    write_crowd()
    theirs = json.loads(subprocess.check_output([python, "-E", "-c", READ]).splitlines()[-1])
    Path("truth/cam/gt/labels.txt").unlink()  # it is no longer a file of CVAT
    assert main(["evaluate", "mot", "truth", "output=scores"]) == DONE
    ours = json.loads(Path("scores/summary.json").read_text())
    assert theirs[0] == [1, 1, 1, 1]
    assert [ours[name] for name in ("hota", "det_a", "ass_a", "idf1")] == pytest.approx(np.mean(theirs, 0))
