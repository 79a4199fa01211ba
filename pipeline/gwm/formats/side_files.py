"""What a mask dataset holds of a video besides its shards. Only this module says where that lies, and removes it.

students/UNIT.json                  the frames of a segment that a student does
students/NAME.safetensors           a student, which the clips of one view share
overlays/HASH...                    parts of its overlay until they are joined, and a mark if that is small
tracks/HASH...                      the state of tracking; HASH stands for the video's whole name
events/HASH...                      the report's summary of it, pictures and clips
report.html, report/*.html          the pages that name it
validation.json                     an entry with the result of its check
NAME.mp4, cutouts/NAME.mov          its overlay and its cut-out
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import starmap

from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import READERS, ShardEntry, name_digest
from gwm.formats.names import delete_files, overlay_url
from gwm.formats.validation import keep_videos
from gwm.inputs.kinds import Source
from gwm.io import storage

STUDENTS, TRACKS, CLIPS = "students", "tracks", "events"
OVERLAYS = "overlays"
NOTES = f"{STUDENTS}/progress"
"""A killed run of an earlier version may have left these."""
PAGES = "report"
PAGE = re.compile(rf"{PAGES}/(\d+|days|doubts|samples)\.html")
HASHED_FOLDERS = (OVERLAYS, TRACKS, CLIPS)
HASHED = re.compile(r"([0-9a-f]{16})(-[-\w]+(\.\w+)?|\.npz)")
PATHS = re.compile(
    rf"{NOTES}/[-\w]+|{STUDENTS}/[-\w]+\.(json|safetensors)|({'|'.join(HASHED_FOLDERS)})/{HASHED.pattern}"
    rf"|{PAGE.pattern}"
)


def side_url(output: Dataset, folder: str, video: str, ending: str) -> str:
    """A file of the video with this name, in one of the HASHED_FOLDERS."""
    return storage.join(output.url, folder, f"{name_digest(video).hex()}{ending}")


def remove_pages(output_url: str, but: Collection[str] = ()) -> None:
    """Removes the report's further pages; their folder may also hold the files of inputs."""
    for url in storage.list_folder(storage.join(output_url, PAGES)):
        if url not in but and PAGE.fullmatch(storage.relative(url, output_url)):
            storage.delete(url)


@dataclass(frozen=True, slots=True, kw_only=True)
class StudentRecord:
    """Which student does which frames of a segment of a video: the content of its JSON file."""

    source: str
    keys: str
    """Those of the video's shards, in hex: a file that is replaced gets others."""
    usable: Sequence[Sequence[int]] = ()
    """Start and stop of the frames for which the student stands in, counted among those that are segmented."""
    num_taught: int = 0
    agreements: Sequence[float] = ()
    """With its teacher, on the untaught frames that were checked there."""
    student: str = ""
    """The name of a student of the direct way; a distilled one is called like its record, and has none of the rest."""
    setup: str = ""
    view: str = ""
    """Its thumbnail in hex. With `setup`, later clips find their student by it."""
    reason: str = ""
    """Why some of its frames need the full method."""
    is_last: bool = False

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[0-9a-f]*", self.student + self.view):
            raise ValueError("a name that could lead out of the folder")

    @staticmethod
    def read(url: str) -> "StudentRecord":
        """That of a file; GwmError if it is damaged."""
        try:
            return StudentRecord(**json.loads(storage.read_bytes(url)))
        except (ValueError, TypeError, RecursionError) as error:
            raise GwmError(f"{url} is damaged: delete it, and run the command again.") from error


