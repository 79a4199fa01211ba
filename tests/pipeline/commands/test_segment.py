"""What gwm segment refuses before anything is written, and masks of the CRF; the rest is shown by the tour."""

import sys
from collections import Counter
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import ray

from gwm.commands.segment import segment
from gwm.common.errors import GwmError
from gwm.common.placement import SegmentPlacement
from gwm.config import ReportConfig
from gwm.engine.job import Job
from gwm.engine.run import uses_ray
from gwm.engine.workload import Workload
from gwm.io import storage
from gwm.media.pictures import encode_png
from gwm_model.config import RefineConfig
from gwm_model.models import segmenter as segmenter_kind


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"model": "nowhere"}, "no folder"),
        ({"images": "nothing"}, "no file or folder"),
        (
            {"refine": RefineConfig(method="crf")},
            r"refine\.method=crf needs pydensecrf2: pip install pydensecrf2$",
        ),
    ],
)
def test_what_cannot_be_done_is_one_sentence_before_anything_is_written(
    values, sentence: str, segment_stages, make_frame_folder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "pydensecrf", None)  # as Python has a module that is not there
    make_frame_folder("folder", num_frames=3)
    with pytest.raises(GwmError, match=sentence):
        segment(segment_stages.config(**values))
    assert not (tmp_path / "masks").exists()


def test_an_output_of_another_configuration_is_refused(segment_stages, make_frame_folder) -> None:
    make_frame_folder("folder", num_frames=3)
    segment_stages.job(segment_stages.config(anchor_frames=3))
    with pytest.raises(GwmError, match="with anchor_frames=3, not 16"):
        segment(segment_stages.config())


def test_a_cluster_gets_the_work_before_it_is_counted(segment_stages) -> None:
    """Counting reads what the dataset holds, which may be a million shards."""
    config = segment_stages.config(placement=SegmentPlacement(address="10.0.0.1:6379"))
    job = Job(command="segment", config=config, output=None, values={})
    assert uses_ray(Workload.left_of(job, inputs=None), config.placement)


def test_the_model_is_opened_once_and_the_inputs_are_listed_once(
    segment_stages, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In one process, as few photographs are done, with a report that shows them and their masks as files."""
    photographs, calls = tmp_path / "videos", Counter[str]()
    photographs.mkdir()
    load_segmenter, list_details = segmenter_kind.load, storage.list_details

    def load(*args: Any, **kwargs: Any) -> Any:
        calls["model"] += 1
        return load_segmenter(*args, **kwargs)

    def list_files(url: str, **kwargs: Any) -> Any:
        calls["inputs"] += Path(url) == photographs
        return list_details(url, **kwargs)

    monkeypatch.setattr(ray, "is_initialized", lambda: False)  # other tests may have started it
    monkeypatch.setattr(segmenter_kind, "load", load)
    monkeypatch.setattr(storage, "list_details", list_files)
    config = segment_stages.config(write_files=True, report=ReportConfig(num_samples=4))
    for number, name in enumerate(("beach", "dog", "dog and cat")):
        cv2.imwrite(str(photographs / f"{name}.png"), np.full((30, 40, 3), 80 * number, np.uint8))
        if number:  # two photographs at first, and then one more
            calls.clear()
            summary = segment(config)
            assert (summary["images"], summary["dataset"]["num_rows"]) == (3 - number, number + 1)
            assert calls == {"model": 1, "inputs": 1}


def test_few_photographs_in_a_bucket_need_no_ray(
    s3: Any, segment_stages, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: False)  # other tests may have started it
    monkeypatch.setitem(sys.modules, "gwm.engine.ray_start", None)
    config = segment_stages.config(images=f"{s3.url}/album", output=f"{s3.url}/masks")
    for number in range(3):
        photograph = encode_png(np.full((30, 40, 3), 80 * number, np.uint8))
        storage.write_bytes(f"{s3.url}/album/{number}.png", photograph)
        if number:  # two photographs at first, and then one more
            assert segment(config)["images"] == 3 - number
    assert segment(config)["images"] == 0


@pytest.mark.parametrize("names", [None, "stem"])
def test_a_mask_that_somebody_deleted_is_written_again_from_its_shard(
    names: str | None, segment_stages, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: False)  # other tests may have started it
    (tmp_path / "videos").mkdir()
    for number, name in enumerate(("a.png", "a.webp", "b.jpg")):
        cv2.imwrite(str(tmp_path / "videos" / name), np.full((30, 40, 3), 80 * number, np.uint8))
    (tmp_path / "videos/bad.jpg").write_bytes(b"bad")
    config = segment_stages.config(write_files=True, names=names)
    segment(config)
    written = {path: path.read_bytes() for path in Path(config.output).glob("*.png")}
    assert {path.name for path in written} == {"b.png", "a.webp.png", "a.png" if names else "a.png.png"}

    for lost in written:
        lost.unlink()
        assert segment(config)["images"] == 0  # the network saw none
        assert {path: path.read_bytes() for path in Path(config.output).glob("*.png")} == written
    with pytest.raises(GwmError, match="with names="):
        segment(segment_stages.config(write_files=True, names=None if names else "stem"))


@pytest.mark.slow
def test_masks_of_the_crf_arrive_in_shards(
    ray_local: None, segment_stages, make_frame_folder, tmp_path: Path
) -> None:
    pytest.importorskip("pydensecrf", reason="the extra crf is not installed")
    make_frame_folder("folder", num_frames=10)
    (tmp_path / "videos/bad.jpg").write_bytes(b"bad")
    crf = RefineConfig(method="crf")
    config, alone = (
        segment_stages.config(refine=crf, output=f"{tmp_path}/{name}") for name in ("masks", "alone")
    )
    summary = segment(config)
    assert (summary["images"], summary["errors"]) == (11, 1)
    segment_stages.run(alone)
    assert segment_stages.masks(config) == segment_stages.masks(alone)
