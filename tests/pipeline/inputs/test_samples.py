"""A sample of a WebDataset tar gives one mask."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from gwm.adaptation.plan import chosen_inputs
from gwm.common.console import say_once
from gwm.config import AdaptConfig, DecodeLimits
from gwm.inputs.contents import Contents, read_contents
from gwm.inputs.files import read_input
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images
from tests.helpers.input_files import write_tar


def contents_of(tar: Path, at_most: int | None = None, tar_field: str | None = None) -> Contents:
    return read_contents(
        Source(url=str(tar), name="", kind="archive"), ["cls"], at_most, DecodeLimits(tar_field=tar_field)
    )


@pytest.mark.parametrize(
    ("names", "taken"),
    [
        ("a.depth.png a.jpg b.depth.png b.png c.depth.png", "a.jpg b.png"),
        (
            "a.depth.png b.depth.png c.depth.png a.rgb.png b.rgb.png c.rgb.png",
            "a.rgb.png b.rgb.png c.rgb.png",
        ),
        ("a.png a.jpg x/a.normals.jpg x/a.image.png x/a.aux.jpg", "a.jpg x/a.image.png"),
        ("a.jpg a.mp4 a.mask.mp4 b.jpg", "a.mp4 b.jpg"),
        ("a.0.jpg a.1.jpg b.0.jpg b.1.jpg c.left.png c.right.png", "a.0.jpg b.0.jpg c.left.png"),
        ("a.jpg a.mask0.png a.mask1.png a.mask2.png", "a.jpg"),
        ("a.depth.png b.depth.png", "a.depth.png b.depth.png"),
        ("cat.0.jpg cat.1.jpg cat.2.jpg dog.0.jpg", "cat.0.jpg cat.1.jpg cat.2.jpg dog.0.jpg"),
    ],
)
def test_which_field_stands_for_a_sample(names: str, taken: str, tmp_path: Path) -> None:
    tar = write_tar(tmp_path / "a.tar", dict.fromkeys(names.split(), b"x"))
    members, _, _, notes, *_ = contents_of(tar)
    assert [member.name[1:] for member in members] == taken.split()
    assert len({member.key for member in members}) == len(members)
    assert bool(notes) == (names != taken)
    assert contents_of(tar, at_most=1).members == members[:1]
    assert len(contents_of(tar, tar_field="all").members) == len(names.split())


def test_a_field_that_no_sample_has(tmp_path: Path) -> None:
    contents = contents_of(write_tar(tmp_path / "a.tar", {"a.jpg": b"x"}), tar_field="jpeg")
    assert "has no sample with the field jpeg" in contents.damage
    assert "they have jpg." in contents.notes[0]


@pytest.mark.parametrize(("tar_field", "taken"), [(None, "jpg"), ("depth.png", "depth.png")])
def test_learning_takes_that_field(tar_field: str | None, taken: str, tmp_path: Path) -> None:
    write_tar(
        tmp_path / "a.tar", {f"{key}.{field}": b"x" for key in range(200) for field in ("depth.png", "jpg")}
    )
    config = AdaptConfig(
        images=str(tmp_path), output="", max_photographs=4, decode=DecodeLimits(tar_field=tar_field)
    )
    photographs, _ = chosen_inputs(config, find_images(config.images, archives=True))
    assert [each.name.partition("/")[2].partition(".")[2] for each in photographs] == [taken] * 4


def test_the_field_is_said_and_an_output_keeps_it(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path, capfd: Any
) -> None:
    def sources(*words: str, output: str) -> list[str]:
        return sorted(row["source"] for row in run_segment(tmp_path / "in", *words, output=output).rows)

    say_once.cache_clear()
    tar = write_tar(tmp_path / "in/a.tar", {"0.jpg": jpegs[0], "0.mask.png": jpegs[1]})
    assert sources("decode.value_range=[0,9]", output="out") == ["a.tar/0.jpg"]
    assert capfd.readouterr().err.count("the field jpg is read, and not mask.png: decode.tar_field") == 1
    assert sources("decode.tar_field=mask.png", output="other") == ["a.tar/0.mask.png"]
    shutil.copy(tar, tmp_path / "in/b.tar")
    assert sources(output="other") == ["a.tar/0.mask.png", "b.tar/0.mask.png"]
    assert run_segment(tmp_path / "in", "decode.tar_field=jpg", output="other").code == 1


def test_hard_links(jpegs: list[bytes], tmp_path: Path) -> None:
    for name, content in {"jpg": jpegs[0], "cls": b"7"}.items():
        (tmp_path / f"a.{name}").write_bytes(content)
        (tmp_path / f"b.{name}").hardlink_to(tmp_path / f"a.{name}")
    for name in ("a.tar", "a.tar.gz"):
        subprocess.run(
            ["tar", "-caf", name, "./a.jpg", "./a.cls", "./b.jpg", "./b.cls"], cwd=tmp_path, check=True
        )
        members = contents_of(tmp_path / name).members
        assert [member.columns for member in members] == [(("cls", "7"),)] * 2
        assert [read_input(each.url, max_bytes=10**6, timeout_s=1) for each in members[::-1]] == [
            jpegs[0]
        ] * 2
