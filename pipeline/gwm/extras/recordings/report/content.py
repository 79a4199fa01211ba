"""The content of the timelines in report.html, as dataclasses."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """An event on a timeline."""

    number: int
    """As in `Event`."""
    left: float
    """Fractions of the timeline."""
    width: float
    title: str
    start_s: float
    began: datetime | None
    ended: datetime | None
    link: str
    """The path of a video in the output, in which it begins at `link_s`."""
    link_s: float
    picture: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """One video and its events. Files are named by their paths from the output, and are empty where there is none."""

    video: str
    status: str
    reason: str = ""
    """Why it is not to be trusted, if so."""
    camera: str = ""
    length_s: float = 0.0
    ends: tuple[str, str] = ("", "")
    began: datetime | None = None
    ended: datetime | None = None
    moments: Sequence[Moment] = ()
    num_events: int = 0
    """With those on other pages."""
    original: str = ""
    scene: str = ""
    """A picture with its region of interest, the paths of its objects, or both."""
    has_region: bool = False
    has_paths: bool = False


@dataclass(slots=True, kw_only=True)
class Hour:
    """An hour in which something was recorded, and where the report shows that."""

    page: str
    anchor: str
    events: set[int] = field(default_factory=set)
    is_in_doubt: bool = False


Days = Mapping[str, Mapping[str, Mapping[int, Hour]]]
"""By camera, day and hour."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recordings:
    """What one page shows of the videos."""

    template: str = "extras/recordings/report/page.recordings.html"
    """Its path in the package."""
    up: str = ""
    """The path from the page to the output."""
    doubts: Sequence[Timeline] = ()
    days: Days = field(default_factory=dict)
    all_doubts: str = ""
    """The pages that have all, if this one has not."""
    all_days: str = ""
    timelines: Sequence[Timeline] = ()
    regions: Sequence[Timeline] = ()
    pages: Mapping[str, str] = field(default_factory=dict)
    """Titles of other pages, by their paths."""
    embedded: Mapping[str, bytes] = field(default_factory=dict)
    """The pictures that are inside the page."""
