"""A WebDataset has the user's keys and kept columns, in tars whose size does not depend on the shards'."""

import json
import shutil
from pathlib import Path
from typing import Any

import cv2
import pytest
import webdataset

from gwm.commands.segment import segment
from gwm.extras.export import tars
from tests.helpers.exports import Masks, exported
from tests.helpers.input_files import write_tar
from tests.helpers.stages import moving_texture

JPEGS = [cv2.imencode(".jpg", frame)[1].tobytes() for frame in moving_texture(7, 32, 48)]


def samples_by_tar(folder: Path) -> list[list[dict[str, Any]]]:
    return [
        [*webdataset.WebDataset(str(tar), shardshuffle=False)] for tar in sorted(folder.glob("part-*.tar"))
    ]


def photos_in_tar(path: Path, numbers: range) -> None:
    files = {}
    for place, number in enumerate(numbers):
        described = json.dumps({"label": number, "quality": "good"}).encode()
        files |= {
            f"{place:03d}.jpg": JPEGS[number],
            f"{place:03d}.json": described,
            f"{place:03d}.txt": b"a %d" % number,
        }
    write_tar(path, files)


@pytest.mark.smoke
@pytest.mark.usefixtures("without_ray")
def test_samples_keep_their_keys_and_columns(segment_stages: Any, tmp_path: Path) -> None:
    photos_in_tar(tmp_path / "in/a.tar", range(3))
    photos_in_tar(tmp_path / "in/b.tar", range(3, 4))
    segment(
        config := segment_stages.config(images=str(tmp_path / "in"), keep_columns=("label", "txt", "quality"))
    )
    exported("webdataset", tmp_path / "out", masks=config.output)
    (samples,) = samples_by_tar(tmp_path / "out")
    assert sorted(sample["__key__"] for sample in samples) == ["000", "000~2", "001", "002"]
    for sample in samples:
        described = json.loads(sample["json"])
        assert (sample["jpg"], sample["txt"]) == (JPEGS[described["label"]], b"a %d" % described["label"])
        assert (described["key"], described["txt"]) == (sample["__key__"][:3], sample["txt"].decode())
        assert (described["input_quality"], type(described["quality"])) == ("good", float)


def test_any_name_or_key_gives_one_sample(tiny_model: str, make_video: Any, tmp_path: Path) -> None:
    folder = make_video("v.1.mp4", num_frames=2).parent
    keys = {
        "a.jpg": "x.y",
        "b.jpg": "x_y",
        "c.jpg": "../up",
        "d.jpg": "https://host.example/d.jpg",
        "v.1.mp4": "v",
    }
    for name, jpeg in zip([*keys][:4], JPEGS, strict=False):
        (folder / name).write_bytes(jpeg)
    (folder / "list.csv").write_text("path,key\n" + "".join(f"{name},{key}\n" for name, key in keys.items()))
    exported(
        "webdataset", tmp_path / "out", masks=Masks(folder / "list.csv", tmp_path / "masks", tiny_model).url
    )
    (samples,) = samples_by_tar(tmp_path / "out")
    names = {sample["__key__"] for sample in samples}
    assert names > {"x_y", "x_y~2", "host.example/d", "v/00000", "v/00001"}
    assert not any(".." in name for name in names)
    assert sorted(json.loads(sample["json"])["key"] for sample in samples) == sorted([*keys.values(), "v"])


@pytest.mark.parametrize(
    ("limit", "value", "sizes"), [("TAR_SAMPLES", 3, [3, 3, 1]), ("TAR_BYTES", 1, [1] * 7)]
)
def test_tars_are_filled_across_shards_and_a_rerun_repeats_nothing(
    limit: str, value: int, sizes: list[int], tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos_in_tar(tmp_path / "in/a.tar", range(7))
    masks, out = Masks(tmp_path / "in", tmp_path / "masks", tiny_model, chunk_images=2), tmp_path / "out"
    with monkeypatch.context() as patch:
        patch.setattr(tars, limit, value)
        exported("webdataset", out, masks=masks.url)
    assert [*map(len, samples_by_tar(out))] == sizes
    assert sorted(sample["jpg"] for tar in samples_by_tar(out) for sample in tar) == sorted(JPEGS)

    shutil.copy(out / "part-00001.tar", out / "mine.tar")
    assert exported("webdataset", out, masks=masks.url)["other_files"] == 1
    assert ([*map(len, samples_by_tar(out))], (out / "mine.tar").exists()) == ([7], True)
