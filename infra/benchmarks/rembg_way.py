"""What rembg does with a folder of photographs, written anew: python rembg_way.py NETWORK.onnx PHOTOS OUTPUT."""

import os
import sys
from pathlib import Path

os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # as gwm does, which this program does not import

import numpy as np
import onnxruntime
from PIL import Image, ImageOps

MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
SIZE = (320, 320)


def main(network: str, photographs: str, output: str) -> None:
    """Writes each photograph's object on a transparent background."""
    session = onnxruntime.InferenceSession(network, providers=["CPUExecutionProvider"])
    name = session.get_inputs()[0].name
    Path(output).mkdir()
    for path in sorted(Path(photographs).iterdir()):
        image = ImageOps.exif_transpose(Image.open(path)).convert("RGB")
        pixels = np.asarray(image.resize(SIZE, Image.Resampling.LANCZOS), np.float32)
        pixels = (pixels / max(pixels.max(), 1e-6) - MEAN) / STD
        (found, *_) = session.run(None, {name: pixels.transpose(2, 0, 1)[None].astype(np.float32)})
        found = found[0, 0]
        found = (found - found.min()) / max(np.ptp(found), 1e-6)
        mask = Image.fromarray((255 * found).astype(np.uint8)).resize(image.size, Image.Resampling.LANCZOS)
        Image.composite(image.convert("RGBA"), Image.new("RGBA", image.size), mask).save(
            Path(output, f"{path.stem}.png")
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
