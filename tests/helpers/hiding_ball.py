"""A video of white balls, of which one is hidden for a while."""

import av
import cv2

from tests.helpers.white_objects import SCENERY, SIZE

OBJECTS = "write_objects=true"


def picture(*places):
    frame = SCENERY.copy()
    for x, y in places:
        cv2.circle(frame, (round(x), round(y)), 7, (255, 255, 255), -1)
    return frame


def film(frames, rate=10):
    with av.open("cam.mp4", "w") as container:
        stream = container.add_stream("libx264", rate, {"qp": "0"})
        stream.height, stream.width, stream.pix_fmt = *SIZE, "yuv444p"
        for frame in [*map(av.VideoFrame.from_ndarray, frames), None]:
            container.mux(stream.encode(frame))


def hide_and_seek(rate=10, shown=14):
    """Writes a video in which a ball is hidden for 0.9 s."""
    film([picture((20, 20))] * shown + [picture()] * round(0.9 * rate) + [picture((22, 20))] * shown, rate)
