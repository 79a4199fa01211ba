"""`gwm segment` of 300 photographs with a model: the default precision beside float32, in time, memory and J.

An argument names another checkout, whose default command is then the reference; a second one names a model.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

from commands import peak_mib, photographs, seconds
from common import DATA, report, rounded, side_by_side


def run(name: str, given: Path, output: Path, *options: str, checkout: str | None = None) -> float:
    """Runs a command into a new output; returns its peak memory in MiB."""
    return peak_mib(output, "-m", "gwm", name, given, output, *options, checkout=checkout)


def mean_j(masks: Path) -> float:
    """J in per cent of the photographs that have ground truth."""
    seconds("-m", "gwm", "evaluate", masks, DATA / "ECSSD", f"output={masks}-scores")
    return 100 * float(json.loads(Path(f"{masks}-scores/summary.json").read_text())["j_mean"])


def main() -> None:
    """Prints the three rows."""
    checkout, model, *_ = *sys.argv[1:], None, None
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        photos = photographs(folder / "photos", 240)
        for path in (DATA / "ECSSD/images").iterdir():
            shutil.copy(path, photos)
        if model is None:
            seconds("-m", "gwm", "adapt", photos, model := f"{folder}/model")
        reference = f"precision={'auto' if checkout else 'float32'}"
        runs = side_by_side(
            lambda: run("segment", photos, folder / "a", f"model={model}", reference, checkout=checkout),
            lambda: run("segment", photos, folder / "b", f"model={model}"),
            rounds=2,
            warmup=0,
        )
        case, spent = "300 photographs", rounded(reference_s=runs.reference_s, gwm_s=runs.ours_s)
        report("precision", case, "times the speed", runs.ratio, at_least=1.4, **spent)
        report("precision", case, "peak MiB", runs.result, at_most=runs.expected)
        report("precision", case, "J of 60", mean_j(folder / "b"), at_least=mean_j(folder / "a") - 0.3)


if __name__ == "__main__":
    main()
