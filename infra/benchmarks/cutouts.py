"""Cut-outs of ordinary JPEGs beside those of another checkout, in time and memory: `cutouts.py CHECKOUT MODEL`."""

import sys
import tempfile
from functools import partial
from pathlib import Path

from commands import photographs
from common import report, rounded, side_by_side
from precision import run


def main() -> None:
    """Prints two rows for small photographs, and two for large ones."""
    checkout, model = sys.argv[1:]
    for case, count, size_px in (("60 small photographs", 60, None), ("4 of 12 megapixels", 4, (4000, 3000))):
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            photos = photographs(folder / "photos", count, size_px)
            run("segment", photos, folder / "masks", f"model={model}", "frames=false", checkout=checkout)
            export = partial(run, "export", folder / "masks", folder / "cutouts", "format=cutouts")
            runs = side_by_side(partial(export, checkout=checkout), export, warmup=0)
        spent = rounded(reference_s=runs.reference_s, gwm_s=runs.ours_s)
        report("cutouts", case, "times the time", 1 / runs.ratio, at_most=1.1, **spent)
        report("cutouts", case, "times the memory", runs.result / runs.expected, at_most=1.1)


if __name__ == "__main__":
    main()
