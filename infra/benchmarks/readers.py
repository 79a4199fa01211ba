"""`gwm.read_flow` beside a loop of `FrameReader`, and the driver's memory for counting masks.

    python infra/benchmarks/readers.py [flow] [count]

The outputs are one real shard under many names.
"""

import shutil
from dataclasses import replace
from pathlib import Path

from common import DATA, measured, report, rounded, run_cases, side_by_side

import gwm
from gwm.formats import manifest
from gwm.formats.dataset import Dataset, unit_id

MASKS = Path(__file__).parents[2] / "tests/released/55b0ec29/masks"
FLOW_SHARDS = 48


def repeat_first_shard(output: Path, count: int) -> None:
    """Replaces an output's shards by so many copies of the first, each of another input."""
    dataset = Dataset(url=str(output))
    first = dataset.entries()[0]
    content = Path(dataset.shard_url(first.unit)).read_bytes()
    shutil.rmtree(output / "shards")
    (output / "shards").mkdir()
    entries = [
        replace(first, unit=unit_id(number), source=f"{number}/{first.source}") for number in range(count)
    ]
    for entry in entries:
        Path(dataset.shard_url(entry.unit)).write_bytes(content)
    manifest.write_part(str(output), entries)


def flow(folder: Path) -> None:
    """Reads and decodes clips of 32 frames of the default size, with both gaps."""
    video = DATA / "DAVIS2016-train/videos/bear.mp4"
    options = {"estimate_flow": {"estimator": "dis"}, "decode": {"max_clips": 1}, "tracking": {"uri": "none"}}
    gwm.prepare(video, folder / "flow", config=None, **options)
    repeat_first_shard(folder / "flow", FLOW_SHARDS)

    def in_a_loop() -> int:
        reader = gwm.FrameReader(gwm.open_flow_dataset(str(folder / "flow")))
        return sum(reader.read(frame).flow.size for frame in range(reader.flow.num_frames))

    def on_ray() -> int:
        batches = gwm.read_flow(folder / "flow").iter_batches(batch_size=None)
        return sum(batch["flow_p1"].size + batch["flow_m1"].size for batch in batches)

    runs = side_by_side(in_a_loop, on_ray)
    assert runs.result == runs.expected
    seconds = rounded(loop_s=runs.reference_s, read_flow_s=runs.ours_s)
    report("readers", "read_flow", "times the speed of FrameReader", runs.ratio, at_least=1, **seconds)


def count(folder: Path) -> None:
    """Counts the masks of 10,000 and of 100,000 shards, each in a new driver."""
    peaks_mib = []
    for num_shards in (10_000, 100_000):
        masks = Path(shutil.copytree(MASKS, folder / str(num_shards)))
        repeat_first_shard(masks, num_shards)
        program = f"import gwm; assert gwm.read_masks({str(masks)!r}).count() >= {num_shards}"
        peaks_mib.append(measured("-c", program)[1])
    small, large = peaks_mib
    details = rounded(small_mib=small, large_mib=large)
    report(
        "readers",
        "read_masks",
        "times the memory at ten times the size",
        large / small,
        at_most=1.5,
        **details,
    )


if __name__ == "__main__":
    run_cases(flow, count)
