"""Segments a folder in one of gwm's ways, for `speed.py`: python ways_in.py WAY MODEL INPUTS OUTPUT.

Every way finds masks and objects, and keeps them as RLE.
"""

import sys
from pathlib import Path

import gwm


def segment(model: str, inputs: Path, output: str) -> None:
    gwm.segment(inputs, output, model=model, write_objects=True, write_files=False, report={"num_samples": 0})


def load(model: str, inputs: Path, _: str) -> None:
    from gwm.formats.rle import encode_mask

    for found in gwm.load(model)(sorted(inputs.iterdir())):
        for mask in (found.mask, *found.objects):
            encode_mask(mask)


def add_masks(model: str, inputs: Path, _: str) -> None:
    import pyarrow as pa

    stage = gwm.AddMasks(model=model, column="jpg")
    files = pa.table({"jpg": [path.read_bytes() for path in sorted(inputs.iterdir())]})
    for first in range(0, len(files), 64):
        stage(files.slice(first, 64))


if __name__ == "__main__":
    way, model_name, folder, output_name = sys.argv[1:]
    ways = {each.__name__: each for each in (segment, load, add_masks)}
    ways[way](model_name, Path(folder), output_name)
