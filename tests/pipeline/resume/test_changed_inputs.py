"""After its inputs have changed, an output shows the present or says what is out of date, in every layout."""

import json
import shutil
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar

import cv2
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from gwm.cli.dry_run import describe
from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.common.console import say_once
from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.extras.demo.scenes import write_video
from gwm.inputs import listed_versions
from gwm.io import storage
from gwm.resume.verify import verify
from tests.helpers.input_files import Said, encoded, pack, put, rows
from tests.helpers.stages import StagesOfPrepare, StagesOfSegment, moving_texture
from tests.helpers.web_server import web_server

pytestmark = pytest.mark.usefixtures("without_ray")
LAYOUTS = [
    "folder",
    "pattern",
    "list.csv",
    "list.parquet",
    "tar",
    "zip",
    "beside zip",
    "inside zip",
    "parquet",
]
MORE = {"pattern", "list", "list.parquet", "frames", "tar", "zip", "inside zip", "parquet"}
"""The layouts of the slow tier."""


def layouts(*names: str) -> Any:
    return pytest.mark.parametrize(
        "layout", [pytest.param(name, marks=[pytest.mark.slow] * (name in MORE)) for name in names]
    )


def picture(seed: int) -> bytes:
    """All have the same number of bytes."""
    return cv2.imencode(".bmp", moving_texture(1, 16, 24, seed)[0])[1].tobytes()


@dataclass
class Corpus:
    """Labelled pictures in one of the layouts."""

    folder: Path
    layout: str
    items: dict[str, tuple[int, str]] = field(
        default_factory=lambda: {"a.bmp": (0, "ball"), "b.bmp": (1, "cube")}
    )

    @property
    def spec(self) -> str:
        endings = {"pattern": "**/*.bmp", "parquet": "a.parquet"}
        return str(self.folder / (self.layout if "list" in self.layout else endings.get(self.layout, "")))

    def write(self) -> None:
        """Writes only the files that differ."""
        images = {name: picture(seed) for name, (seed, _) in self.items.items()}
        table = [{"file_name": name, "label": label} for name, (_, label) in self.items.items()]
        metadata, files = {"metadata.csv": encoded(".csv", table)}, {}
        if self.layout == "parquet":
            cells = [
                {"image": {"bytes": images[row["file_name"]], "path": row["file_name"]}, **row}
                for row in table
            ]
            files = {"a.parquet": encoded(".parquet", cells)}
        elif self.layout.endswith(("tar", "zip")):
            sidecars = {row["file_name"].replace(".bmp", ".json"): json.dumps(row).encode() for row in table}
            members = images | {"beside zip": {}, "inside zip": metadata}.get(self.layout, sidecars)
            if members != vars(self).get("packed"):
                pack(self.folder / f"a.{self.layout[-3:]}", members)
            vars(self)["packed"], files = members, metadata if self.layout == "beside zip" else {}
        else:
            files = images | (
                {self.layout: encoded(self.layout, table)} if "list" in self.layout else metadata
            )
            for path in [*self.folder.rglob("*.bmp")]:
                if path.relative_to(self.folder).as_posix() not in images:
                    path.unlink()
        paths = {name: self.folder / name for name in files}
        put(
            self.folder,
            {n: each for n, each in files.items() if not paths[n].exists() or paths[n].read_bytes() != each},
        )


def begun(layout: str, stages: StagesOfSegment) -> tuple[Corpus, SegmentConfig]:
    (corpus := Corpus(stages.folder / "in", layout)).write()
    config = stages.config(images=corpus.spec, keep_columns=("label",), batch_size=1)
    segment(config)
    say_once.cache_clear()
    return corpus, config


def results(output: str) -> list[tuple[Any, ...]]:
    return [
        (row["source"], row["key"], row["label"], row["quality"], row["mask_rle"]) for row in rows(output)
    ]


def fresh(config: SegmentConfig) -> list[tuple[Any, ...]]:
    shutil.rmtree(output := f"{config.output}-fresh", ignore_errors=True)
    segment(replace(config, output=output))
    return results(output)


