"""What the template of the report's timelines shows, as dataclasses.

The names of these classes and their fields go into the digest by which a rerun recognises an unchanged page.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """An event on a timeline."""

    number: int
    """The event's number among those of all videos."""
    left: float
    """Where it begins, as a fraction of the timeline."""
    width: float
    """Its length, as a fraction of the timeline."""
    title: str
    start_s: float
    """When it begins in the original video."""
    began: datetime | None
    """The time of day at its start, if that is known."""
    ended: datetime | None
    link: str
    """The path of a video in the output, in which it begins at `link_s`."""
    link_s: float
    picture: str
    """The path of an image of its clearest frame."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """One video and its events. Files are named by their paths from the output, and are empty where there is none."""

    video: str
    status: str
    reason: str = ""
    """Why it is not to be trusted, if so."""
    camera: str = ""
    length_s: float | None = 0.0
    """None if its frame rate is unknown."""
    ends: tuple[str, str] = ("", "")
    """The labels at the timeline's left and right end."""
    began: datetime | None = None
    ended: datetime | None = None
    moments: Sequence[Moment] = ()
    """Its events on this page."""
    num_events: int = 0
    """The number of its events on all pages."""
    original: str = ""
    """The input video, if a browser can play it."""
    scene: str = ""
    """An image of the first frame with its region of interest, the paths of its objects, or both."""
    has_region: bool = False
    has_paths: bool = False


@dataclass(slots=True, kw_only=True)
class Hour:
    """A cell in a table of days: an hour in which something was recorded, with a link to it."""

    page: str
    anchor: str
    events: set[int] = field(default_factory=set)
    """The numbers of its events."""
    is_in_doubt: bool = False
    """Whether any of its videos is not to be trusted."""


Days = Mapping[str, Mapping[str, Mapping[int, Hour]]]
"""The cells of the tables, by camera, day and hour."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recordings:
    """What one page shows of the videos."""

    template: str = "extras/recordings/report/page.recordings.html"
    """The path of the template in the package."""
    up: str = ""
    """The path from the page to the output."""
    doubts: Sequence[Timeline] = ()
    """The videos that are not to be trusted."""
    days: Days = field(default_factory=dict)
    all_doubts: str = ""
    """The path of the page with all doubtful videos, if this one has only some."""
    all_days: str = ""
    """The path of the page with all days, if this one has only the latest."""
    timelines: Sequence[Timeline] = ()
    regions: Sequence[Timeline] = ()
    """One video of each camera, whose region of interest is shown."""
    pages: Mapping[str, str] = field(default_factory=dict)
    """Titles of other pages, by their paths."""
    embedded: Mapping[str, bytes] = field(default_factory=dict)
    """The images that are embedded in the page, by their paths."""
