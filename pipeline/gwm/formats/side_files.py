"""Locates and removes the files that a mask dataset holds for each video besides its shards.

students/UNIT.json                  which frames of a video segment a per-camera network handles
students/NAME.safetensors           a per-camera network, shared by the clips of one camera view
overlays/HASH...                    parts of the overlay video until they are joined, and a marker if it is small
tracks/HASH...                      the tracking state; HASH is the hash of the video's full name
events/HASH...                      the report's summary, images and clips of the video
report.html, report/*.html          the report pages that mention the video
validation.json                     an entry with the result of the video's check
NAME.mp4, cutouts/NAME.mov          the overlay video and the cut-out video
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import starmap

from gwm.common.errors import GwmError, parsing
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import READERS, ShardEntry, name_digest
from gwm.formats.names import delete_video, delete_video_files, overlay_url
from gwm.formats.validation import keep_videos
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.io.listing import in_order

STUDENTS, TRACKS, CLIPS = "students", "tracks", "events"
OVERLAYS = "overlays"
PAGES = "report"
PAGE = re.compile(rf"{PAGES}/(\d+|days|doubts|samples)\.html")
HASHED_FOLDERS = (OVERLAYS, TRACKS, CLIPS)
HASHED = re.compile(r"([0-9a-f]{16})(-[-\w]+(\.\w+)?|\.npz)")
PATHS = re.compile(
    rf"{STUDENTS}/[-\w]+\.(json|safetensors)|({'|'.join(HASHED_FOLDERS)})/{HASHED.pattern}|{PAGE.pattern}"
)
SIDE_FILES = ownership.Layout(
    files=(ownership.RECORD,),
    folders={
        STUDENTS: rf"({ownership.UUID}|{ownership.HASH})\.(json|safetensors)",
        **dict.fromkeys(HASHED_FOLDERS, HASHED.pattern),
    },
    other_folders=(PAGES,),
)


def list_side_files(output: Dataset, folder: str) -> list[str]:
    """Lists one of the folders of side files, without anything that a user has put there."""
    urls = storage.list_folder(storage.join(output.url, folder))
    return [url for url in urls if SIDE_FILES.has_computed_name(f"{folder}/{url.rpartition('/')[2]}")]


def side_url(output: Dataset, folder: str, video: str, ending: str) -> str:
    """Returns the URL of a video's file in one of the HASHED_FOLDERS, where files are named by the video's hash."""
    return storage.join(output.url, folder, f"{name_digest(video).hex()}{ending}")


def remove_pages(output_url: str, but: Collection[str] = ()) -> None:
    """Deletes the report's subpages, except `but`. Other files in their folder may belong to inputs, and stay."""
    for url in storage.list_folder(storage.join(output_url, PAGES)):
        path = storage.relative(url, output_url)
        if url not in but and PAGE.fullmatch(path):
            ownership.delete_file(output_url, path)


@dataclass(frozen=True, slots=True, kw_only=True)
class StudentRecord:
    """A JSON file that says which small per-camera neural network segments which frames of a part of a video."""

    source: str
    keys: str
    """The input keys of the video's shards, in hex. They change if the video file is replaced."""
    usable: Sequence[Sequence[int]] = ()
    """The (start, stop) ranges that the per-camera network handles, counted among the segmented frames."""
    num_taught: int = 0
    agreements: Sequence[float] = ()
    """The per-camera network's agreement with its teacher on the held-out frames that were checked."""
    student: str = ""
    """The name of a network from per-camera training. Distilled ones take the record's name, and omit later fields."""
    setup: str = ""
    view: str = ""
    """A thumbnail of the camera view, in hex. Later clips find their per-camera network by this and `setup`."""
    reason: str = ""
    """Why some frames of the segment need the full model instead of the per-camera network."""
    is_last: bool = False

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[0-9a-f]*", self.student + self.view):
            raise ValueError("a name that could lead out of the folder")

    @staticmethod
    def read(url: str) -> "StudentRecord":
        """Reads which per-camera neural network segments which frames from JSON. Raises GwmError if it is damaged."""
        with parsing(url, "delete it, and run the command again"):
            return StudentRecord(**storage.read_json(url))