def files_of(output: str) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in Path(output).rglob("*") if path.is_file()}


@layouts(*LAYOUTS)
def test_a_corrected_label_reaches_its_row(layout: str, segment_stages: StagesOfSegment) -> None:
    corpus, config = begun(layout, segment_stages)
    corpus.items["b.bmp"] = (1, "cone")
    corpus.write()
    before = files_of(config.output)
    describe(config)
    assert files_of(config.output) == before
    summary = segment(config)
    assert [row["label"] for row in rows(config.output)] == ["ball", "cone"]
    assert summary["images"] == (2 if layout in ("tar", "zip", "inside zip", "parquet") else 0)
    shards = files_of(f"{config.output}/shards") | files_of(f"{config.output}/ledger")
    assert segment(config)["units"] == {"done": 0, "skipped": 1, "quarantined": 0}
    assert files_of(f"{config.output}/shards") | files_of(f"{config.output}/ledger") == shards
    assert verify(config.output) == []


@layouts(*LAYOUTS)
def test_added_replaced_moved_and_deleted_inputs(
    layout: str, segment_stages: StagesOfSegment, capsys: Said
) -> None:
    corpus, config = begun(layout, segment_stages)
    is_loose = layout in LAYOUTS[:4]
    corpus.items = {"a.bmp": (2, "new"), "sorted/b.bmp": (1, "cube"), "c.bmp": (3, "cone")}
    corpus.write()
    assert describe(config)["inputs"] == ({"left": 3, "gone": 0} if is_loose else {"left": 1, "gone": 0})
    segment(config)
    assert results(config.output) == fresh(config)
    del corpus.items["c.bmp"]
    corpus.write()
    say_once.cache_clear()
    capsys.readouterr()
    segment(config)
    assert ("still has the results of 1 input" in capsys.readouterr().err) == is_loose
    assert describe(config)["units"]["left"] == 0
    segment(replace(config, prune=True))
    assert results(config.output) == fresh(config)


def pngs_of(output: str) -> dict[str, bytes]:
    return {path.relative_to(output).as_posix(): path.read_bytes() for path in Path(output).rglob("*.png")}


@layouts("folder", "list.csv", "tar", "zip", "beside zip", "parquet")
def test_no_png_stays_of_a_replaced_image(layout: str, segment_stages: StagesOfSegment) -> None:
    """The run that sees the change asks for no files, so nothing overwrites the old ones."""
    corpus, config = begun(layout, segment_stages)
    with_files = replace(config, write_files=True, cutouts=True)
    segment(with_files)
    before = pngs_of(config.output)
    assert len(before) == 4
    corpus.items["b.bmp"] = (2, "cube")
    corpus.write()
    segment(config)
    is_loose = layout in LAYOUTS[:4]
    assert [*pngs_of(config.output)] == [name for name in before if is_loose and "a.bmp" in name]
    segment(with_files)
    segment(replace(with_files, output=(first := f"{config.output}-fresh")))
    assert pngs_of(config.output) == pngs_of(first) != before


@pytest.mark.parametrize("names", [None, "stem"])
def test_an_image_that_breaks_loses_its_files(
    names: Any, segment_stages: StagesOfSegment, tmp_path: Path
) -> None:
    put(tmp_path / "in", {"a.bmp": picture(0), "b.bmp": picture(1)})
    config = segment_stages.config(images=str(tmp_path / "in"), write_files=True, cutouts=True, names=names)
    segment(config)
    put(tmp_path / "in", {"b.bmp": b"cut short"})
    assert segment(config)["errors"] == 1
    name = "a.png" if names else "a.bmp.png"
    assert {*pngs_of(config.output)} == {name, f"cutouts/{name}"}


