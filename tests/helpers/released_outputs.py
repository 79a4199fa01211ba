"""Lists every stored output with the command that made it, and with what a rerun of that command does."""

import lzma
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load, save

from gwm_model.config import WEIGHTS_FILE
from tests.helpers.released import LATEST_ROOT, RELEASED, restore

CLOSED = None
"""Stands for the new units of a rerun that is refused."""
DIS = "estimate_flow.estimator=dis"
FLOW = f"{DIS} estimate_flow.gaps=1 decode.short_side_px=null"
TINY = "model=@tiny-model precision=float32 chunk_images=4"
SHORT = "batch_size=2 num_steps=6 checkpoint_every_steps=4 log_every_steps=1 precision=float32"
SMALL = "segmenter.height_px=56 segmenter.width_px=84"
DEFAULT = f"{SHORT} {SMALL} segmenter.hidden_channels=4 instance_steps=0"
PAPER = f"--config {RELEASED.parents[1]}/conf/paper/cpu/train.yaml segmenter.backbone.blocks=[0] precision=float32"
SMALL_PAPER = f"{PAPER} {SHORT} {SMALL} segmenter.hidden_channels=16 segmenter.reduced_channels=16"
CLIPS = f"{FLOW} decode.clip_frames=4 skip_motionless=false"
JOBS = f"{DIS} decode.short_side_px=32"
UNFINISHED = "allow_unfinished=true"
BUILTIN = "model=builtin precision=float32"


@dataclass(frozen=True)
class Row:
    """One stored output."""

    command: str
    """The command that made it. `@name` is a file or folder beside it, and the second such word is the output."""
    new_units: int | None = CLOSED
    """How many units a rerun computes."""
    tier: str = "variant"
    """`quick` for the default tier, `variant`, or `slow` for what needs a published network."""
    advice: str = ""
    """The options that a refusal advises."""
    left_out: tuple[str, ...] = ()
    """The videos whose frames may have been misread, so that an export of images leaves them out."""
    also_reads: tuple[str, ...] = ()
    """What the command names by a relative path."""
    has_same_masks: bool = False
    """Whether the method has stayed, so that its model gives these masks again."""

    @property
    def output(self) -> str:
        return self.command.split()[2].removeprefix("@")


@dataclass(frozen=True)
class Folder:
    """The outputs that one release made in one folder or bucket."""

    stored: str
    """Its path in tests/released."""
    made_in: str
    rows: list[Row]
    borrowed: dict[str, str] = field(default_factory=dict)
    """The inputs and models that are stored elsewhere in tests/released, by their names here."""

    def restore(self, row: Row, root: str) -> None:
        """Puts an output and all that its command names into a folder or bucket."""
        paths = [word.partition("@")[2] for word in row.command.split() if "@" in word]
        for name in {path.partition("/")[0] for path in (*paths, *row.also_reads)}:
            stored = RELEASED / self.borrowed.get(name, f"{self.stored}/{name}")
            restore(stored, f"{root}/{name}", made_in=self.made_in, root=root)
        if (
            self.stored == "b294a060/outputs" and "model" in paths
        ):  # it is that of 4e627ee7 with an instance head
            weights, head = Path(root, "model", WEIGHTS_FILE), RELEASED / "4e627ee7/model/head.safetensors.xz"
            weights.write_bytes(save(load(lzma.decompress(head.read_bytes())) | load(weights.read_bytes())))

    def path_of(self, row: Row) -> Path:
        return RELEASED / self.stored / row.output


FIRST_MODEL = {"model": "fb2ae98/model"}
FIRST_INPUTS = {"photos": "fb2ae98/photos", "videos": "fb2ae98/videos"}

