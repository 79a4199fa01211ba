"""The same command gives a new output the shard names that it has had since commit 3b078746, or none could go on."""

from pathlib import Path

import pytest

from gwm.cli.main import main
from gwm.inputs.kinds import Source
from gwm.media.video import probe
from tests.helpers.released import LATEST

FLOW = (
    "estimate_flow.estimator=dis estimate_flow.gaps=1 decode.short_side_px=null estimate_flow.iterations=12"
)
"""The stored flow keeps its twelve iterations in a rerun, whereas a new output would take `auto`."""
MASKS = f"model={LATEST}/tiny-model precision=float32 report.num_samples=0 chunk_images=4 write_files=false"
COMMANDS = {
    "flow": ("prepare", "videos", f"{FLOW} decode.clip_frames=4 skip_motionless=false"),
    "sampled-flow": ("prepare", "scenes", f"{FLOW} max_frames=8"),
    "masks": ("segment", "photos", f"{MASKS} write_objects=true cutouts=true"),
    "video-masks": ("segment", "videos", MASKS),
}


def unit_names(output: Path) -> set[str]:
    return {
        f"{folder}/{file.name}" for folder in ("shards", "quarantine") for file in output.glob(f"{folder}/*")
    }


@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("name", COMMANDS)
def test_a_new_output_has_the_stored_names(name: str, tmp_path: Path) -> None:
    command, inputs, options = COMMANDS[name]
    main([command, str(LATEST / inputs), str(tmp_path), *options.split()])
    assert unit_names(tmp_path) == unit_names(LATEST / name) != set()


def test_the_stored_videos_have_both_kinds_of_names() -> None:
    videos = [Source(url=str(file), name=file.name, kind="video") for file in (LATEST / "videos").iterdir()]
    assert {video.name: probe(video).is_revised for video in videos} == {
        "late.mp4": True,
        "repeat.mkv": True,
        "sound.mp4": False,
    }
