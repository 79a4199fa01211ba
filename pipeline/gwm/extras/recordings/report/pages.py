"""Lays out the timelines of any number of videos: on the first page if they fit, and else on pages in report/."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

from gwm.common.console import counted, duration, version
from gwm.common.fingerprint import digest
from gwm.extras.recordings.report.content import Days, Hour, Recordings, Timeline
from gwm.formats.side_files import PAGES, remove_pages
from gwm.io import storage
from gwm.report.page import NAME, Report, update_report

ON_THE_FIRST_PAGE, ON_A_PAGE = 48, 200
"""Videos and events together."""
MOST_DOUBTS, MOST_DAYS, MOST_REGIONS = 12, 124, 12
"""On the first page; another has all."""
MOST_CAMERAS = 16
"""More share one table of days."""
MOST_HOURS = 24 * 366
"""Of one video; its time stamps may jump by years."""
HOUR = timedelta(hours=1)


def with_recordings(report: Report, timelines: Sequence[Timeline], output: str) -> Report:
    """The first page, beginning with what was found. Writes the other pages that have changed."""
    fits = sum(1 + len(each.moments) for each in timelines) <= ON_THE_FIRST_PAGE
    paged = {f"{PAGES}/{number}.html": own for number, own in enumerate(_paginated(timelines), 1)}
    paged = {"": next(iter(paged.values()))} if fits else paged
    days, doubts, pages = _days(paged), [each for each in timelines if each.reason], dict[str, Report]()
    first = Recordings(doubts=doubts[:MOST_DOUBTS], days=_latest(days), timelines=paged.get("", ()))
    if doubts[MOST_DOUBTS:]:
        first = replace(first, all_doubts=f"{PAGES}/doubts.html")
        pages[first.all_doubts] = _page("All doubtful videos", Recordings(doubts=doubts))
    if first.days != days:
        first = replace(first, all_days=f"{PAGES}/days.html")
        pages[first.all_days] = _page("All days", Recordings(days=days))
    if not fits:
        paths = [*paged]
        for before, path, after in zip(["", *paths], paths, [*paths[1:], ""], strict=False):
            near = {each: text for each, text in ((before, "Earlier"), (after, "Later")) if each}
            pages[path] = _page(_title(paged[path]), Recordings(timelines=paged[path], pages=near))
        samples = replace(_page("Samples", Recordings()), samples=report.samples, ranked_by=report.ranked_by)
        pages[f"{PAGES}/samples.html"] = replace(samples, about_samples=report.lead)
        regions = {each.camera: each for each in timelines if each.has_region and each.scene}
        titles = {path: page.title for path, page in pages.items()}
        first = replace(first, pages=titles, regions=[*regions.values()][:MOST_REGIONS])
        report = replace(report, samples=(), links=())
    _write(pages, output)
    shown = [each.scene for each in (*first.timelines, *first.regions)]
    shown += [each.picture for line in first.timelines for each in line.moments]
    embedded = {path: storage.read_bytes(storage.join(output, path)) for path in shown if path}
    return replace(
        report,
        title=f"{counted(_num_events(timelines), 'event')} in {counted(len(timelines), 'video')}",
        lead=_found(timelines),
        about_samples=report.lead,
        recordings=replace(first, embedded=embedded),
    )


def _page(title: str, content: Recordings) -> Report:
    return Report(
        title=title, lead="", recordings=replace(content, up="../", pages={NAME: "Overview", **content.pages})
    )


def _write(pages: Mapping[str, Report], output: str) -> None:
    urls = {storage.join(output, path): page for path, page in pages.items()}
    for url, page in urls.items():
        update_report(url, digest({"content": repr(page), "version": version()}), partial(replace, page))
    remove_pages(output, but=urls)


def _paginated(timelines: Sequence[Timeline]) -> Iterator[list[Timeline]]:
    """A video with more events than a page holds goes on in the next."""
    page, room = list[Timeline](), ON_A_PAGE
    for line in timelines:
        for at in range(0, len(line.moments) or 1, ON_A_PAGE - 1):
            part = replace(line, moments=line.moments[at : at + ON_A_PAGE - 1], num_events=len(line.moments))
            if room <= len(part.moments):
                yield page
                page, room = [], ON_A_PAGE
            page.append(part)
            room -= 1 + len(part.moments)
    yield page


def _days(paged: Mapping[str, Sequence[Timeline]]) -> Days:
    """Each hour in which something was recorded leads to its first event, or else to its first video."""
    days = defaultdict[str, defaultdict[str, dict[int, Hour]]](lambda: defaultdict(dict))
    is_apart = len({line.camera for own in paged.values() for line in own if line.began}) <= MOST_CAMERAS
    for path, own in paged.items():
        for place, line in enumerate(own, 1):
            camera = line.camera * is_apart
            for day, hour in _hours(line.began, line.ended):
                cell = days[camera][day].setdefault(hour, Hour(page=path, anchor=f"v{place}"))
                cell.is_in_doubt |= bool(line.reason)
            for number, moment in enumerate(line.moments, 1):
                for day, hour in _hours(moment.began, moment.ended):
                    cell = days[camera][day].setdefault(hour, Hour(page=path, anchor=""))
                    if not cell.events:
                        cell.page, cell.anchor = path, f"v{place}-{number}"
                    cell.events.add(moment.number)
    return {camera: dict(sorted(own.items())) for camera, own in days.items()}


def _hours(began: datetime | None, ended: datetime | None) -> Iterator[tuple[str, int]]:
    if began and ended:
        first = began.replace(minute=0, second=0, microsecond=0)
        for number in range(min(MOST_HOURS, max(1, -((first - ended) // HOUR)))):
            yield (at := first + number * HOUR).strftime("%Y-%m-%d %a"), at.hour


def _latest(days: Days) -> Days:
    return {camera: dict([*own.items()][-(MOST_DAYS // len(days)) :]) for camera, own in days.items()}


def _title(page: Sequence[Timeline]) -> str:
    line = page[0]
    start = f"{line.camera} {line.began:%Y-%m-%d %H:%M}".strip() if line.began else line.video
    return f"From {start}: {counted(_num_events(page), 'event')}"


def _found(timelines: Sequence[Timeline]) -> str:
    counts = Counter(each.status for each in timelines)
    words = {"events": "with events"} | {each: each for each in ("empty", "doubtful", "failed", "unfinished")}
    videos = ", ".join(f"{counts[status]:,} {word}" for status, word in words.items() if counts[status])
    return f"Videos: {videos}. Together they last {duration(sum(each.length_s for each in timelines))}."


def _num_events(timelines: Sequence[Timeline]) -> int:
    return len({each.number for line in timelines for each in line.moments})
