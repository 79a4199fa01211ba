"""The content of report.html as dataclasses, and its rendering into one HTML file.

The page has no scripts and loads nothing: images are embedded, and a content security policy forbids everything else.
Only the subpages for large sets of recordings load their images from the output.
"""

import base64
import posixpath
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import jinja2
from markupsafe import Markup

from gwm.common.console import printable, without_secrets
from gwm.formats import ownership
from gwm.formats.objects import ObjectList
from gwm.formats.ownership.files import is_folder_or_broken_link
from gwm.formats.ownership.layout import REPORT
from gwm.io import storage
from gwm.media.legend import Colour
from gwm.report.curves import HEIGHT, WIDTH, Curve

if TYPE_CHECKING:  # it loads the codecs, which the command line does not need
    from gwm.media.frames import FrameList

NAME = REPORT
HEAD_BYTES = 4096
"""The digest of a page's content appears within this many bytes of the start of the file."""
SHOWN_FIRST = ("mask", "after")
"""The titles of the images that the page shows by default, in order of preference."""
FILES = Path(__file__).parent


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """An image or frame in the report, with its masks and, once drawn, its rendered images."""

    name: str
    frame_index: int | None = None
    score: float | None = None
    """The value by which samples are ranked, 0 to 1. Unscored samples come first if they have a note, else last."""
    note: str = ""
    image: "FrameList | None" = None
    """The location of the input image; None if there is nothing left to draw."""
    size: tuple[int, int] = (0, 0)
    """Height and width of the masks."""
    masks: Mapping[str, bytes | None] = field(default_factory=dict)
    """RLE masks to overlay on the image, by the title of the overlay; None for a missing mask."""
    regions: Sequence[bytes] = ()
    objects: ObjectList = field(default_factory=ObjectList)
    true_boxes: Sequence[Sequence[float]] | None = None
    """The ground truth's boxes, as x1, y1, x2, y2; None if the ground truth has none."""
    object_colours: Sequence[Colour] = ()
    true_colours: Sequence[Colour] = ()
    """This and `object_colours` are the colours of the objects' classes; empty for a model without classes."""
    truth_url: str | None = None
    """The URL of the ground-truth mask file."""
    pictures: Mapping[str, bytes | None] = field(default_factory=dict)
    """JPEGs by title, in the slider's order. All samples have the same titles, with None for a missing image."""

    @property
    def title(self) -> str:
        """The sample's caption: its name and, for a video, its frame index."""
        return self.name if self.frame_index is None else f"{self.name}, frame {self.frame_index}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SequenceScores:
    """The J scores of one video sequence."""

    name: str
    num_frames: int
    means: Mapping[str, float]
    """The mean J by evaluation protocol, 0 to 1."""
    lowest: str
    """A description of the frame with the lowest J."""
    curve: Curve


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreTables:
    """The overall and per-sequence scores of an evaluation."""

    figures: Mapping[str, Mapping[str, float]]
    """Statistics by protocol, 0 to 1; the first protocol is the one that was asked for."""
    sequences: Sequence[SequenceScores]


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedInput:
    """An input without a result, and why."""

    source: str
    stage: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """A report section with text and, optionally, a table, charts and rows of images."""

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
    rests_on: Mapping[str, str] = field(default_factory=dict)
    """The terms of the pretrained weights behind the model or the masks, by their names."""
    headline: tuple[str, str] | None = None
    """The report's headline figure and its caption."""
    samples: Sequence[Sample] = ()
    ranked_by: str = ""
    """The one-word name of the samples' score; empty if they have none."""
    about_samples: str = ""
    legend: Mapping[str, Colour] = field(default_factory=dict)
    """The colour that each class has in the samples."""
    recordings: Any = None
    """The section with video timelines, if any. Its `template` attribute names the template that renders it."""
    scores: ScoreTables | None = None
    losses: Curve | None = None
    failures: Sequence[FailedInput] = ()
    num_failures: int = 0
    """The total number of failures, which may be more than `failures` lists."""
    commands: Sequence[Mapping[str, Any]] = ()
    """The summaries of the commands that were run, from which the report shows timings."""
    links: Sequence[str] = ()
    """Files beside the report, by their paths relative to it."""
    to_label: Sequence[str] = ()
    """The names of the images that are most worth labelling, best first."""
    review: str = ""
    """The `gwm review` command that opens the images to label."""
    export: str = ""
    """If they have separate objects, the `gwm export` command that prepares them for a labelling tool."""
    can_fit_examples: bool = True
    """Whether the model can be fitted to examples. If not, only `gwm distill` can correct it."""


def update_report(url: str, state: str, content: Callable[[], Report], *, output: str = "") -> None:
    """Writes the report unless the existing file has the same `state` digest, as after a rerun without changes."""
    if not _shows(url, state):
        write_report(url, content(), state, output=output)


def _shows(url: str, state: str) -> bool:
    if not storage.exists(url) or is_folder_or_broken_link(url):
        return False
    with storage.open_read(url) as file:
        return f'content="{state}"'.encode() in file.read(HEAD_BYTES)


def write_report(url: str, report: Report, state: str = "", *, output: str = "") -> None:
    """Writes the report as HTML, unless its user has edited the former one.

    `state` is a digest of its content, excluding timings. `output` is needed only for a page in a subfolder.
    """
    output = output or posixpath.dirname(storage.absolute(url))
    ownership.write_by_product(output, storage.relative(url, output), render(report, state).encode())


def render(report: Report, state: str = "") -> str:
    """Returns the report as HTML, lowest scores first. Text is escaped, on one line and without URL secrets."""
    samples = sorted(report.samples, key=_rank)
    if report.recordings:
        samples.sort(key=lambda sample: sample.frame_index is not None and sample.score == 0)
    titles = list(dict.fromkeys(title for sample in samples for title in sample.pictures))
    has_objects = any(sample.objects.has_confidences or sample.true_boxes is not None for sample in samples)
    preferred = ("objects", *SHOWN_FIRST) if has_objects else SHOWN_FIRST
    shown = next((title for title in preferred if title in titles), titles[0] if titles else "")
    style = Markup((FILES / "page.css").read_text(encoding="utf-8"))  # noqa: S704  our own file
    size = {"width": WIDTH, "height": HEIGHT}
    return _template().render(
        report=report, state=state, style=style, samples=samples, titles=titles, shown=shown, **size
    )


def _rank(sample: Sample) -> tuple[float, str, int]:
    """Returns an example image's sort key: errors first, then by ascending score, and other unscored ones last."""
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
    """Puts a template's string value on one line and removes secrets from it. HTML markup is left unchanged."""
    if isinstance(value, str) and not isinstance(value, Markup):
        return printable(without_secrets(value))
    return value


def _data_url(picture: bytes) -> Markup:
    return Markup(f"data:image/jpeg;base64,{base64.b64encode(picture).decode()}")  # noqa: S704  no character of HTML


def _link(path: str) -> str:
    return quote(without_secrets(path))


def _per_cent(fraction: float | None) -> str:
    return "" if fraction is None else f"{100 * fraction:.1f}"
