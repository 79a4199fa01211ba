"""What is in the file: read as any HTML reader would."""

import base64
import re
import shutil
import subprocess
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import cv2
import numpy as np
import pytest

from gwm.media.pictures import encode_jpeg
from gwm.report.curves import j_curve, loss_curve
from gwm.report.page import (
    FailedInput,
    Report,
    Sample,
    ScoreTables,
    SequenceScores,
    render,
    update_report,
)

VOID = {"meta", "img", "input"}
CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")


class Page(HTMLParser):
    """Fails on a tag that is closed out of order; collects text and tags with their attributes."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.path: list[str] = []
        self.text = ""
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.feed(text)
        self.close()
        assert self.path == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))
        if tag not in VOID:
            self.path.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.path.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data

    def found(self, tag: str) -> list[dict[str, str | None]]:
        return [attrs for name, attrs in self.tags if name == tag]


def picture(*colour: int) -> bytes:
    return encode_jpeg(np.full((12, 20, 3), colour, np.uint8))


def filled(text: str) -> Report:
    """A report with this text in every field."""
    pictures = {"image": picture(40), "mask": picture(200), text: None}
    sequence = SequenceScores(
        name=text, num_frames=1, means={text: 0.5}, lowest=text, curve=j_curve(text, {text: np.ones(2)})
    )
    return Report(
        title=text,
        lead=text,
        facts={text: text},
        headline=(text, text),
        samples=[
            Sample(name=text, frame_index=7, score=0.913, pictures=pictures),
            Sample(name="low.jpg", score=0.5, pictures=pictures),
            Sample(name="a-first-frame.jpg", pictures=pictures),
            Sample(name="broken.jpg", note=text, pictures={}),
        ],
        ranked_by=text,
        scores=ScoreTables(figures={text: {text: 0.625}}, sequences=[sequence]),
        losses=loss_curve([(1, 2.0), (2, 1.0)]),
        failures=[FailedInput(source=text, stage=text, reason=text)],
        num_failures=3,
        commands=[
            {
                "command": text,
                "units": {text: 1200, "skipped": 0},
                "seconds": {text: 20.0, "total": 12.34},
                "rates": {text: 2.5},
                "bytes": 2_500_000,
            }
        ],
        links=["overlays/a b&c#1.mp4", f"javascript:{text}"],
    )


def test_the_page_says_everything_and_the_lowest_scores_come_first() -> None:
    page = Page(render(filled("plain")))
    for words in (
        "plain, frame 7",
        "91.3",
        "62.5",
        "3 in all, of which 1 are listed",
        "1,200 plain",
        "12.3 s",
        "20.0 s",
        "2.5 MB",
    ):
        assert words in page.text, words
    shown = [attrs["alt"] for attrs in page.found("img") if (attrs["alt"] or "").endswith(": mask")]
    assert shown == ["low.jpg: mask", "plain, frame 7: mask", "a-first-frame.jpg: mask"]
    assert page.text.index("broken.jpg") < page.text.index("low.jpg")
    empty = Page(render(Report(title="t", lead="")))
    assert empty.found("section") == []


def test_no_field_can_write_html() -> None:
    hostile = """</h1></style></script><script>alert('x')</script><img src=x onerror="y">&amp;<!--"""
    plain, page = Page(render(filled("plain"))), Page(render(filled(hostile)))
    assert [tag for tag, _ in page.tags] == [tag for tag, _ in plain.tags]
    assert not page.found("script")
    assert not [name for _, attrs in page.tags for name in attrs if name.startswith("on")]
    assert hostile in page.text
    assert str(page.found("a")[-1]["href"]).startswith("javascript%3A")


def test_the_file_is_whole_and_its_policy_forbids_scripts_and_loading() -> None:
    text = render(filled("plain"))
    page = Page(text)
    (policy,) = [attrs["content"] for attrs in page.found("meta") if "http-equiv" in attrs]
    assert policy == "default-src 'none'; img-src data:; style-src 'unsafe-inline'"
    assert not re.search(r"https?://|url\(|@import|src=\"(?!data:image/jpeg;base64,)", text)
    assert page.found("a")[0]["href"] == "overlays/a%20b%26c%231.mp4"
    (image,) = [attrs["src"] for attrs in page.found("img") if attrs["alt"] == "low.jpg: mask"]
    encoded = base64.b64decode(str(image).removeprefix("data:image/jpeg;base64,"))
    assert abs(cv2.imdecode(np.frombuffer(encoded, np.uint8), cv2.IMREAD_COLOR).mean() - 200) < 3


def test_a_report_is_written_again_only_for_another_state(tmp_path: Path) -> None:
    url = tmp_path / "deep" / "report.html"
    for state, title in (("abc", "one"), ("abc", "two"), ("abd", "three")):
        update_report(str(url), state, lambda title=title: Report(title=title, lead=""))
        assert f"<title>{'one' if title == 'two' else title}</title>" in url.read_text()


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium here")
def test_a_browser_shows_the_masks_first(tmp_path: Path) -> None:
    """Of each sample only the mask's picture, which is green here."""
    pictures = {"image": picture(255, 0, 0), "mask": picture(0, 255, 0)}
    samples = [Sample(name=f"{number}", pictures=pictures) for number in range(4)]
    (tmp_path / "report.html").write_text(render(Report(title="t", lead="", samples=samples)))
    profile, page = f"--user-data-dir={tmp_path / 'profile'}", (tmp_path / "report.html").as_uri()
    switches = ("--headless", "--no-sandbox", "--disable-gpu", "--window-size=1280,900", profile)
    screenshot = tmp_path / "page.png"
    subprocess.run([str(CHROMIUM), *switches, f"--screenshot={screenshot}", page], check=True, timeout=120)
    blue, green, red = np.moveaxis(cv2.imread(str(screenshot)).astype(int), -1, 0)
    assert np.mean((green > 200) & (red + blue < 100)) > 0.1
    assert np.mean((red > 200) & (green + blue < 100)) < 0.001


def test_spaces_and_joiners_of_other_scripts_stay_in_names_and_commands() -> None:
    name = "Shot 1\u202fAM\u3000写真\xa0می\u200cروم"
    text = Page(render(replace(filled(f"{name}\u202e"), to_label=[name], review=f"gwm review '{name}'"))).text
    assert f"gwm review '{name}'" in text
    assert f"{name}\\u202e" in text
