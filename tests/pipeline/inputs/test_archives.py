"""Tars, zips and Parquet files with bytes give the masks of loose files, and what is broken in them costs itself."""

import io
import json
import random
import shutil
import tarfile
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import webdataset

from gwm.adaptation.plan import chosen_inputs
from gwm.cli.main import main
from gwm.common.errors import UnitError
from gwm.config import AdaptConfig
from gwm.inputs.contents import read_contents
from gwm.inputs.files import read_input
from gwm.inputs.kinds import Source
from gwm.inputs.sources import find_images
from gwm.io import storage
from gwm.resume.verify import verify
from tests.helpers.input_files import write_tar


def write_zip(path: Path, files: Mapping[str, bytes]) -> Path:
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return path


def numbered(jpegs: list[bytes]) -> dict[str, bytes]:
    return {f"{number:03d}.jpg": jpeg for number, jpeg in enumerate(jpegs)}


def write_all_kinds(folder: Path, jpegs: list[bytes]) -> None:
    """The same photographs, each with its number in `label`."""
    folder.mkdir()
    keys, labels = [f"{number:03d}" for number in range(len(jpegs))], [*range(len(jpegs))]
    with webdataset.TarWriter(str(folder / "a.tar")) as writer:
        for key, jpeg, label in zip(keys, jpegs, labels, strict=True):
            writer.write({"__key__": key, "jpg": jpeg, "json": {"label": label}, "txt": "a caption"})
    urls = [f"http://127.0.0.1:1/{key}.jpg" for key in keys]
    pq.write_table(pa.table({"key": keys, "url": urls}), folder / "a.parquet")  # describes the tar
    sidecars = {f"{key}.json": json.dumps({"label": int(key)}).encode() for key in keys}
    write_tar(folder / "b.tar.gz", sidecars | numbered(jpegs))
    write_zip(folder / "c.zip", numbered(jpegs) | sidecars | {"__MACOSX/._000.jpg": b"x"})
    table = pa.table({"key": keys, "url": urls, "sha": [b"x"] * len(keys), "jpg": jpegs, "label": labels})
    pq.write_table(table, folder / "d.parquet", row_group_size=3)
    images = [{"bytes": jpeg, "path": name} for name, jpeg in numbered(jpegs).items()]
    pq.write_table(pa.table({"picture": images, "label": labels}), folder / "e.parquet")


def test_every_kind_gives_the_masks_of_loose_files(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path
) -> None:
    write_all_kinds(tmp_path / "in", jpegs)
    for name, jpeg in numbered(jpegs).items():
        storage.write_bytes(f"{tmp_path}/loose/{name}", jpeg)
    loose = run_segment(tmp_path / "loose", "frames=false", output="of-loose").by_key
    assert len({row["mask_rle"] for row in loose.values()}) == len(jpegs)
    done = run_segment(tmp_path / "in", "keep_columns=[label]", "report.num_samples=6")
    archives = ("a.tar", "b.tar.gz", "c.zip", "d.parquet", "e.parquet")
    assert done.code == 0
    assert sorted(row["source"] for row in done.rows) == [
        f"{a}/{name}" for a in archives for name in sorted(loose)
    ]
    for row in done.rows:
        name = f"{row['label']:03d}.jpg"
        assert row["key"] == (name if row["archive"] in ("c.zip", "e.parquet") else name[:3])
        assert row["mask_rle"] == loose[name]["mask_rle"]
    assert done.summary["dataset"]["num_photographs"] == 5 * len(jpegs)
    assert (done.output / "report.html").read_text().count("data:image/") >= 12
    assert verify(str(done.output)) == []

    for format_, pattern in (("cutouts", "*/*.png"), ("yolo", "images/*.jpg")):
        assert main(["export", str(done.output), str(tmp_path / format_), f"format={format_}"]) == 0
        assert len([*(tmp_path / format_).glob(pattern)]) == len(done.rows)
    assert (tmp_path / "yolo/images/d.parquet__007.jpg").read_bytes() == jpegs[7]
    assert run_segment(tmp_path / "in", "keep_columns=[label]", "cutouts=true").summary["images"] == 0
    assert len([*done.output.glob("cutouts/*/*.png")]) == len(done.rows)