class SideFiles:
    """The per-video files of one mask dataset besides its shards, listed on first use."""

    def __init__(self, output: Dataset) -> None:
        self._output = output

    @cached_property
    def students(self) -> dict[str, StudentRecord | None]:
        """The parsed JSON files that assign frames to per-camera neural networks, by URL; None for a damaged one."""

        def read(url: str) -> StudentRecord | None:
            with suppress(GwmError):
                return StudentRecord.read(url)
            return None

        urls = [url for url in self._listed(STUDENTS) if url.endswith(".json")]
        return dict(zip(urls, in_order(read, urls, READERS), strict=True))

    @cached_property
    def _by_hash(self) -> dict[bytes, list[str]]:
        urls = defaultdict(list)
        for url in (url for folder in HASHED_FOLDERS for url in self._listed(folder)):
            if found := HASHED.fullmatch(url.rpartition("/")[2]):
                urls[bytes.fromhex(found[1])].append(url)
        return urls

    def _listed(self, folder: str) -> list[str]:
        return list_side_files(self._output, folder)

    def of(self, video: str) -> list[str]:
        """Returns the URLs of a video's overlay parts, tracking state and event files."""
        return self._by_hash.get(name_digest(video), [])

    def parts_of(self, video: str) -> list[str]:
        """Returns the URLs of the parts of a video's overlay that are not yet joined."""
        return [url for url in self.of(video) if url.endswith(".part")]

    def remove_parts(self, videos: Iterable[str]) -> None:
        """Deletes the overlay parts of these videos, once they have been joined."""
        ownership.delete_all((url for name in videos for url in self.parts_of(name)), ownership.proven)

    def remove(self, entries: Collection[ShardEntry]) -> None:
        """Deletes the overlays, tracks and other side files of these shards' videos. Call it before deleting shards."""
        names, versions = {e.source for e in entries}, {(e.source, e.keys.hex()) for e in entries}
        for name in names:
            delete_video_files(name, self._output)
            ownership.delete_all(self._by_hash.pop(name_digest(name), ()), ownership.proven)
        self.remove_students(lambda _, record: (record.source, record.keys) in versions)
        keep_videos(self._output.url, lambda name: name not in names)
        ownership.delete_file(self._output.url, "report.html")
        remove_pages(self._output.url)

    def remove_drawings(self, video: Source) -> None:
        """Deletes the overlay, event files and report that show a video's track IDs, before the IDs change."""
        drawn = (url for url in self.of(video.name) if url.split("/")[-2] != TRACKS)
        ownership.delete_all(drawn, ownership.proven)
        delete_video(self._output.url, overlay_url(video, self._output))
        ownership.delete_file(self._output.url, "report.html")

    def sweep(self, entries: Collection[ShardEntry], is_mine: Callable[[str], bool]) -> None:
        """Deletes side files of videos without shards. Other jobs' per-camera networks stay, as shards may follow."""
        names, versions = {e.source for e in entries}, {(e.source, e.keys.hex()) for e in entries}
        ownership.delete_all(self._orphans(names), ownership.proven)
        self.remove_students(
            lambda _, each: (each.source, each.keys) not in versions and is_mine(each.source)
        )
        keep_videos(self._output.url, names.__contains__)

    def problems(self, names: Collection[str]) -> Iterator[tuple[str, str]]:
        """Yields the URL of each orphaned or damaged side file, and the reason. `names` are the output's videos."""
        yield from ((url, "its video has no masks") for url in self._orphans(names))
        has_weights = cache(_has_weights)
        for url, record in self.students.items():
            if record is None or (record.usable and not has_weights(_weights_url(url, record))):
                yield url, "it or its student is damaged"

    def _orphans(self, names: Collection[str]) -> list[str]:
        return [url for key in self._by_hash.keys() - map(name_digest, names) for url in self._by_hash[key]]

    def remove_students(self, goes: Callable[[str, StudentRecord], bool]) -> None:
        """Deletes the frame assignments (JSON) that `goes` selects, and per-camera neural networks left unused."""
        records = {url: record for url, record in self.students.items() if record}
        gone = {url: records.pop(url) for url in [*records] if goes(url, records[url])}
        ownership.delete_all(
            {*starmap(_weights_url, gone.items())} - {*starmap(_weights_url, records.items())},
            ownership.proven,
        )
        for url in gone:
            ownership.delete(url, ownership.proven)
            del self.students[url]


def _weights_url(url: str, record: StudentRecord) -> str:
    folder, _, name = url.removesuffix(".json").rpartition("/")
    return f"{folder}/{record.student or name}.safetensors"


def _has_weights(url: str) -> bool:
    from safetensors import SafetensorError, deserialize

    with suppress(SafetensorError):
        return storage.exists(url) and bool(deserialize(storage.read_bytes(url)))  # type: ignore[no-untyped-call]
    return False
