"""Events: the times in which a video's masks show something."""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from gwm.config import EventsConfig
from gwm.recordings.videos import VideoMasks

ROUNDING_S = 1e-3


@dataclass(slots=True, kw_only=True)
class Event:
    """A time in which something was there, in seconds as a player shows them."""

    start_s: float
    end_s: float
    """When its last frame ends."""
    first_frame: int
    last_frame: int
    clearest_frame: int
    """That in which the mask is largest and sharpest."""
    clearest_s: float
    clearness: float = -1.0
    seen_s: float = 0.0
    """Its length without its pauses."""


def events_of(
    video: VideoMasks, config: EventsConfig, counts: Callable[[float | None], bool] = lambda _: True
) -> tuple[list[Event], tuple[float, float]]:
    """The events in those masks of a video whose quality `counts`, and the times at which its masks begin and end."""
    rows = [
        (row["frame_index"], row["time_s"], row["area_fraction"], row["quality"])
        for some in video.rows(["area_fraction", "quality"])
        for row in some
    ]
    span = (rows[0][1], rows[-1][1] + video.clock.step_s) if rows else (0.0, 0.0)
    return [*find_events((row for row in rows if counts(row[3])), video.clock.step_s, config)], span


def find_events(
    frames: Iterable[tuple[int, float, float, float | None]], step_s: float, config: EventsConfig
) -> Iterator[Event]:
    """The events in frames that are `step_s` apart as a rule: each its number, time, area_fraction and quality."""
    event = None
    for number, time_s, area, quality in frames:
        if not area or area < config.min_area:
            continue
        # The next frame may come a little late without being a pause.
        if event is None or time_s - event.end_s > max(config.max_pause_s + ROUNDING_S, step_s / 2):
            yield from _if_long_enough(event, config)
            event = Event(
                start_s=time_s,
                end_s=time_s,
                first_frame=number,
                last_frame=number,
                clearest_frame=number,
                clearest_s=time_s,
            )
        event.end_s, event.last_frame, event.seen_s = time_s + step_s, number, event.seen_s + step_s
        if (clearness := math.sqrt(area) * (1.0 if quality is None else quality)) > event.clearness:
            event.clearest_frame, event.clearest_s, event.clearness = number, time_s, clearness
    yield from _if_long_enough(event, config)


def _if_long_enough(event: Event | None, config: EventsConfig) -> list[Event]:
    return [event] if event is not None and event.seen_s + ROUNDING_S >= config.min_length_s else []


def timecode(seconds: float) -> str:
    """A time as players show it: 01:02:03.400."""
    minutes, milliseconds = divmod(round(1000 * max(0.0, seconds)), 60_000)
    return f"{minutes // 60:02d}:{minutes % 60:02d}:{milliseconds / 1000:06.3f}"