@pytest.mark.parametrize("is_large", [False, True])
def test_a_member_that_leaves_its_archive_takes_its_png_along(
    is_large: bool, segment_stages: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_large:  # the samples of its checksum show no change
        monkeypatch.setattr("gwm.inputs.checksums._of_file", lambda *_: 1)
    corpus, config = begun("tar", segment_stages)
    segment(config := replace(config, write_files=True))
    put(Path(config.output), {"a.tar/mine.png": b"a user's"})
    corpus.items = {"a.bmp": (0, "ball"), "z.bmp": (1, "cube")}
    corpus.write()
    segment(config)
    assert {*pngs_of(config.output)} == {"a.tar/a.bmp.png", "a.tar/z.bmp.png", "a.tar/mine.png"}


@pytest.mark.parametrize("name", ["b.bmp", "z.bmp"])
def test_a_large_tar_is_read_again_for_its_sidecars(
    name: str, segment_stages: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither its size nor the samples of its checksum show such a change."""
    monkeypatch.setattr("gwm.inputs.checksums._of_file", lambda *_: 1)
    corpus, config = begun("tar", segment_stages)
    corpus.items = {"a.bmp": (0, "ball"), name: (1, "cone")}
    corpus.write()
    assert segment(config)["images"] == (0 if name == "b.bmp" else 2)
    assert [(row["source"], row["label"]) for row in rows(config.output)] == [
        ("a.tar/a.bmp", "ball"),
        (f"a.tar/{name}", "cone"),
    ]
    assert describe(config)["inputs"]["left"] == 0
    assert verify(config.output) == []


def test_the_row_of_a_web_image_is_corrected_without_fetching_it(
    segment_stages: StagesOfSegment, tmp_path: Path, capsys: Said
) -> None:
    config = segment_stages.config(images=str(tmp_path / "list.csv"), keep_columns=("quality",))
    config = replace(config, decode=replace(config.decode, trust_lists=True))
    with web_server(picture(0)) as server:
        put(tmp_path, {"list.csv": f"url,key,quality\n{server.url}/a.jpg,1,good\n"})
        segment(config)
    put(tmp_path, {"list.csv": f"url,key,quality\n{server.url}/a.jpg,2,bad\n"})
    say_once.cache_clear()
    assert segment(config)["images"] == 0
    assert [(row["key"], row["input_quality"], row["error"]) for row in rows(config.output)] == [
        ("2", "bad", None)
    ]
    assert "are not checked for changes" in capsys.readouterr().err


def test_changed_files_on_the_web_are_processed_again(
    segment_stages: StagesOfSegment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def video(num_frames: int) -> bytes:
        write_video(str(tmp_path / "scratch.mp4"), moving_texture(num_frames, 32, 48))
        return (tmp_path / "scratch.mp4").read_bytes()

    def fetched() -> int:
        server.asked.clear()
        assert segment(config)["images"] == 0
        return len(server.asked)

    config = segment_stages.config(images=str(tmp_path / "list.txt"))
    config = replace(config, decode=replace(config.decode, trust_lists=True))
    with web_server(picture(0)) as server:
        server.files = {"/c.mp4": video(3), "/d.mp4": video(3)}
        put(
            tmp_path,
            {"list.txt": "".join(f"{server.url}/{name}\n" for name in ("a.bmp", "b.bmp", "c.mp4", "d.mp4"))},
        )
        assert segment(config)["images"] == 2 + 3 + 3
        assert segment(config)["images"] == 0
        server.files |= {"/b.bmp": picture(1), "/d.mp4": video(5)}
        server.answers = {path: [(200, {"ETag": "new"})] for path in ("/a.bmp", "/b.bmp", "/c.mp4")}
        assert segment(config)["images"] == 1 + 5
        assert len(rows(config.output)) == 2 + 3 + 5
        assert fetched() == 4, "only headers"
        monkeypatch.setattr(listed_versions, "MAX_ON_WEB", 1)
        assert fetched() == 1


@pytest.mark.parametrize("scheme", ["gs", "az"])
def test_changed_files_in_other_buckets_are_processed_again(
    segment_stages: StagesOfSegment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    class Bucket(MemoryFileSystem):  # type: ignore[misc]
        store: ClassVar[dict[str, Any]] = {}

        @classmethod
        def _strip_protocol(cls, path: str) -> str:
            return f"/{path.rpartition('://')[2].strip('/')}"

    bucket, usual = Bucket(), storage._filesystem
    monkeypatch.setattr(
        storage, "_filesystem", lambda name, mark: bucket if name == scheme else usual(name, mark)
    )
    bucket.pipe({"b/a.bmp": picture(0), "b/b.bmp": picture(1)})
    put(tmp_path, {"list.txt": f"{scheme}://b/a.bmp\n{scheme}://b/b.bmp\n"})
    config = segment_stages.config(images=str(tmp_path / "list.txt"))
    assert [segment(config)["images"] for _ in range(2)] == [2, 0]
    bucket.pipe({"b/a.bmp": picture(0), "b/b.bmp": picture(2)})
    assert [segment(config)["images"] for _ in range(2)] == [1, 0]


def test_a_listed_file_that_goes_or_comes_is_noticed(segment_stages: StagesOfSegment, tmp_path: Path) -> None:
    put(tmp_path, {"list.txt": "a.bmp\nb.bmp\n", "a.bmp": picture(0)})
    config = segment_stages.config(images=str(tmp_path / "list.txt"))
    assert segment(config)["errors"] == 1
    (tmp_path / "a.bmp").rename(tmp_path / "b.bmp")
    summary = segment(config)
    assert (summary["images"], summary["errors"], "gone" in summary) == (1, 0, False)


def test_a_list_prunes_nothing_of_a_disk_that_is_not_mounted(
    segment_stages: StagesOfSegment, tmp_path: Path
) -> None:
    put(tmp_path, {"list.txt": "disk/a.bmp\n", "disk/a.bmp": picture(0)})
    segment(config := segment_stages.config(images=str(tmp_path / "list.txt"), prune=True))
    shutil.rmtree(tmp_path / "disk")
    assert segment(config)["dataset"]["num_rows"] == 1


@pytest.mark.parametrize("is_old", [False, True])
def test_a_list_prunes_nothing_that_may_be_another_lists(
    is_old: bool, segment_stages: StagesOfSegment, tmp_path: Path, capsys: Said
) -> None:
    put(tmp_path, {"1.txt": "a.bmp\n", "2.txt": "b.bmp\n", "a.bmp": picture(0), "b.bmp": picture(1)})
    config = segment_stages.config(images=str(tmp_path / "1.txt"), prune=True)
    segment(config)
    segment(replace(config, images=str(tmp_path / "2.txt")))
    if is_old:
        record = json.loads((path := Path(config.output, "dataset.json")).read_text())
        path.write_text(json.dumps({key: value for key, value in record.items() if key != "shared"}))
    capsys.readouterr()
    segment(config)
    assert len(rows(config.output)) == 2
    assert "1.txt does not list. They may be another job's" in capsys.readouterr().err


@pytest.mark.parametrize("command", [prepare, pytest.param(segment, marks=pytest.mark.slow)])
def test_corrected_clip_times_and_replaced_listed_videos(
    command: Callable[[Any], Any],
    stages: StagesOfPrepare,
    segment_stages: StagesOfSegment,
    make_video: Any,
    tmp_path: Path,
    capsys: Said,
) -> None:
    listed = str(tmp_path / "list.csv")
    config: Any = (
        stages.config(videos=listed)
        if command is prepare
        else segment_stages.config(images=listed, keep_columns=("label",), fast_path=False)
    )

    def run(first: str, label: str, **options: Any) -> Counter[str]:
        put(
            tmp_path,
            {"list.csv": f"path,start,end,label\nvideos/a.mp4,{first},x\nvideos/a.mp4,0.4,,{label}\n"},
        )
        command(replace(config, **options))
        return Counter((row.get("source") or row["video"]).rpartition("/")[2] for row in rows(config.output))

    make_video("a.mp4", num_frames=14)
    assert run("0,0.2", "y") == {"0-0.2.mp4": 5, "0.4-inf.mp4": 4}
    say_once.cache_clear()
    assert run("0,0.12", "z") == {"0-0.12.mp4": 3, "0-0.2.mp4": 5, "0.4-inf.mp4": 4}
    assert "correcting; prune=true removes them" in capsys.readouterr().err
    assert command is prepare or [row["label"] for row in rows(config.output)[-4:]] == ["z"] * 4
    make_video("a.mp4", num_frames=16)
    assert run("0,0.12", "z", prune=True) == {"0-0.12.mp4": 3, "0.4-inf.mp4": 6}


@layouts("folder", "frames", "list", "tar")
def test_a_spent_budget_names_what_it_leaves_out_and_its_advice_works(
    layout: str,
    stages: StagesOfPrepare,
    make_video: Any,
    make_frame_folder: Any,
    tmp_path: Path,
    capsys: Said,
) -> None:
    def add(name: str, num_frames: int) -> None:
        if layout == "frames":
            make_frame_folder(name, num_frames=num_frames)
            return
        video = make_video(f"{name}.mp4", num_frames=num_frames)
        with (tmp_path / "list.txt").open("a") as file:
            file.write(f"videos/{video.name}\n")
        if layout == "tar":
            pack(video.with_suffix(".tar"), {video.name: video.read_bytes()})
            video.unlink()

    def budget(max_frames: int) -> Any:
        config = stages.config(videos=str(tmp_path / ("list.txt" if layout == "list" else "videos")))
        return replace(
            config, max_frames=max_frames, decode=replace(config.decode, clip_frames=32), frames=True
        )

    add("first", 8)
    prepare(budget(4))
    add("second", 9)
    for command in (describe, prepare):
        say_once.cache_clear()
        capsys.readouterr()
        found = command(budget(4))
        said = capsys.readouterr().err
        assert "max_frames=4 is used up, so there is no flow of 1 input" in said
        assert "second" in said
        assert found["units"].get("left", 0) == found.get("rows", 0) == 0
    advised = int(said.rpartition("such as max_frames=")[2].partition(",")[0])
    plan = describe(budget(advised))
    summary = prepare(budget(advised))
    assert (plan["units"]["left"], plan["frames"]) == (
        summary["units"]["done"],
        summary["dataset"]["num_rows"],
    )
    assert summary["dataset"]["num_videos"] == 2
    assert "used up" not in capsys.readouterr().err


def test_a_dry_run_refuses_what_the_run_refuses_and_counts_its_own_part(
    stages: StagesOfPrepare, segment_stages: StagesOfSegment, make_video: Any, tmp_path: Path
) -> None:
    corpus, config = begun("folder", segment_stages)
    with pytest.raises(GwmError, match="was made with keep_columns"):
        describe(replace(config, keep_columns=()))
    with pytest.raises(GwmError, match="have no column caption"):
        describe(replace(config, keep_columns=("caption",), output=str(tmp_path / "new")))
    parts = [describe(replace(config, part=f"{n}/2", output=str(tmp_path / "new"))) for n in (1, 2)]
    assert sum(part["inputs"]["left"] for part in parts) == 2

    before = files_of(config.output)
    moved = replace(config, images=str(corpus.folder.rename(tmp_path / "moved")))
    assert describe(moved)["inputs"] == {"left": 0, "gone": 0}
    assert files_of(config.output) == before

    make_video(num_frames=3)
    prepare(stages.config())
    with pytest.raises(GwmError, match=r"was made with decode\.stride=1"):
        describe(stages.config(decode={"stride": 2}))


@layouts("folder", "list.csv", "beside zip")
def test_a_rerun_with_nothing_to_do_reads_no_shard_and_no_picture(
    layout: str, segment_stages: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, config = begun(layout, segment_stages)
    read = list[str]()
    for name in ("read_bytes", "open_read"):
        own = getattr(storage, name)
        monkeypatch.setattr(storage, name, lambda url, *more, own=own: read.append(url) or own(url, *more))
    segment(config)
    assert [url for url in read if "/shards/" in url or url.endswith((".bmp", ".zip"))] == []
    assert sum(url.endswith(".csv") for url in read) == (layout != "beside zip")
