"""A model knows the videos that it has trained on, so that a later training holds out only others."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from gwm.commands.prepare import prepare
from gwm.commands.train import train
from gwm.extras.demo.scenes import write_video
from gwm.formats.comparison import read_comparison
from gwm.formats.flow_reader import FlowDataset, open_training_flow
from gwm.formats.manifest import ShardEntry
from gwm.formats.seen_videos import SEEN_FILE, are_seen, marks_of, seen_by
from gwm.training import job, split
from gwm.training.split import NO_FOLD, split_videos, with_recordings
from gwm_model import provenance
from gwm_model.provenance import UNRECORDED
from tests.helpers import default_model
from tests.helpers.fixed_camera import footage
from tests.helpers.input_files import remuxed, write_tar
from tests.helpers.stages import StagesOfPrepare

pytestmark = pytest.mark.usefixtures("without_ray")


def write_videos(folder: Path, **seeds: int) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    for name, seed in seeds.items():
        write_video(folder / f"{name}.mp4", footage(24, seed, visit=range(24))[0])
    return folder


def prepared(stages: StagesOfPrepare, videos: Path, name: str = "") -> str:
    output = str(stages.folder / f"{name or videos.stem}-flow")
    stages.run(stages.config(videos=str(videos), output=output, decode={"spread_frames": 2, "max_clips": 1}))
    return output


def seen_names(flow_url: str, seen: frozenset[str]) -> list[str]:
    flow = with_recordings(open_training_flow(flow_url))
    return sorted(np.array(flow.index.video_names)[are_seen(flow, seen)])


def test_a_video_is_recognised_by_its_content_and_not_by_its_name(stages: StagesOfPrepare) -> None:
    first = write_videos(stages.folder / "first", a=0, b=1)
    seen = marks_of(open_training_flow(prepared(stages, first)))
    second = write_videos(stages.folder / "second", a=2, renamed_720p=3)
    shutil.move(first / "b.mp4", second / "renamed.mp4")
    assert seen_names(prepared(stages, second), seen) == ["renamed.mp4", "renamed_720p.mp4"]

    clips = second / "clips.csv"
    clips.write_text("path,start,end\nrenamed.mp4,0,0.4\na.mp4,0,0.4\n")
    assert seen_names(prepared(stages, clips), seen) == ["renamed.mp4/0-0.4.mp4"]


def test_a_video_is_the_same_in_any_archive_and_container(stages: StagesOfPrepare) -> None:
    loose = write_videos(stages.folder / "loose", a=0, b=1, c=2)
    a, b, c = (path.read_bytes() for path in sorted(loose.iterdir()))
    may = write_tar(stages.folder / "may/00000.tar", {"a.mp4": a, "b.mp4": b})
    june = write_tar(stages.folder / "june/00000.tar", {"a.mp4": c, "x.mp4": a, "y.mp4": b})
    may_flow, june_flow = (
        prepare(
            stages.config(
                videos=str(tar.parent),
                output=f"{tar.parent}-flow",
                decode={"spread_frames": 2, "max_clips": 1},
            )
        )["output"]
        for tar in (may, june)
    )
    seen = marks_of(open_training_flow(may_flow))
    assert seen_names(june_flow, seen) == ["00000.tar/x.mp4", "00000.tar/y.mp4"]
    assert with_recordings(open_training_flow(f"[{may_flow},{june_flow}]")).num_recordings() == 3

    remuxed(loose / "b.mp4", loose / "other.ts")
    assert seen_names(prepared(stages, loose), seen) == ["a.mp4", "b.mp4", "other.ts"]


def test_a_model_without_a_list_of_videos_is_traced_through_its_flow(stages: StagesOfPrepare) -> None:
    videos, model = write_videos(stages.folder / "videos", a=0), stages.folder / "model"
    flow = prepared(stages, videos)
    unet = "segmenter.architecture=unet", "segmenter.hidden_channels=8", "num_steps=1", "tracking.uri=none"
    train(default_model.training(flow, model, *unet, "report.num_samples=0"))
    description = json.loads((model / "segmenter.json").read_text())
    recorded = {*description.pop("trained_on").split()}
    (model / "segmenter.json").write_text(json.dumps(description))

    prepared(stages, write_videos(videos, later=1))
    assert seen_by(str(model)) == recorded
    assert seen_names(flow, seen_by(str(model))) == ["a.mp4"]
    shutil.rmtree(flow)
    assert seen_by(str(model)) == {UNRECORDED}


def test_the_list_of_videos_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provenance, "MAX_VIDEOS", 2)
    assert provenance.videos_in(provenance.with_videos({}, frozenset("abc"))) == {"a", "b", UNRECORDED}


def flow_of(num_videos: int) -> FlowDataset:
    shards = [
        ShardEntry(unit=f"{number:04d}", source=f"{number}.mp4", num_rows=2) for number in range(num_videos)
    ]
    return FlowDataset(shards, (1,), dataset=None)


@pytest.mark.parametrize(("num_new", "num_held_out"), [(16, 4), (40, 8), (64, 8), (200, 25)])
def test_only_new_videos_are_held_out(num_new: int, num_held_out: int) -> None:
    flow = flow_of(100 + num_new)
    is_seen = np.arange(100 + num_new) < 100
    is_held_out = split_videos(flow, is_seen).fold != NO_FOLD
    assert (is_held_out.sum(), (is_held_out & is_seen).sum()) == (num_held_out, 0)


def test_too_few_new_videos_are_cross_validated_only_if_none_was_seen() -> None:
    assert split_videos(flow_of(100), np.arange(100) >= 15) is None
    assert not split_videos(flow_of(15), np.zeros(15, bool)).holds_out


@pytest.mark.slow
@pytest.mark.usefixtures("dinov2_weights")
def test_no_video_of_any_ancestor_is_held_out(
    stages: StagesOfPrepare, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (split, job):
        monkeypatch.setattr(module, "MIN_NEW_VIDEOS", 4)
    folder = stages.folder

    def trained(name: str, videos: Path, *words: str) -> dict[str, object]:
        quick = "num_steps=2", "instance_steps=0", "tracking.uri=none", "report.num_samples=1"
        return train(default_model.training(prepared(stages, videos), folder / name, *quick, *words))

    trained("first", write_videos(folder / "week1", a=0, b=1, c=2, d=3))
    second = trained("second", write_videos(folder / "week2", a=4), f"initial_model={folder}/first")
    assert (second["new_videos"], "over_initial" in second) == (1, False)
    assert "takes 4 videos that are new to it, and the flow has 1" in second["warning"]

    everything = write_videos(folder / "all", new0=5, new1=6, new2=7, new3=8)
    for number, video in enumerate(sorted(folder.glob("week?/*.mp4"))):
        video.rename(everything / f"renamed{number}.mp4")
    initial = f"initial_model={folder}/second"
    third = trained("third", everything, initial)
    comparison = read_comparison(str(folder / "third"))
    (held_out,) = comparison.videos
    assert (held_out.startswith("new"), third["new_videos"], [*comparison.initial_videos]) == (
        True,
        4,
        [held_out],
    )
    assert len(seen_by(str(folder / "third"))) == 2 * 8
    page = (folder / "third/report.html").read_text()
    assert ("points over the initial model" in page, "initial mask" in page) == (True, True)

    # A training that began without this record goes on with the split that it had, and says so.
    (folder / "third" / SEEN_FILE).unlink()
    assert (
        "Not all videos on which the initial model has trained"
        in trained("third", everything, initial)["warning"]
    )
