"""What people type in their first five minutes: places without a key, and what they get wrong."""

import json
import shlex
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.cli import main as cli


@pytest.fixture
def typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Any:
    """Types a command in a folder with photographs, a video and results; the configuration, or what was said."""
    picture = cv2.imencode(".jpg", np.zeros((4, 6), np.uint8))[1].tobytes()
    files = {
        "photos/a.jpg": picture,
        "photos/b.jpg": picture,
        "cat.mp4": b"",
        "notes.txt": b"Dear diary,\nhello.",
    }
    for name, kind in {"flow": "flow", "old": "masks"}.items():
        files[f"{name}/dataset.json"] = json.dumps({"kind": kind, "config": {}}).encode()
    files |= {"model/segmenter.json": b"{}", "list.txt": b"photos/gone.jpg\nphotos/a.jpg\n"}
    for name, data in files.items():
        path = tmp_path / "here" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    (tmp_path / "here" / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    reached: list[Any] = []

    def page(config: Any) -> dict[str, Any]:
        reached.append(config)
        raise KeyboardInterrupt

    monkeypatch.setattr(cli, "import_command", lambda _name: page)

    def type_in(line: str) -> Any:
        before = sorted(tmp_path.rglob("*"))
        code = cli.main(shlex.split(line))
        said = capfd.readouterr().err.splitlines()
        assert sorted(tmp_path.rglob("*")) == before
        if reached:
            return reached.pop()
        assert code == 1
        (sentence,) = said
        return sentence.removeprefix("gwm: ")

    return type_in


@pytest.mark.parametrize(
    ("line", "values"),
    [
        ("segment photos/ masks/", {"images": "photos", "output": "masks", "model": None}),
        ("segment output=x ./photos model=model/", {"images": "photos", "output": "x", "model": "model"}),
        ("segment photos", {"output": "photos-masks"}),
        ("segment cat.mp4", {"output": "cat-masks"}),
        ("segment .", {"images": ".", "output": "../here-masks"}),
        ("segment 'photos/*.jpg'", {"images": "photos/*.jpg", "output": "photos-masks"}),
        ("segment photos/a.jpg photos/b.jpg masks", {"images": "photos/*.jpg", "output": "masks"}),
        ("segment '*.mp4' masks", {"images": "*.mp4", "output": "masks"}),  # of videos here, not of results
        ("segment list.txt masks", {"images": "list.txt"}),
        ("prepare ./date=2024/../cat.mp4", {"videos": "cat.mp4", "output": "cat-flow"}),
        ("adapt photos", {"output": "photos-model"}),
        ("train flow", {"flow": "flow", "output": "flow-model"}),
        ("evaluate old photos", {"masks": "old", "data": "photos", "output": "old-scores"}),
        ("evaluate model photos", {"masks": None, "model": "model", "output": "model-scores"}),
        ("evaluate models:/gwm/3 photos", {"model": "models:/gwm/3", "output": "gwm-3-scores"}),
        ("export old", {"masks": "old", "format": "cutouts", "output": "old-cutouts"}),
        ("export old masks.json", {"masks": "old", "format": "coco"}),
        ("export old masks.xml", {"masks": "old", "format": "cvat"}),
        ("export old format=youtube_vis", {"masks": "old", "output": "old-youtube_vis.json"}),
        ("export model format=onnx", {"model": "model", "output": "model.onnx"}),
        ("export flow format=flo", {"flow": "flow", "output": "flow-flo"}),
    ],
)
def test_words_without_a_key_are_places(typed: Any, line: str, values: dict[str, Any]) -> None:
    config = typed(line)
    assert {name: getattr(config, name) for name in values} == values


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("segment", "IN is missing: the usage is gwm segment IN OUT, and gwm segment --help has examples."),
        (
            "segment masks photos",
            "The input comes first, so photos should be the first argument: gwm segment photos masks.",
        ),
        (
            "segment old photos",
            "The input comes first, so photos should be the first argument: gwm segment photos old.",
        ),
        (
            "train model flow",
            "The input comes first, so flow should be the first argument: gwm train flow model.",
        ),
        (
            "evaluate photos old",
            "The input comes first, so old should be the first argument: gwm evaluate old photos.",
        ),
        ("segment old out", "old was made by gwm and is an output, not an input"),
        (
            "segment notes.txt out",
            "notes.txt is read as a list of images and videos, and there is no 'Dear diary,'.",
        ),
        (
            "segment photos photos/",
            "photos is both input and output: name a new folder, such as photos-masks.",
        ),
        (
            "segment photos photos/masks",
            "photos/masks lies in photos, where the next run would read the results as inputs: ",
        ),
        ("segment . masks", "name a folder beside it, such as ../here-masks."),
        (
            "segment cat.mp4 .",
            ". has files of yours, such as cat.mp4, that results could overwrite: name a new folder, such as cat-",
        ),
        (
            "segment photos/a.jpg mask.png",
            "The output must be a folder, not a file like mask.png: name a folder, such as photos/a-masks.",
        ),
        (
            "train flow notes.txt",
            "The output must be a folder, not a file like notes.txt: name a folder, such as flow-model.",
        ),
        (
            "segment photos masks model",
            "'model' is one argument too many for gwm segment IN OUT: any other option needs its key",
        ),
        (
            "segment cat.mp4 notes.txt out",
            "gwm segment takes one input: put a pattern in quotes, such as 'photos/*.jpg', or",
        ),
        ("segment photos masks modle=model", "Unknown key 'modle': did you mean 'model'?"),
        ("segment photos masks --model model", "Write model=…, not --model."),
        ("segmnet photos masks", "No such command 'segmnet'. Did you mean 'segment'?"),
        (
            "export old masks.tar",
            "format= is missing, and the name masks.tar does not imply a format",
        ),
        ("segment s3://bucket", "Name an output too: gwm cannot derive one from s3://bucket."),
    ],
)
def test_a_mistake_ends_in_one_sentence_and_nothing_is_written(typed: Any, line: str, sentence: str) -> None:
    assert sentence in typed(line)
