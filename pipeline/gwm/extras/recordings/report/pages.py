"""Lays out the timelines of any number of videos: on the report's first page if they fit, and else on pages in report/.

A timeline's `moments` are its events, and `Recordings` is what one page shows of the videos.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple

from gwm.common.console import counted, duration, version
from gwm.common.fingerprint import digest
from gwm.extras.recordings.report.content import Days, Hour, Recordings, Timeline
from gwm.formats.side_files import PAGES, remove_pages
from gwm.io import storage
from gwm.report.page import NAME, Report, update_report

MAX_FIRST_PAGE_ITEMS = 48
"""The first page shows the timelines if their videos and events together are at most this many."""
MAX_PAGE_ITEMS = 200
"""Otherwise, each further page shows at most this many videos and events."""
MAX_FIRST_PAGE_DOUBTS = 12
"""The first page lists at most this many doubtful videos. With more, another page has them all."""
MAX_FIRST_PAGE_DAYS = 124
"""The first page's tables have at most this many days, of all cameras together. With more, another page has all."""
MAX_FIRST_PAGE_REGIONS = 12
"""The first page shows the regions of interest of at most this many cameras."""
MAX_CAMERA_TABLES = 16
"""Up to this many cameras each get a table of days. More share one."""
MAX_HOURS = 24 * 366
"""One video fills at most this many cells of a table, because its time stamps may jump by years."""
HOUR = timedelta(hours=1)
FIRST_PAGE = ""
"""Stands for the path of report.html."""


class _Layout(NamedTuple):
    first_page: Report
    overview: Recordings
    """What the first page shows of the videos."""
    subpages: Mapping[str, Report]
    """The further pages, by their paths."""


def with_recordings(report: Report, timelines: Sequence[Timeline], output: str) -> Report:
    """Returns the first page with the videos' events at its top. It also writes any further pages that have changed."""
    first_page, overview, subpages = _laid_out(report, timelines)
    _write_subpages(subpages, output)
    return replace(first_page, recordings=replace(overview, embedded=_pictures_of(overview, output)))


def _laid_out(report: Report, timelines: Sequence[Timeline]) -> _Layout:
    """Divides a report and its timelines among pages."""
    fits_first_page = sum(1 + len(timeline.moments) for timeline in timelines) <= MAX_FIRST_PAGE_ITEMS
    paginated = list(_paginate(timelines))
    if fits_first_page:
        timelines_by_page = {FIRST_PAGE: paginated[0]}
    else:
        timelines_by_page = {f"{PAGES}/{number}.html": page for number, page in enumerate(paginated, 1)}
    days = _day_tables(timelines_by_page)
    doubtful = [timeline for timeline in timelines if timeline.reason]
    overview = Recordings(
        doubts=doubtful[:MAX_FIRST_PAGE_DOUBTS],
        days=_latest_days(days),
        timelines=timelines_by_page.get(FIRST_PAGE, ()),
    )

    pages: dict[str, Report] = {}
    if len(doubtful) > MAX_FIRST_PAGE_DOUBTS:
        overview = replace(overview, all_doubts=f"{PAGES}/doubts.html")
        pages[overview.all_doubts] = _subpage("All doubtful videos", Recordings(doubts=doubtful))
    if overview.days != days:
        overview = replace(overview, all_days=f"{PAGES}/days.html")
        pages[overview.all_days] = _subpage("All days", Recordings(days=days))
    if not fits_first_page:
        pages |= _timeline_pages(timelines_by_page)
        pages[f"{PAGES}/samples.html"] = replace(
            _subpage("Samples", Recordings()),
            samples=report.samples,
            ranked_by=report.ranked_by,
            about_samples=report.lead,
        )
        report = replace(report, samples=(), links=())
        with_region = {
            timeline.camera: timeline for timeline in timelines if timeline.has_region and timeline.scene
        }
        titles = {path: page.title for path, page in pages.items()}
        overview = replace(
            overview, pages=titles, regions=list(with_region.values())[:MAX_FIRST_PAGE_REGIONS]
        )
    first_page = replace(
        report,
        title=f"{counted(_num_events(timelines), 'event')} in {counted(len(timelines), 'video')}",
        lead=_summary_sentences(timelines),
        about_samples=report.lead,
    )
    return _Layout(first_page, overview, pages)


def _pictures_of(overview: Recordings, output: str) -> dict[str, bytes]:
    """Reads the pictures that the first page embeds, by their paths."""
    paths = [timeline.scene for timeline in (*overview.timelines, *overview.regions)]
    paths += [moment.picture for timeline in overview.timelines for moment in timeline.moments]
    return {path: storage.read_bytes(storage.join(output, path)) for path in paths if path}


def _timeline_pages(timelines_by_page: Mapping[str, Sequence[Timeline]]) -> dict[str, Report]:
    """Builds the pages of timelines by their paths, each with links to the one before and the one after it."""
    paths = list(timelines_by_page)
    pages = {}
    for index, (path, timelines) in enumerate(timelines_by_page.items()):
        links = {}
        if index > 0:
            links[paths[index - 1]] = "Earlier"
        if index + 1 < len(paths):
            links[paths[index + 1]] = "Later"
        pages[path] = _subpage(_page_title(timelines), Recordings(timelines=timelines, pages=links))
    return pages


