"""An option that the user gave has an effect, or gwm says that it has none."""

import re
import shutil
from collections import Counter
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from gwm.cli.effects import NEEDS, needs_of, warn_of_idle_options
from gwm.cli.schema import CONFIGS
from gwm.common.load_config import load_config
from tests.helpers import tour
from tests.helpers.advice import options_of
from tests.helpers.paths import TESTS

RELEASED = TESTS / "released/fb2ae98"
PLAIN = "model=model report.num_samples=0 write_files=false"


@pytest.mark.parametrize("command", ["segment", "export", "evaluate"])
def test_the_table_has_every_option_once(command: str) -> None:
    known = options_of(command) - {"extends"}
    listed = Counter(name for names in NEEDS[command] for name in names.split())
    assert listed <= Counter(known)
    for option in known - {name.rpartition(".")[0] for name in known}:
        assert needs_of(command, option) is not None


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without_ray: None) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("model", "flow", "truth"):
        shutil.copytree(RELEASED / name, name)
    shutil.copy(RELEASED / "videos/scene-0.mp4", "v.mp4")


def named_in(said: str) -> set[str]:
    found = re.findall(r"^gwm: (.+) ha(?:s|ve) no effect", said, re.MULTILINE)
    return {name for names in found for name in names.split(" and ")}


def check(line: str, idle: str = "") -> None:
    """Runs a command with more options, of which it must name just these."""
    answer = tour.answer(*f"{line} {idle}".split())
    assert answer.code == 0, answer.err
    assert named_in(answer.err) == {word.partition("=")[0] for word in idle.split()}


def rows_of(output: str) -> list[dict[str, object]]:
    return (
        pq.read_table(f"{output}/shards")
        .sort_by([("source", "ascending"), ("frame_index", "ascending")])
        .to_pylist()
    )


@pytest.mark.slow
@pytest.mark.usefixtures("folder")
def test_options_without_an_effect_on_still_images_are_named() -> None:
    useful = f"{PLAIN} write_objects=true tiles=2 names=stem merge.method=exact refine.method=none"
    idle = "decode.fps=2 tracks.num_objects=2 events.min_area=0.1 fast_path=true anchor_frames=3 min_confidence=0.3"
    idle += " refine.epsilon=0.5 merge.height_px=99 decode.tar_field=jpg decode.url_column=a classes=[pig]"
    check(f"segment truth/images plain {useful}")
    check(f"segment truth/images masks {useful}", idle)
    assert rows_of("masks") == rows_of("plain")
    check("export masks a.json polygons=true min_quality=0.1", "crop=true hidden=true spreadsheet=true")
    check("export masks counts.parquet", "decimal_comma=true clock.time_zone=UTC")
    check("evaluate masks truth report.num_samples=0", "precision=float32 refine.method=none")
    check("evaluate model truth report.num_samples=0 precision=float32", "anchor_frames=3")


@pytest.mark.usefixtures("folder")
def test_options_without_an_effect_on_videos_are_named() -> None:
    useful = f"{PLAIN} decode.stride=3 refine.method=none anchor_frames=3"
    check(f"segment v.mp4 plain {useful}")
    check(f"segment v.mp4 masks {useful}", "tiles=2 names=stem merge.drop_full_masks=false fast_path=true")
    assert rows_of("masks") == rows_of("plain")
    check("export masks a.json", "min_confidence=0.9")
    check("export masks events.csv events.min_area=0.1 spreadsheet=true", "min_object_score=0.5")
    check("export flow files format=flo", "min_quality=0.5")
    config = load_config(CONFIGS["segment"], None, ["images=v.mp4", "output=masks", "input_scales=[2]"])
    for way, expected in (("direct", {"input_scales"}), ("mixed", set())):
        with redirect_stderr(StringIO()) as said:
            warn_of_idle_options(config, [], {"command": "segment", "ways": {"v.mp4": way}})
        assert named_in(said.getvalue()) == expected