# fmt: off
FOLDERS = [
    Folder("fb2ae98", "s3://released", [
        Row(f"prepare @videos @flow {FLOW} decode.clip_frames=8", tier="quick"),
        Row("train @flow @model --config @train.yaml", advice="initial_model=@model"),
        Row("train @flow @half --config @train.yaml", tier="quick", advice=f"initial_model=@half {UNFINISHED}"),
        Row("segment @photos @masks model=@model write_objects=true chunk_images=4", tier="quick"),
        Row("segment @videos @video-masks model=@model write_files=false chunk_images=8"),
    ]),
    Folder("ff6732b", "s3://released-ff6732b", [
        Row("adapt @photos @model segmenter.backbone.name=resnet18 segmenter.backbone.weights=none "
            "segmenter.backbone.blocks=[0] segmenter.height_px=64 segmenter.width_px=96", advice="model=@model"),
        Row("segment @photos @masks model=@model cutouts=true write_segments=true names=stem write_alpha=true"),
        Row("segment @videos @video-masks model=@model write_objects=true write_alpha=true", tier="slow"),
    ], FIRST_INPUTS),
    # Its images came from a list of signed URLs, whose server is gone.
    Folder("ff6732b", "/tmp/sig", [Row("segment @photos @signed-masks model=@model")], FIRST_INPUTS),
    Folder("b34fb3d", "s3://released-b34fb3d", [
        Row("train @flow @model --config @train.yaml", tier="slow", advice="initial_model=@model"),
        Row("train @flow @half --config @train.yaml", tier="slow", advice=f"initial_model=@half {UNFINISHED}"),
        Row("segment @corpus @masks model=@model keep_columns=[txt] precision=int8", tier="slow"),
        Row("segment @videos/scene-0.mp4 @half-masks model=@model chunk_images=4 precision=float32", tier="slow"),
        Row("segment @videos/scene-0.mp4 @half-learned", tier="slow"),
    ], {"flow": "fb2ae98/flow", **FIRST_INPUTS}),
    Folder("b34fb3d", "/data", [
        Row("segment @fields @half-fields model=@model chunk_images=2 precision=float32"),
    ], {"model": "ff6732b/model"}),
    Folder("b34fb3d/recordings", "/recordings", [
        Row(f"prepare @videos @flow {DIS} decode.clip_frames=4 decode.short_side_px=null skip_motionless=false"),
        Row("segment @videos @masks model=@model chunk_images=4 precision=float32 write_files=false",
            left_out=("late.mp4", "repeat.mkv")),
    ], FIRST_MODEL),
    Folder("8bde639", "s3://released-8bde639", [
        Row(f"segment @videos/long.mp4 @student {BUILTIN} chunk_images=128 write_objects=true", tier="slow"),
        Row(f"segment @videos/short.mp4 @regions {BUILTIN} chunk_images=4 decode.stride=2 decode.roi=0,0,64,64 "
            "decode.ignore=0,0,96,28", tier="slow"),
        Row(f"segment @videos/short.mp4 @half-tracked {BUILTIN} chunk_images=4 decode.stride=2 write_objects=true",
            tier="slow"),
    ]),
    Folder("5e56342", "s3://released-5e56342", [
        Row(f"prepare @videos @flow {FLOW} max_frames=16"),
        Row("train @flow @model --config @train.yaml", tier="slow", advice="initial_model=@model"),
        Row("train @flow @half --config @train.yaml", tier="slow", advice=f"initial_model=@half {UNFINISHED}"),
        Row("segment @videos/a.mp4 @masks model=@model precision=float32 decode.stride=10", tier="slow",
            has_same_masks=True),
        Row("segment @videos @recording write_objects=true chunk_images=32", tier="slow"),
    ]),
    Folder("4e627ee7", "s3://released-4e627ee7", [
        Row(f"prepare @videos @flow {FLOW} max_frames=8"),
        Row("train @flow @model --config @train.yaml", tier="slow", advice="initial_model=@model"),
        Row("train @flow @half --config @train.yaml", tier="slow", advice=f"initial_model=@half {UNFINISHED}"),
        Row("segment @photos @masks model=@model precision=float32", tier="slow"),
    ]),
    Folder("b294a060/outputs", "/ROOT", [
        Row(f"prepare @videos @flow {DIS} decode.short_side_px=null max_frames=1"),
        Row("segment @inputs @masks model=@model write_objects=true tiles=2 min_confidence=0.1 decode.end_s=0.2 "
            "precision=float32 write_files=false", tier="slow"),
    ]),
    Folder("043925b6/tiff", "/tiff", [
        Row(f"prepare @videos @flow {DIS} decode.clip_frames=4 decode.short_side_px=null skip_motionless=false"),
        Row("segment @videos @masks model=@model chunk_images=4 precision=float32 write_files=false",
            left_out=("archive.zip/composite.tif", "composite.tif", "hyperstack.tif", "plain.tif")),
    ], FIRST_MODEL),
    Folder("58b494cd/tiffs", "/tiffs", [
        Row("segment @videos @masks model=@model chunk_images=16 precision=float32 write_files=false",
            left_out=("bands.tif", "hyperstack.tif")),
    ], FIRST_MODEL),
    Folder("58b494cd/distillation", "/distillation", [
        Row("distill @photos @detector examples=@boxes.json num_steps=2", tier="slow"),
    ]),
    Folder("55b0ec29", "/tmp/released", [
        Row("segment @photos @masks model=@model cutouts=true write_objects=true"),
    ], FIRST_MODEL),
    Folder("557ec1a1/flow-files", "/tmp/flow-files", [
        Row("prepare @frames @flow estimate_flow.files=files estimate_flow.gaps=1", also_reads=("files",)),
    ]),
    Folder("557ec1a1/jobs", "/tmp/jobs", [
        Row(f"prepare @videos/a @finished {JOBS}"),
        Row(f"prepare @videos/a @killed {JOBS}"),
        Row(f"prepare @videos/b @shared {JOBS}"),
        Row(f"prepare @videos/a @parts {JOBS} part=1/2"),
        Row(f"prepare @videos/a @killed-part {JOBS} part=1/2"),
        Row("segment @photos/day1 @overwritten model=@model cutouts=true"),
        Row("segment @photos/day1 @siblings model=@model cutouts=true"),
    ], FIRST_MODEL),
    Folder("557ec1a1", "/tmp", [
        Row(f"train @flow-of-5e @paper-half {PAPER} segmenter.height_px=84 segmenter.width_px=56", tier="slow",
            advice=f"initial_model=@paper-half {UNFINISHED}"),
    ], {"flow-of-5e": "5e56342/flow"}),
    Folder("3b078746", LATEST_ROOT, [
        Row(f"prepare @videos @flow {CLIPS}"),
        Row(f"prepare @videos @killed-flow {CLIPS}"),
        Row(f"prepare @videos @parts {CLIPS} part=3/3"),
        Row(f"prepare @scenes @sampled-flow {FLOW} max_frames=8"),
        Row(f"segment @photos @masks {TINY} write_objects=true cutouts=true"),
        Row(f"segment @days/day2 @shared {TINY}"),
        Row(f"segment @videos @video-masks {TINY} write_files=false"),
        Row(f"segment @videos @killed-masks {TINY} write_files=false"),
        Row(f"segment @videos/sound.mp4 @tracks {TINY} write_objects=true write_files=false"),
        Row("segment @photos @learned", tier="slow", advice="model=@learned/model"),
        Row("segment @camera @cameras model=@model fast_path=true precision=float32 chunk_images=128 "
            "write_files=false", tier="slow"),
        Row(f"train @sampled-flow @model {DEFAULT}", tier="slow", advice="initial_model=@model"),
        Row(f"train @sampled-flow @killed-model {DEFAULT}", tier="slow",
            advice=f"initial_model=@killed-model {UNFINISHED}"),
        Row(f"train @sampled-flow @paper {SMALL_PAPER}", tier="slow", advice="initial_model=@paper"),
        Row(f"train @sampled-flow @killed-paper {SMALL_PAPER}", tier="slow",
            advice=f"initial_model=@killed-paper {UNFINISHED}"),
        Row("distill @discs @detector examples=@boxes.json use_teacher=false num_steps=2 batch_size=2 max_frames=2"),
    ]),
    Folder("ae297cf5", "/tmp/released-ae297cf5", [
        # A later job over another folder was interrupted during its checks.
        Row(f"prepare @videos/b @finished {JOBS}", 0),
        Row(f"prepare @videos/a @repeated-part {JOBS} part=2/2", 0),
        # Both parts had finished when videos were added, and only the first has run since.
        Row(f"prepare @videos/a @half-parts {JOBS} part=2/2", 1),
        Row(f"prepare @videos/a @killed-part {JOBS} part=1/2", 1, tier="quick"),
        # The later job, over days/day2, had frames=true.
        Row(f"segment @days/day1 @shared {TINY} write_files=false", 0, tier="quick"),
    ], {"videos": "557ec1a1/jobs/videos", "days": "3b078746/days", "tiny-model": "3b078746/tiny-model"}),
    # These contain the built-in model that learned from ECSSD.
    Folder("ae297cf5-weights", "/tmp/released-ae297cf5-weights", [
        Row(f"segment @photos @builtin-masks {BUILTIN} write_files=false", 0, tier="slow"),
        Row(f"train @sampled-flow @killed-training {DEFAULT} segmenter.hidden_channels=8 "
            "segmenter.reduced_channels=8", 1, tier="slow"),
    ], {"photos": "3b078746/photos", "sampled-flow": "3b078746/sampled-flow"}),
    Folder("ac4ec322/seen", "/tmp/released-ac4ec322-videos", [
        Row(f"prepare @tars @tars-flow {JOBS}", 0),
        Row(f"prepare @loose @loose-flow {JOBS}", 0),
    ]),
]
# fmt: on
ROWS = [(folder, row) for folder in FOLDERS for row in folder.rows]


def cases(rows: list[tuple[Folder, Row]], *, at_least: str = "quick") -> list[Any]:
    """Returns these rows as parameters, each in its own tier or in `at_least`, whichever is slower."""
    tiers = ["quick", "variant", "slow"]
    found = []
    for folder, row in rows:
        tier = max(row.tier, at_least, key=tiers.index)
        marks = [] if tier == "quick" else [getattr(pytest.mark, tier)]
        found.append(pytest.param(folder, row, id=f"{folder.stored}/{row.output}", marks=marks))
    return found