def _subpage(title: str, content: Recordings) -> Report:
    """Builds a page for the folder report/, with a link back to the first page."""
    links = {NAME: "Overview", **content.pages}
    return Report(title=title, lead="", recordings=replace(content, up="../", pages=links))


def _write_subpages(pages: Mapping[str, Report], output: str) -> None:
    """Writes the pages whose content has changed, and removes the pages of earlier runs that are not among them."""
    urls = {storage.join(output, path): page for path, page in pages.items()}
    for url, page in urls.items():
        update_report(
            url, digest({"content": repr(page), "version": version()}), partial(replace, page), output=output
        )
    remove_pages(output, but=urls)


def _paginate(timelines: Sequence[Timeline]) -> Iterator[list[Timeline]]:
    """Yields the timelines page by page. A video with more events than one page holds continues on the next."""
    max_events = MAX_PAGE_ITEMS - 1  # the video itself is an item too
    page: list[Timeline] = []
    room = MAX_PAGE_ITEMS
    for timeline in timelines:
        num_events = len(timeline.moments)
        for first in range(0, max(1, num_events), max_events):
            part = replace(
                timeline, moments=timeline.moments[first : first + max_events], num_events=num_events
            )
            num_items = 1 + len(part.moments)
            if num_items > room:
                yield page
                page = []
                room = MAX_PAGE_ITEMS
            page.append(part)
            room -= num_items
    yield page


def _day_tables(timelines_by_page: Mapping[str, Sequence[Timeline]]) -> Days:
    """Builds the tables of days by hours. Each recorded hour links to its first event, or else to its first video."""
    days = defaultdict[str, defaultdict[str, dict[int, Hour]]](lambda: defaultdict(dict))
    cameras = {timeline.camera for page in timelines_by_page.values() for timeline in page if timeline.began}
    for path, timelines in timelines_by_page.items():
        for video_number, timeline in enumerate(timelines, 1):
            camera = timeline.camera if len(cameras) <= MAX_CAMERA_TABLES else ""
            for day, hour in _hours_between(timeline.began, timeline.ended):
                cell = days[camera][day].setdefault(hour, Hour(page=path, anchor=f"v{video_number}"))
                cell.is_in_doubt |= bool(timeline.reason)
            for event_number, moment in enumerate(timeline.moments, 1):
                for day, hour in _hours_between(moment.began, moment.ended):
                    cell = days[camera][day].setdefault(hour, Hour(page=path, anchor=""))
                    if not cell.events:
                        cell.page = path
                        cell.anchor = f"v{video_number}-{event_number}"
                    cell.events.add(moment.number)
    return {camera: dict(sorted(table.items())) for camera, table in days.items()}


def _hours_between(began: datetime | None, ended: datetime | None) -> Iterator[tuple[str, int]]:
    """Yields the day's label and the hour for each hour that a span of time touches, and nothing if it is unknown."""
    if not (began and ended):
        return
    first_hour = began.replace(minute=0, second=0, microsecond=0)
    num_hours = -((first_hour - ended) // HOUR)  # rounded up
    for index in range(min(MAX_HOURS, max(1, num_hours))):
        time = first_hour + index * HOUR
        yield time.strftime("%Y-%m-%d %a"), time.hour


def _latest_days(days: Days) -> Days:
    """Keeps each camera's latest days, with an equal share of MAX_FIRST_PAGE_DAYS for each."""
    if not days:
        return {}
    days_per_camera = MAX_FIRST_PAGE_DAYS // len(days)
    return {camera: dict(list(table.items())[-days_per_camera:]) for camera, table in days.items()}


def _page_title(timelines: Sequence[Timeline]) -> str:
    """Names a page by its first video's camera and time, or else by that video's name, and counts its events."""
    first = timelines[0]
    start = f"{first.camera} {first.began:%Y-%m-%d %H:%M}".strip() if first.began else first.video
    return f"From {start}: {counted(_num_events(timelines), 'event')}"


def _summary_sentences(timelines: Sequence[Timeline]) -> str:
    """Says how many videos have each status, and how long all of them last, if that is known."""
    counts = Counter(timeline.status for timeline in timelines)
    labels = {"events": "with events"}
    videos = ", ".join(
        f"{counts[status]:,} {labels.get(status, status)}"
        for status in ("events", "empty", "doubtful", "failed", "unfinished")
        if counts[status]
    )
    lengths_s = [timeline.length_s for timeline in timelines]
    if None in lengths_s:
        return (
            f"Videos: {videos}. Without a stated frame rate or decode.frame_rate, events are given in frames."
        )
    return f"Videos: {videos}. Together they last {duration(sum(filter(None, lengths_s)))}."


def _num_events(timelines: Sequence[Timeline]) -> int:
    """Counts the events of these timelines. One that continues through several files counts once."""
    return len({moment.number for timeline in timelines for moment in timeline.moments})
