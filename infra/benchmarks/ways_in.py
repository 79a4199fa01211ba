"""Segments a folder in one of gwm's ways, for `speed.py`: python ways_in.py WAY MODEL INPUTS OUTPUT.

Every way finds masks and objects, and keeps them as RLE. `backbone` prints the CPU seconds of one pass instead, and
takes a value of `refine.method` for OUTPUT.
"""

import statistics
import sys
import time
from pathlib import Path
from typing import Any
from unittest import mock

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


def backbone(model: str, inputs: Path, refine_method: str) -> None:
    import cv2

    from gwm.common.torch_setup import keep_memory
    from gwm_model.networks.backbone import Backbone

    keep_memory()
    seconds, forward = [], Backbone.forward

    def timed(*arguments: Any) -> Any:
        began = time.process_time()
        maps = forward(*arguments)
        seconds.append(time.process_time() - began)
        return maps

    find = gwm.load(model, refine={"method": refine_method, "crop_refinement": False})
    with mock.patch.object(Backbone, "forward", timed):
        for path in sorted(inputs.iterdir())[:30]:
            find(cv2.resize(cv2.imread(str(path), cv2.IMREAD_COLOR_RGB), (448, 252)))
    print(statistics.median(seconds))


if __name__ == "__main__":
    way, model_name, folder, output_name = sys.argv[1:]
    ways = {each.__name__: each for each in (segment, load, add_masks, backbone)}
    ways[way](model_name, Path(folder), output_name)
