"""What more video buys: J of the paper's model on unseen videos and photographs, by the number of training videos.

    python infra/benchmarks/more_video.py WORK DAVIS2016 SegTrackv2

It prints a table, and draws WORK/more-video.png. Only gwm's commands run, with the configs of conf/paper/cpu, so an
interrupted run resumes. J is label-free and without refinement.
"""

import argparse
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from common import DATA

SEEDS = (0, 1)
SCORED_STRIDE = 12
OTHER_VIDEOS = (
    "footage/*/*.mp4",
    "tracks/*/*.mp4",
    "events/*.mp4",
    "fields/*/videos/*.mp4",
    "videos/*",
    "fixed-cameras/JPEGImages/480p/*",
)
LEFT_OUT = ("blackswan", "paragliding", "zebrafish-larvae")
"""The first is scored, and the others are copies of videos that another group has."""
TRAININGS = {
    "8 of DAVIS's training videos": ("davis-8",),
    "all of those": ("davis",),
    "twelve frames of each, with SegTrack and clips of actors": ("davis-12", "segtrack-12", "actors"),
    "with SegTrack, clips of actors and fish, and other footage": (
        "davis",
        "segtrack",
        "others",
        "actors",
        "fish",
    ),
}
"""The groups of videos that each row trains on."""


@dataclass(frozen=True)
class Group:
    """Videos that share a flow dataset, and its frame budget."""

    videos: list[Path]
    max_frames: int


@dataclass(frozen=True)
class Row:
    """The scores of one set of training videos, in per cent, with one for each seed."""

    title: str
    num_videos: int
    num_frames: int
    j_videos: list[float]
    j_photographs: list[float]


def groups(segtrack: Path) -> dict[str, Group]:
    """Returns the groups by name. Videos give four or five frames each, or about twelve, and short clips give two."""
    data = DATA.resolve()
    davis = sorted(data.glob("DAVIS2016-train/videos/*.mp4"))
    sequences = sorted(path for path in (segtrack / "JPEGImages").iterdir() if path.is_dir())
    actors = sorted(data.glob("unseen/actors/videos/*.mp4"))
    fish = sorted(data.glob("unseen/fish/videos/*.mp4"))
    by_name: dict[str, Path] = {}
    for pattern in OTHER_VIDEOS:
        for path in sorted(data.glob(pattern)):
            by_name.setdefault(path.stem, path)
    others = [path for name, path in by_name.items() if name not in LEFT_OUT]
    return {
        "davis-8": Group(davis[::4], 40),
        "davis": Group(davis, 160),
        "davis-12": Group(davis, 360),
        "segtrack-12": Group(sequences, 160),
        "segtrack": Group(sequences, 4 * len(sequences)),
        "others": Group(others, 4 * len(others)),
        "actors": Group(actors, 2 * len(actors)),
        "fish": Group(fish, 2 * len(fish)),
    }


def gwm(command: str, output: Path, *options: str) -> dict[str, Any]:
    """Runs a command unless it has finished; returns its summary."""
    summary = output / "summary.json"
    if not summary.exists():
        config = f"conf/paper/cpu/{command}.yaml"
        arguments = [command, f"output={output}", *options, "tracking.uri=none", "--config", config]
        subprocess.run([sys.executable, "-m", "gwm", *arguments], check=True, stdout=sys.stderr)
    return dict(json.loads(summary.read_text()))


def prepared(work: Path, name: str, group: Group) -> Path:
    """Computes a group's flow; returns its folder."""
    listed = work / "lists" / f"{name}.txt"
    listed.parent.mkdir(parents=True, exist_ok=True)
    listed.write_text("".join(f"{video}\n" for video in group.videos))
    flow = work / "flow" / name
    gwm("prepare", flow, f"videos={listed}", f"max_frames={group.max_frames}")
    return flow


def copy_scored_frames(davis: Path, copy: Path) -> None:
    """Copies every twelfth frame of DAVIS, and the first and the last, which are not scored."""
    for kind in ("JPEGImages", "Annotations"):
        for sequence in (davis / kind / "480p").glob("*/"):
            first, *inner, last = sorted(sequence.glob("[0-9]*"))
            target = copy / kind / "480p" / sequence.name
            target.mkdir(parents=True, exist_ok=True)
            for file in (first, *inner[::SCORED_STRIDE], last):
                shutil.copyfile(file, target / file.name)


def measure(work: Path, davis: Path, segtrack: Path) -> Iterator[Row]:
    """Trains and scores the models of each row."""
    by_name = groups(segtrack)
    scored = work / "scored-frames"
    copy_scored_frames(davis, scored)
    for title, names in TRAININGS.items():
        flows = ",".join(str(prepared(work, name, by_name[name])) for name in names)
        flow = f"flow=[{flows}]" if len(names) > 1 else f"flow={flows}"
        num_videos = sum(len(by_name[name].videos) for name in names)
        j_videos, j_photographs = [], []
        for seed in SEEDS:
            run = work / "runs" / f"{num_videos}-videos-seed-{seed}"
            training = gwm("train", run / "model", flow, f"seed={seed}")
            scoring = (f"model={run / 'model'}", "protocol=label_free", "report.num_samples=0")
            videos = gwm("evaluate", run / "videos", f"data={scored}", *scoring)
            photographs = gwm(
                "evaluate", run / "photographs", f"data={DATA / 'ECSSD'}", "dataset=images", *scoring
            )
            j_videos.append(100 * videos["j_mean"])
            j_photographs.append(100 * photographs["j_mean"])
        yield Row(title, num_videos, training["frames"], j_videos, j_photographs)


def table(rows: list[Row]) -> str:
    """Returns the rows as Markdown."""
    lines = [
        "| trained on | videos | frames | DAVIS's validation videos | ECSSD's photographs |",
        "|---|---|---|---|---|",
    ]
    for row in rows:
        scores = [", ".join(f"{j:.1f}" for j in by_seed) for by_seed in (row.j_videos, row.j_photographs)]
        lines.append(f"| {row.title} | {row.num_videos} | {row.num_frames} | {' | '.join(scores)} |")
    return "\n".join(lines) + "\n"


def plot(rows: list[Row], file: Path) -> None:
    """Draws each seed's J as a dot, and their mean as a line."""
    from matplotlib.figure import Figure  # it comes with MLflow

    figure = Figure(figsize=(6, 3.2), layout="constrained")
    axes = figure.subplots()
    counts = [row.num_videos for row in rows]
    curves = {
        "DAVIS's validation videos": [row.j_videos for row in rows],
        "ECSSD's photographs": [row.j_photographs for row in rows],
    }
    for label, scores in curves.items():
        (line,) = axes.plot(counts, [fmean(by_seed) for by_seed in scores], label=label)
        axes.plot(counts, scores, ".", color=line.get_color())
    axes.set(xscale="log", xlabel="training videos", ylabel="J on unseen data, per cent")
    axes.set_xticks(counts, [str(count) for count in counts])
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(file, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path, help="the folder for flow, models and scores")
    parser.add_argument("davis", type=Path, help="the 20 validation videos of DAVIS 2016")
    parser.add_argument("segtrack", type=Path, help="SegTrack v2")
    arguments = parser.parse_args()
    work = arguments.work.resolve()
    rows = list(measure(work, arguments.davis, arguments.segtrack.resolve()))
    plot(rows, work / "more-video.png")
    print(table(rows))


if __name__ == "__main__":
    main()
