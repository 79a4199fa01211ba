"""What pays in a training, and whether `gwm evaluate MODEL FLOW` chooses the better of two models without labels.

    python infra/benchmarks/next_model.py WORK [fish] [actors] [davis] [--variants default dis ...] [--train OPTION ...]

Each variant trains on the first three quarters of a field's videos. Its J is that on the field's stills, and its score
without labels that on the flow of the last quarter. A rerun does only what is missing.
"""

import argparse
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from statistics import fmean
from typing import Any

import pyarrow.parquet as pq
from new_scenes import BUILT_IN, PAIRS, compute_here, mean_j, stills_folder, videos_folder
from quality import gwm

from gwm.formats.flow_reader import MIN_RESIDUAL_STEPS
from gwm.formats.gain import gain_interval

FIELDS = ("fish", "actors", "davis")
LEAST_J_DIFFERENCE = 3
SCORED_FRAMES_OF_A_VIDEO = 4


@dataclass(frozen=True)
class Variant:
    """How a training differs from the default. The factors are of the field's videos, frames and steps."""

    videos: float = 1
    frames: float = 1
    steps: float = 1
    estimator: str = "raft_small"
    options: Sequence[str] = ()
    continues: bool = False
    """Whether it starts from the default's model, and trains on the next field's videos, which should harm it."""


VARIANTS = {
    BUILT_IN: Variant(),
    "default": Variant(),
    "quarter-of-the-videos": Variant(videos=0.25),
    "twice-the-frames": Variant(frames=2),
    "thrice-the-steps": Variant(steps=3),
    "larger-input": Variant(options=["segmenter.height_px=364", "segmenter.width_px=644"]),
    "dinov2-base": Variant(options=["segmenter.backbone.name=vit_base_patch14_dinov2.lvd142m"]),
    "dis": Variant(estimator="dis"),
    "continued-elsewhere": Variant(continues=True),
}


def flow_of(name: str, videos: Sequence[Path], max_frames: int, estimator: str, work: Path) -> Path:
    """Prepares some videos of a field, unless another variant has done so."""
    name = f"{name}-{len(videos)}"
    flow = work / "flows" / f"{name}-{max_frames}-{estimator}"
    options = f"max_frames={max_frames}", f"estimate_flow.estimator={estimator}"
    gwm("prepare", videos_folder(name, videos, work), flow, *options)
    return flow


def training_and_scored_videos(field: str) -> tuple[Sequence[Path], Sequence[Path]]:
    videos = PAIRS[field].videos
    num_scored = len(videos) // 4
    return videos[:-num_scored], videos[-num_scored:]


def trained(field: str, name: str, work: Path, options: Sequence[str]) -> Path:
    """Trains a variant on a field, and returns its model."""
    variant, model = VARIANTS[name], work / field / name / "model"
    options_of_variant = [*variant.options]
    if variant.continues:
        options_of_variant.append(f"initial_model={trained(field, 'default', work, options)}")
        field = FIELDS[(FIELDS.index(field) + 1) % len(FIELDS)]
    videos, _ = training_and_scored_videos(field)
    budget = PAIRS[field].max_frames
    chosen = videos[:: round(1 / variant.videos)]
    flow = flow_of(field, chosen, round(variant.frames * budget), variant.estimator, work)
    num_steps = round(variant.steps * max(MIN_RESIDUAL_STEPS, budget))
    gwm("train", flow, model, f"num_steps={num_steps}", "instance_steps=0", *options_of_variant, *options)
    return model


def measured(field: str, name: str, work: Path, options: Sequence[str]) -> dict[str, Any]:
    """Returns a variant's J on the stills, and its overlap with the pseudo-labels of each video that is kept back."""
    folder = work / field / name
    if not (result := folder / "result.json").exists():
        model = "builtin" if name == BUILT_IN else trained(field, name, work, options)
        _, videos = training_and_scored_videos(field)
        flow = flow_of(f"{field}-scored", videos, SCORED_FRAMES_OF_A_VIDEO * len(videos), "raft_small", work)
        gwm("evaluate", model, flow, f"output={folder}/scores")
        table = pq.read_table(folder / "scores/scores.parquet")
        means = table.group_by("recording").aggregate([("overlap", "mean")]).to_pydict()
        overlaps = dict(zip(means["recording"], means["overlap_mean"], strict=True))
        j = mean_j(model, stills_folder(PAIRS[field].stills, work), folder / "masks")
        result.write_text(json.dumps({"j": j, "overlaps": overlaps}))
    return dict(json.loads(result.read_text()))


def judged_pairs(results: dict[str, dict[str, Any]]) -> Iterator[tuple[str, float, float, Sequence[float]]]:
    """Yields each pair whose J differs enough: its name, and the better model's lead in J and without labels."""
    best_first = sorted(results, key=lambda name: -results[name]["j"])
    for better, worse in combinations(best_first, 2):
        j_lead = results[better]["j"] - results[worse]["j"]
        if j_lead >= LEAST_J_DIFFERENCE:
            overlaps = results[better]["overlaps"]
            leads = [overlaps[video] - results[worse]["overlaps"][video] for video in overlaps]
            interval = gain_interval(fmean(leads), leads, fmean) or [-1, 1]
            yield f"{better} over {worse}", j_lead, fmean(leads), interval


def main() -> None:
    """Runs the variants that WORK lacks, and prints both tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("fields", nargs="*", default=FIELDS)
    parser.add_argument("--variants", nargs="*", choices=VARIANTS, default=[*VARIANTS])
    parser.add_argument("--train", nargs="*", default=[], help="further options of every gwm train")
    given = parser.parse_args()
    work = given.work.absolute()
    compute_here(work / "cache")
    results = {
        field: {name: measured(field, name, work, given.train) for name in given.variants}
        for field in given.fields
    }

    print(f"\n| J | {' | '.join(results)} |\n{'|---' * (1 + len(results))}|")
    for name in given.variants:
        cells = (f"{of_field[name]['j']:.1f}" for of_field in results.values())
        print(f"| {name} | {' | '.join(cells)} |")

    print("\n| field | pair | lead in J | lead without labels | 95 % interval |\n|---|---|---|---|---|")
    pairs = [(field, *pair) for field, of_field in results.items() for pair in judged_pairs(of_field)]
    for field, name, j_lead, lead, (low, high) in pairs:
        print(
            f"| {field} | {name} | {j_lead:.1f} | {100 * lead:+.1f} | {100 * low:+.1f} to {100 * high:+.1f} |"
        )
    num_right = sum(lead > 0 for *_, lead, _ in pairs)
    num_surely_wrong = sum(high < 0 for *_, (_, high) in pairs)
    print(
        f"\n{num_right} of {len(pairs)} are ordered rightly, and {num_surely_wrong} wrongly by the whole interval."
    )


if __name__ == "__main__":
    main()