def test_a_rerun_does_only_what_is_new_or_unfinished(
    run_segment: Any, jpegs: list[bytes], tmp_path: Path
) -> None:
    tars = [write_tar(tmp_path / f"in/{name}.tar", numbered(jpegs)) for name in "abc"]
    tars.append(
        write_tar(tmp_path / "in/d.tar", numbered(jpegs[::-1]))
    )  # no other is its copy under a new name
    assert sum(run_segment(tmp_path / "in", f"part={part}/2").summary["images"] for part in (1, 2)) == 44
    lost = next(path for path in (tmp_path / "out/shards").iterdir() if b"b.tar/004.jpg" in path.read_bytes())
    lost.unlink()
    shutil.rmtree(tmp_path / "out/ledger")
    write_tar(tars[2], numbered(jpegs[:1]))
    tars[3].unlink()
    write_tar(tmp_path / "in/e.tar", numbered(jpegs[:2]))
    done = run_segment(tmp_path / "in")
    assert (done.code, done.summary["images"], done.summary["gone"]) == (0, 4 + 1 + 2, 1)
    done = run_segment(tmp_path / "in", "prune=true")
    assert len({row["source"] for row in done.rows}) == len(done.rows) == 11 + 11 + 1 + 2
    assert not [*done.output.glob("d.tar/*.png")]


