"""`gwm train` alone and beside one busy process: with gwm's short spin-waits, and with those of libgomp."""

import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path

from common import davis_frames, read_frames, report, rounded
from flow_data import write_flow_dataset
from train import HEIGHT_PX, WIDTH_PX, smooth_flow

FRAMES, STEPS, ROUNDS = 16, 60, 3
SETTINGS: Mapping[str, Mapping[str, str]] = {"gwm": {}, "libgomp": {"GOMP_SPINCOUNT": "300000"}}


@contextmanager
def busy_process() -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            yield
        finally:
            process.kill()


def training_s(flow: Path, setting: Mapping[str, str]) -> float:
    """Seconds of the training, features and validation included, without the start of Python."""
    others = {name: value for name, value in os.environ.items() if "OMP_" not in name}
    with tempfile.TemporaryDirectory() as output:
        command = ["-m", "gwm", "train", str(flow), output, f"num_steps={STEPS}", "tracking.uri=none"]
        done = subprocess.run(
            [sys.executable, *command], env={**others, **setting}, check=True, capture_output=True
        )
    return float(json.loads(done.stdout)["seconds"]["total"])


def main() -> None:
    """Prints the ratios of the medians over rounds in which all four cases take turns."""
    seconds: dict[tuple[str, bool], list[float]] = {
        (name, is_busy): [] for is_busy in (False, True) for name in SETTINGS
    }
    with tempfile.TemporaryDirectory() as folder:
        frames = read_frames(davis_frames("blackswan", FRAMES), HEIGHT_PX, WIDTH_PX)
        write_flow_dataset(Path(folder, "flow"), [(frames, {gap: smooth_flow(FRAMES) for gap in (1, -1)})])
        for _ in range(ROUNDS):
            for (name, is_busy), own in seconds.items():
                with busy_process() if is_busy else nullcontext():
                    own.append(training_s(Path(folder, "flow"), SETTINGS[name]))
    median = {case: statistics.median(own) for case, own in seconds.items()}
    for name in SETTINGS:
        alone, beside = median[name, False], median[name, True]
        case, at_most = f"{STEPS} steps with the spin-waits of {name}", 2.0 if name == "gwm" else None
        details = rounded(alone_s=alone, beside_s=beside)
        report(
            "neighbour",
            case,
            "times the time alone",
            beside / alone,
            at_least=None,
            at_most=at_most,
            **details,
        )
    ratio = median["gwm", False] / median["libgomp", False]
    report("neighbour", "alone", "times the time with the spin-waits of libgomp", ratio, at_most=1.05)


if __name__ == "__main__":
    main()
