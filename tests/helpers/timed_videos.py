"""Videos whose frames have chosen time stamps."""

import av
import numpy as np

from gwm.inputs.kinds import Source
from gwm.media.video import probe


def record(path, codec, ticks, rate=25, b_frames=0):
    """Ticks are times in 1 / rate seconds."""
    noise = np.random.default_rng(0).integers(0, 255, (len(ticks), 48, 64, 3), np.uint8)
    with av.open(str(path), "w") as container:
        options = {"bf": str(b_frames), "b_strategy": "0", "sc_threshold": "0", "g": "12"}
        stream = container.add_stream(codec, rate, options)
        stream.height, stream.width, stream.pix_fmt = 48, 64, "yuvj420p" if codec == "mjpeg" else "yuv420p"
        for tick, pixels in zip(ticks, noise, strict=True):
            frame = av.VideoFrame.from_ndarray(pixels)
            frame.pts = int(tick)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return index_of(path)


def index_of(path):
    return probe(Source(url=str(path), name=path.name, kind="video"))