class SideFiles:
    """Those of one output, listed when they are first needed."""

    def __init__(self, output: Dataset) -> None:
        self._output = output

    @cached_property
    def students(self) -> dict[str, StudentRecord | None]:
        """The records by their URLs; None for a damaged one."""

        def read(url: str) -> StudentRecord | None:
            with suppress(GwmError):
                return StudentRecord.read(url)
            return None

        urls = [url for url in self._listed(STUDENTS) if url.endswith(".json")]
        with ThreadPoolExecutor(READERS) as threads:
            return dict(zip(urls, threads.map(read, urls), strict=True))

    @cached_property
    def _by_hash(self) -> dict[bytes, list[str]]:
        urls = defaultdict(list)
        for url in (url for folder in HASHED_FOLDERS for url in self._listed(folder)):
            if found := HASHED.fullmatch(url.rpartition("/")[2]):
                urls[bytes.fromhex(found[1])].append(url)
        return urls

    def _listed(self, folder: str) -> list[str]:
        return storage.list_folder(storage.join(self._output.url, folder))

    def of(self, video: str) -> list[str]:
        """A video's files in the HASHED_FOLDERS."""
        return self._by_hash.get(name_digest(video), [])

    def parts_of(self, video: str) -> list[str]:
        """Those that are parts of its overlay."""
        return [url for url in self.of(video) if url.endswith(".part")]

    def remove_parts(self, videos: Iterable[str]) -> None:
        """Once the overlays of these videos are joined."""
        storage.delete_all(url for name in videos for url in self.parts_of(name))

    def remove(self, entries: Collection[ShardEntry]) -> None:
        """Removes all of the videos with these shards. Do so before these go: after a kill, they tell what is left."""
        names, versions = {e.source for e in entries}, {(e.source, e.keys.hex()) for e in entries}
        for name in names:
            delete_files(name, self._output.url, self._output.naming, is_video=True)
            for url in self._by_hash.pop(name_digest(name), ()):
                storage.delete(url)
        self.remove_students(lambda _, record: (record.source, record.keys) in versions)
        keep_videos(self._output.url, lambda name: name not in names)
        storage.delete(storage.join(self._output.url, "report.html"))
        remove_pages(self._output.url)

    def remove_drawings(self, video: Source) -> None:
        """Removes what shows the numbers of a video's objects, before these change."""
        drawn = (url for url in self.of(video.name) if url.split("/")[-2] != TRACKS)
        for url in (*drawn, overlay_url(video, self._output), storage.join(self._output.url, "report.html")):
            storage.delete(url)

    def sweep(self, entries: Collection[ShardEntry], is_mine: Callable[[str], bool]) -> None:
        """Removes what belongs to none of the output's shards; the students of other jobs may still wait for theirs."""
        names, versions = {e.source for e in entries}, {(e.source, e.keys.hex()) for e in entries}
        for url in self._orphans(names):
            storage.delete(url)
        self.remove_students(
            lambda _, each: (each.source, each.keys) not in versions and is_mine(each.source)
        )
        keep_videos(self._output.url, names.__contains__)

    def problems(self, names: Collection[str]) -> Iterator[tuple[str, str]]:
        """Each file that should go from an output with these videos, and why."""
        yield from ((url, "its video has no masks") for url in self._orphans(names))
        has_weights = cache(_has_weights)
        for url, record in self.students.items():
            if record is None or (record.usable and not has_weights(_weights_url(url, record))):
                yield url, "it or its student is damaged"

    def _orphans(self, names: Collection[str]) -> list[str]:
        return [url for key in self._by_hash.keys() - map(name_digest, names) for url in self._by_hash[key]]

    def remove_students(self, goes: Callable[[str, StudentRecord], bool]) -> None:
        """Removes records by their URL and content, and each student with its last record."""
        records = {url: record for url, record in self.students.items() if record}
        gone = {url: records.pop(url) for url in [*records] if goes(url, records[url])}
        for url in {*starmap(_weights_url, gone.items())} - {*starmap(_weights_url, records.items())}:
            storage.delete(url)
        for url in gone:
            storage.delete(url)
            del self.students[url]


def _weights_url(url: str, record: StudentRecord) -> str:
    folder, _, name = url.removesuffix(".json").rpartition("/")
    return f"{folder}/{record.student or name}.safetensors"


def _has_weights(url: str) -> bool:
    from safetensors import SafetensorError, deserialize

    with suppress(SafetensorError):
        return storage.exists(url) and bool(deserialize(storage.read_bytes(url)))  # type: ignore[no-untyped-call]
    return False