def test_what_is_broken_costs_itself_alone(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    folder, good = tmp_path / "in", numbered(jpegs[:3])
    names = {
        "../../up.jpg": jpegs[0],
        "/root.jpg": jpegs[0],
        "..\\back.jpg": jpegs[0],
        "bad.jpg": b"no image",
    }
    write_tar(folder / "names.tar", names)
    with tarfile.open(folder / "names.tar", "a") as tar:
        link, again = tarfile.TarInfo("link.jpg"), tarfile.TarInfo("root.jpg")
        link.type, link.linkname, again.size = tarfile.SYMTYPE, str(folder / "names.tar"), len(jpegs[1])
        tar.addfile(link)
        tar.addfile(again, io.BytesIO(jpegs[1]))
    whole = write_tar(folder / "cut.tar", good).read_bytes()
    (folder / "cut.tar").write_bytes(whole[: whole.index(jpegs[2]) + 100])
    header = whole.index(b"001.jpg")
    (folder / "header.tar").write_bytes(whole[:header] + b"x" * 512 + whole[header + 512 :])
    write_zip(folder / "bomb.zip", {"a.jpg": jpegs[0], "bomb.jpg": bytes(2**25 + 1)})
    write_zip(folder / "papers.zip", {"a.pdf": b"x"})
    for name in ("noise.zip", "noise.parquet"):
        (folder / name).write_bytes(b"noise")
    pq.write_table(pa.table({"key": ["a", "b"], "jpg": [jpegs[0], None]}), folder / "null.parquet")

    done = run_segment(folder, f"decode.max_bytes={2**28}", "cutouts=true")
    assert done.code == 2
    assert {row["source"] for row in done.rows if row["mask_rle"]} == {
        *("names.tar/__/__/up.jpg", "names.tar/root.jpg", "names.tar/__/back.jpg", "bomb.zip/a.jpg"),
        *(
            "cut.tar/000.jpg",
            "cut.tar/001.jpg",
            "header.tar/000.jpg",
            "header.tar/002.jpg",
            "null.parquet/a.jpg",
        ),
        f"names.tar/~{done.by_key['root']['position']}/root.jpg",
    }
    reasons = {
        "names.tar/bad.jpg": "is not an image",
        "names.tar/link.jpg": "it is a link",
        "cut.tar/002.jpg": "unexpected end of data",
        "bomb.zip/bomb.jpg": "has more than 33,554,432 bytes",
        "null.parquet/b.jpg": "its row has no bytes",
    }
    assert done.errors.keys() == reasons.keys()
    assert all(reasons[name] in error for name, error in done.errors.items()), done.errors
    quarantined = {json.loads(path.read_text())["source"] for path in done.output.glob("quarantine/*")}
    assert quarantined == {"cut.tar", "header.tar", "noise.zip", "noise.parquet"}
    assert {path.name for path in tmp_path.iterdir()} == {"in", "out"}
    assert run_segment(folder, f"decode.max_bytes={2**28}").summary["units"]["done"] == 0


@pytest.mark.parametrize("name", ["a.tar", "b.tar.gz", "c.zip", "d.parquet", "e.parquet"])
def test_damage_anywhere_is_the_fault_of_the_input(name: str, jpegs: list[bytes], tmp_path: Path) -> None:
    write_all_kinds(tmp_path / "in", jpegs[:3])
    whole, rng, num_read = (tmp_path / "in" / name).read_bytes(), random.Random(0), 0
    for number in range(60):
        data = bytearray(whole[: rng.randrange(len(whole))] if number % 6 == 0 else whole)
        for _ in range(3 if data else 0):
            data[-rng.randrange(min(len(data), rng.choice((600, 10**6))))] = rng.randrange(256)
        (path := tmp_path / f"{number}-{name}").write_bytes(data)
        try:
            for member in read_contents(Source(url=str(path), name=name, kind="archive"), ["label"]).members:
                num_read += bool(read_input(member.url, max_bytes=10**6, timeout_s=1))
        except UnitError:
            continue
    assert num_read or name == "b.tar.gz"


def test_mistakes_are_one_sentence(run_segment: Any, jpegs: list[bytes], tmp_path: Path, capfd: Any) -> None:
    assert run_segment(write_tar(tmp_path / "a.tar", numbered(jpegs)), "keep_columns=[lable]").code == 1
    assert "have no column lable." in capfd.readouterr().err
    assert not (tmp_path / "out").exists()
    assert run_segment(write_zip(tmp_path / "papers.zip", {"a.pdf": b"x"})).code == 1
    assert "There is no image or video in" in capfd.readouterr().err


def test_rows_with_a_path_instead_of_bytes(run_segment: Any, jpegs: list[bytes], tmp_path: Path) -> None:
    """As `Dataset.to_parquet` of Hugging Face leaves local files."""
    (tmp_path / "cat.jpg").write_bytes(jpegs[0])
    kind = pa.struct({"bytes": pa.binary(), "path": pa.string()})
    images = pa.array([{"path": str(tmp_path / "cat.jpg")}, {"bytes": jpegs[0]}], kind)
    pq.write_table(pa.table({"image": images}), tmp_path / "a.parquet")
    first, second = run_segment(tmp_path / "a.parquet").rows
    assert (first["source"], second["key"]) == ("a.parquet/cat.jpg", "a.parquet/1.jpg")
    assert first["mask_rle"] == second["mask_rle"] is not None


def test_learning_takes_photographs_of_all_archives(jpegs: list[bytes], tmp_path: Path) -> None:
    write_all_kinds(tmp_path / "in", jpegs)
    config = AdaptConfig(images=str(tmp_path / "in"), output="unused", max_photographs=10)
    photographs, videos = chosen_inputs(config, find_images(config.images, archives=True))
    assert (len(photographs), len({each.name.partition("/")[0] for each in photographs}), videos) == (
        10,
        5,
        [],
    )


@pytest.mark.slow
def test_videos_in_a_tar_give_the_flow_and_masks_of_their_files(
    run_segment: Any, stages: Any, make_video: Any, tmp_path: Path
) -> None:
    videos = {name: make_video(name, num_frames=12 + len(name)).read_bytes() for name in ("a.mp4", "bb.mkv")}
    tar = write_tar(tmp_path / "tars/v.tar", videos | {"bad.mp4": b"no video"})
    loose, packed = stages.config(), stages.config(videos=str(tar), output=str(tmp_path / "packed"))
    stages.run(loose)
    assert [outcome.source for outcome in stages.run(packed) if outcome.reason] == ["v.tar/bad.mp4"]
    assert stages.table(packed).drop("video").equals(stages.table(loose).drop("video"))
    assert {*stages.table(packed)["video"].to_pylist()} == {"v.tar/a.mp4", "v.tar/bb.mkv"}
    assert not any(outcome.entry for outcome in stages.run(packed))

    def masks(done: Any) -> dict[Any, bytes]:
        return {(Path(row["source"]).name, row["frame_index"]): row["mask_rle"] for row in done.rows}

    done = run_segment(tar, "cutouts=true")
    assert masks(done) == masks(run_segment(tmp_path / "videos", output="of-loose"))
    assert (done.output / "v.tar/a.mp4").exists()
    assert (done.output / "cutouts/v.tar/a.mp4.mov").exists()
