"""report.html: its content as dataclasses, and how they become one HTML file.

The page has no script and loads nothing: pictures are inside it, and a policy in its head forbids everything else.
Only the further pages of many recordings load their pictures from the output.
"""

import base64
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

import jinja2
from markupsafe import Markup

from gwm.common.console import printable, without_secrets
from gwm.io import storage
from gwm.media.frames import FrameList
from gwm.report.curves import HEIGHT, WIDTH, Curve

NAME = "report.html"
HEAD_BYTES = 4096
"""Within them the page says what state it shows."""
SHOWN_FIRST = ("mask", "after")
"""Titles of the pictures that the page begins with."""
FILES = Path(__file__).parent


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One image or frame, what was made of it, and once it is drawn its pictures."""

    name: str
    frame_index: int | None = None
    score: float | None = None
    """By which samples are ranked, 0 to 1; none comes first."""
    note: str = ""
    image: "FrameList | None" = None
    """Where the one image lies; none where nothing is left to draw."""
    size: tuple[int, int] = (0, 0)
    """Height and width of the masks."""
    masks: Mapping[str, bytes | None] = field(default_factory=dict)
    """Run lengths by the titles of their pictures, the image with the mask over it; none where there is no mask."""
    regions: Sequence[bytes] = ()
    objects: Sequence[bytes] = ()
    truth_url: str | None = None
    """An image of the true mask."""
    pictures: Mapping[str, bytes | None] = field(default_factory=dict)
    """WebP by title, in the order of the slider; the same titles in every sample, none where there is no picture."""

    @property
    def title(self) -> str:
        """The sample in words."""
        return self.name if self.frame_index is None else f"{self.name}, frame {self.frame_index}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SequenceScores:
    """J of one sequence."""

    name: str
    num_frames: int
    means: Mapping[str, float]
    """By protocol, 0 to 1."""
    lowest: str
    """The worst frame, in words."""
    curve: Curve


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreTables:
    """What an evaluation found."""

    figures: Mapping[str, Mapping[str, float]]
    """Statistics by protocol, 0 to 1; the first protocol is the one that was asked for."""
    sequences: Sequence[SequenceScores]


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """An input without a result, and why."""

    source: str
    stage: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """A section with a text, and any of a table, curves and rows of pictures side by side."""

    title: str
    text: str = ""
    header: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()
    curves: Mapping[str, Curve] = field(default_factory=dict)
    samples: Sequence[Sample] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The content of report.html."""

    title: str
    lead: str
    warning: str = ""
    blocks: Sequence[Block] = ()
    facts: Mapping[str, str] = field(default_factory=dict)
    headline: tuple[str, str] | None = None
    """One figure, and what it is."""
    samples: Sequence[Sample] = ()
    ranked_by: str = ""
    """What the samples' scores are, in a word; empty where they have none."""
    about_samples: str = ""
    recordings: Any = None
    """The timelines of videos, if any, which name their own `template`."""
    scores: ScoreTables | None = None
    losses: Curve | None = None
    failures: Sequence[Failure] = ()
    num_failures: int = 0
    """At least as many as `failures` lists."""
    commands: Sequence[Mapping[str, Any]] = ()
    """The summaries of the commands that were run, for the time that they took."""
    links: Sequence[str] = ()
    """Files beside the report, by their paths relative to it."""
    to_label: Sequence[str] = ()
    """Images that are worth an example mask, the best first."""
    review: str = ""
    """The command that opens them."""


def update_report(url: str, state: str, content: Callable[[], Report]) -> None:
    """Writes the report unless it shows this state already: a rerun that changed nothing leaves it as it is."""
    if not _shows(url, state):
        write_report(url, content(), state)


def _shows(url: str, state: str) -> bool:
    if not storage.exists(url):
        return False
    with storage.open_read(url) as file:
        return f'content="{state}"'.encode() in file.read(HEAD_BYTES)


def write_report(url: str, report: Report, state: str = "") -> None:
    """Writes the page; `state` is a digest of what it shows, times left out."""
    storage.write_bytes(url, render(report, state).encode())


def render(report: Report, state: str = "") -> str:
    """The page as HTML. All text is escaped, on one line, and without secrets in URLs.

    The samples with the lowest scores come first.
    """
    samples = sorted(report.samples, key=_rank)
    if report.recordings:
        samples.sort(key=lambda sample: sample.frame_index is not None and sample.score == 0)
    titles = list(dict.fromkeys(title for sample in samples for title in sample.pictures))
    shown = next((title for title in SHOWN_FIRST if title in titles), titles[0] if titles else "")
    style = Markup((FILES / "page.css").read_text(encoding="utf-8"))  # noqa: S704  our own file
    size = {"width": WIDTH, "height": HEIGHT}
    return _template().render(
        report=report, state=state, style=style, samples=samples, titles=titles, shown=shown, **size
    )


def _rank(sample: Sample) -> tuple[float, str, int]:
    """Errors come first, and what has no score for another reason comes last."""
    score = (-1.0 if sample.note else 2.0) if sample.score is None else sample.score
    return score, sample.name, sample.frame_index or 0


@cache
def _template() -> jinja2.Template:
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader([FILES, FILES.parent]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=_shown,
    )
    environment.filters |= {"data_url": _data_url, "link": _link, "per_cent": _per_cent}
    return environment.get_template("page.html")


def _shown(value: object) -> object:
    """What is written of a value: a text on one line and without secrets; what is HTML already stays."""
    if isinstance(value, str) and not isinstance(value, Markup):
        return printable(without_secrets(value))
    return value


def _data_url(picture: bytes) -> Markup:
    return Markup(f"data:image/jpeg;base64,{base64.b64encode(picture).decode()}")  # noqa: S704  no character of HTML


def _link(path: str) -> str:
    return quote(without_secrets(path))


def _per_cent(fraction: float | None) -> str:
    return "" if fraction is None else f"{100 * fraction:.1f}"
