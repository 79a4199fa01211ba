"""Pairs a label with its image: that whose path, without suffixes, ends most like the label's.

If no image has the label's name, the renamings of Label Studio, of Roboflow and of flat exports are undone. A frame
of a video is called like its file, or by its number, in a folder that is called like the video. A label whose
folders contradict those of the only image with its name is refused.

That label is accepted if it brings a copy of that very image. Such copies are also compared with the paired images,
and a warning says if any look different.
"""

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import cache
from urllib.parse import unquote

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits
from gwm.formats.names import safe_key
from gwm.inputs.kinds import VIDEO_SUFFIXES, Source, member_at, suffix_of
from gwm.inputs.legacy_names import with_bytes
from gwm.inputs.sources import frame_urls
from gwm.io import storage
from gwm.labels.label_files.coco import UPLOADED
from gwm.labels.label_files.entries import label_name
from gwm.labels.truth.frame_numbers import check_frame_number
from gwm.labels.truth.pictures import SAME_PICTURE, SAME_VIEW, Picture, bare_name, likeness
from gwm.labels.truth.splits import are_disjoint, split_named
from gwm_model.images import anchor_positions

ROBOFLOW = re.compile(r"(?:_([A-Za-z][A-Za-z0-9]{1,3}))?\.rf\.[0-9A-Za-z]+(?:\.\w+)?$")
"""What Roboflow makes of a file's suffix: `a.png` becomes `a_png.rf.HASH.jpg`."""
MOST_COMPARED = 32
"""At most this many images are read to decide a tie, or to check a whole set of pairs."""
FRAMES_CHECKED = 3
"""So many labelled frames of a video are compared with the frames that their numbers mean."""
CONTAINER = re.compile(
    r"\.{0,2}|(jpeg)?images?|imgs?|img1|frames|labels?|annotations?|masks?|data|default|obj(_\w+_data)?",
    re.IGNORECASE,
)
"""Matches the folders of dataset layouts, whose names say what kind of file they hold, and not where it is from."""

Label = tuple[str, str]
"""The path of a labelled image, and its URL if the labels bring the image, or else an empty string."""


class NamesakeError(GwmError):
    """A label fits only a picture that is another image of its name."""

    picture: Picture


def name_filter(paths: Iterable[str]) -> Callable[[Source], bool]:
    """Returns a quick test of whether an input's name occurs in these labels, to sift millions of inputs."""
    names = {_plain(part) for path in paths for each in _spellings(path) for part in _parts(each)[-2:]}

    def occurs(source: Source) -> bool:
        parts = _parts(source.name)
        key = parts if source.kind == "image" else _parts(safe_key(source.name, is_folder=True))
        return any(_plain(name) in names for name in {parts[-1], key[-1], "/".join(parts)})

    return occurs


class _Endings:
    """Finds the pictures whose paths share the most last parts with a given one."""

    def __init__(self) -> None:
        self._levels: list[dict[tuple[str, ...], dict[Picture, None]]] = []
        self.paths: list[tuple[tuple[str, ...], Picture]] = []

    def longest(self, parts: tuple[str, ...]) -> tuple[int, list[Picture]]:
        """Returns the number of shared parts, counted until one picture is left, and the pictures."""
        best = 0, list[Picture]()
        for depth in range(1, len(parts) + 1):
            if len(self._levels) < depth:
                self._levels.append(defaultdict(dict))
                for own, picture in self.paths:
                    self._levels[-1][own[-depth:]][picture] = None
            if not (found := self._levels[depth - 1].get(parts[-depth:])) or (
                depth > 3 and len(best[1]) == 1
            ):
                break
            best = depth, [*found]
        return best


class Pairing:
    """Finds the image or frame that a label means, among some inputs or their predictions."""

    def __init__(
        self, sources: Iterable[Source], limits: DecodeLimits, outdated: Container[str] = ()
    ) -> None:
        """Sources whose names are `outdated` lose a tie."""
        self._limits, self._outdated, self._is_folder = limits, outdated, cache(storage.is_folder)
        self._images, self._videos, self._paths = _Endings(), _Endings(), dict[Picture, str]()
        self._renamed = defaultdict[str, list[Picture]](list)
        self._forms = set[str]()
        """The names of the images with 0 for each digit. A label with such a name is of no unnamed video."""
        self._checked_frames = Counter[Source]()
        for source in sources:
            path = source.url if source.url.endswith(source.name) else source.name
            if source.kind == "image":
                self._add(Picture(source), source.name, path)
                continue
            key = safe_key(source.name, is_folder=True)
            has_files = source.kind == "frames" and (member_at(source.url) or self._is_folder(source.url))
            for number, name in enumerate(map(posixpath.basename, frame_urls(source)) if has_files else ()):
                self._add(Picture(source, number), f"{source.name}/{name}", f"{path}/{name}")
                self._images.paths.append((_parts(f"{key}/{name}"), Picture(source, number)))
            self._videos.paths += [(_parts(each), Picture(source)) for each in (path, key)]

    def _add(self, picture: Picture, name: str, path: str) -> None:
        self._paths[picture] = path
        self._forms.add(_form(_parts(name)[-1]))
        self._images.paths.append((_parts(path), picture))
        for each in {_parts(name)[-1], "/".join(_parts(name))}:
            self._renamed[_plain(each)].append(picture)

    def title(self, picture: Picture) -> str:
        """Returns a picture's path for a message."""
        return self._paths.get(picture) or picture.title

    def fitting(self, path: str, url: str = "") -> list[Picture]:
        """Returns the pictures that fit a label best: none, its own, or several if it is ambiguous."""
        name, found = self._by_ending(path)
        has_lost_folders = name != path and "/" not in name
        if not found:
            found = self._renamed.get(_plain(stem := _parts(name)[-1]), [])
            # Without such a renaming, only folders were joined.
            if not (ROBOFLOW.search(path) or (has_lost_folders and stem.isascii())):
                found = [each for each in found if _plain(_parts(self.title(each))[-1]) != _plain(stem)]
        compares = url and 1 < len(found) <= MOST_COMPARED
        alike = {each: likeness(url, each, self._limits) or 0 for each in found} if compares else {}
        preferences: Sequence[Callable[[Picture], bool]] = (
            lambda each: each.source.name not in self._outdated,
            lambda each: each.source.name == path,
            lambda each: alike.get(each) == 1,
            lambda each: (
                not has_lost_folders and _parts(name)[-len(own := _parts(each.source.name)) :] == own
            ),
            lambda each: _own_suffix(self.title(each)) == _own_suffix(name),
            lambda each: alike.get(each, 0) >= SAME_VIEW,
        )
        for is_preferred in preferences if len(found) > 1 else ():
            found = [*filter(is_preferred, found)] or found
        return found

    def _by_ending(self, path: str) -> tuple[str, list[Picture]]:
        """Returns the first spelling of a label's path that some pictures end like, and those; or else the last one."""
        for name in _spellings(path):
            depth, images = self._images.longest(_parts(name))
            frames_depth, frames = self._frames(name)
            if found := frames if frames_depth > depth else images or frames:
                break
        return name, found

    def _frames(self, path: str) -> tuple[int, list[Picture]]:
        """Returns the frames that a number means: that of the video which its folder names, or else of each one."""
        *folders, name = _parts(path)
        if not (number := re.fullmatch(r"(?:frame[_-]?)?(\d{1,9})", name)):
            return 0, []
        depth, videos = self._videos.longest(tuple(folders))
        names_video = suffix_of(posixpath.dirname(path)) in VIDEO_SUFFIXES
        if not (videos or names_video or _form(name) in self._forms):
            some, folder = self._videos.paths[: 2 * MOST_COMPARED], _series("".join(folders[-1:]))
            videos = [*dict.fromkeys(video for own, video in some if _series(own[-1]) != folder)]
        frames = []
        for video, _ in videos:
            # Where the frames' files have such names, the number is that of a file, and not a position.
            first = self._paths.get(Picture(video, 0))
            if video.kind == "video" or (first and _form(_parts(first)[-1]) != _form(name)):
                frames.append(Picture(video, int(number[1])))
        return depth + 1 if depth and frames else 0, frames

    def find(self, path: str, url: str = "", subject: str = "", root: str = "") -> Picture | None:
        """Returns a label's picture, if there is one. GwmError if two fit, or if it is a namesake of the image.

        `root` is the folder of the label's dataset.
        """
        found = self.fitting(path, url)
        label = subject or f"The labelled image {path}"
        if len(found) > 1:
            both = f"{found[0].title} and {found[1].title}"
            raise GwmError(
                printable(f"{label} fits both {both}: give it more of its path, or leave one of them out.")
            )
        if not found:
            return None
        picture = found[0]
        if self._is_namesake(path, url, picture, root):
            error = NamesakeError(
                printable(
                    f"{label} fits only {self.title(picture)}, which is another image of that name: if it is the "
                    "same one, give their folders the same name."
                )
            )
            error.picture = picture
            raise error
        self.check_frame(url, picture)
        return picture

    def check_frame(self, url: str, picture: Picture) -> None:
        """Raises GwmError if a label's own image is not the frame that its number means. Only a few are checked."""
        video = picture.source
        if not url or video.kind != "video" or not picture.frame_index:
            return
        if self._checked_frames[video] >= FRAMES_CHECKED or self._checked_frames.total() >= MOST_COMPARED:
            return
        if storage.exists(url):
            self._checked_frames[video] += 1
            check_frame_number(url, picture, self._limits)

    def _is_namesake(self, path: str, url: str, picture: Picture, root: str) -> bool:
        """Whether a label's folders contradict those of a picture, and its own image does not prove them wrong."""
        name, by_ending = self._by_ending(path)
        if not by_ending:
            return False
        stated = _stated_folders(name, root)
        source = picture.source
        full_path = _with_frame(source.url if source.url.endswith(source.name) else source.name, picture)
        below_input = _folders(_with_frame(source.name, picture))
        label_folders = _folders(name)
        picture_folders = _folders(full_path)

        if self._is_next_door(label_folders, picture_folders, stated, below_input, url):
            return not url or likeness(url, picture, self._limits) != 1

        in_exports = _folders(f"{safe_key(source.name, is_folder=True)}/")
        unknown = _missing_from([*picture_folders, *in_exports], stated)
        unstated = _missing_from(label_folders, below_input)
        if unknown and unstated:
            return not url or (likeness(url, picture, self._limits) or 0) < SAME_PICTURE
        if unknown and not url and not below_input:
            say_once(
                f"gwm: the labels name the folder {unknown[-1]}, and are paired by their file names alone with "
                f"those in {posixpath.dirname(full_path) or '.'}."
            )
        return False

    def _is_next_door(
        self,
        label_folders: Sequence[str],
        picture_folders: Sequence[str],
        stated: Sequence[str],
        below_input: Sequence[str],
        url: str,
    ) -> bool:
        """Whether the last folders that differ are two splits, two of a series, or lie beside each other.

        The images of such folders may look alike, so only equal pixels can show that they are the same.
        """
        pairs = zip(reversed(label_folders), reversed(picture_folders), strict=False)
        differing = [(of_label, of_picture) for of_label, of_picture in pairs if of_label != of_picture]
        if not differing:
            return False
        of_label, of_picture = differing[0]
        if (split := split_named(of_label)) and (other_split := split_named(of_picture)):
            may_be_default = split == "train" and not url  # tools export as `train` what has no split
            return are_disjoint(split, other_split) and not may_be_default
        if _series(of_label) == _series(of_picture):
            return of_label in stated or of_picture in below_input
        parent, is_in_url, _ = url.rpartition(f"/{of_label}/")
        return bool(is_in_url) and of_picture in below_input and self._is_folder(f"{parent}/{of_picture}")

    def pair(self, labels: Sequence[Label], root: str = "") -> list[Picture | None]:
        """Returns the picture of each label, as `find` does. GwmError also if two labels have the same one.

        A label has no picture if its namesake belongs to another label.
        """
        pictures, namesakes = list[Picture | None](), list[NamesakeError]()
        for path, url in labels:
            try:
                pictures.append(self.find(path, url, root=root))
            except NamesakeError as error:
                pictures.append(None)
                namesakes.append(error)
        owners = dict[Picture, str]()
        for (path, _), picture in zip(labels, pictures, strict=True):
            if picture and (first := owners.setdefault(picture, path)) != path:
                raise GwmError(
                    printable(f"{first} and {path} both fit {self.title(picture)}, which is only one image.")
                )
        for namesake in namesakes:
            if namesake.picture not in owners:
                raise namesake
        return pictures

    def doubt(self, labels: Sequence[Label], pictures: Sequence[Picture | None]) -> str:
        """Compares some labelled images with their pictures, and returns a warning if they look different."""
        pairs = [
            (url, each)
            for (_, url), each in zip(labels, pictures, strict=True)
            if each and url not in ("", self.title(each))
        ]
        for url, picture in (pairs[at] for at in anchor_positions(len(pairs), MOST_COMPARED)):
            if (alike := likeness(url, picture, self._limits)) is not None and alike < SAME_VIEW:
                return (
                    f"The labels of {url} are paired with {self.title(picture)}, which looks different: the masks may "
                    "be of other images."
                )
        return ""


def find_image_files(
    paths: Sequence[str], sources: Iterable[Source], limits: DecodeLimits, root: str = ""
) -> list[str]:
    """Returns the URL of each labelled image among some still images, or an empty string. GwmError as in `pair`."""
    pairing = Pairing((each for each in sources if each.kind == "image"), limits)
    return [each.file if each else "" for each in pairing.pair([(path, "") for path in paths], root)]


def _spellings(path: str) -> Iterator[str]:
    """Yields a label's path, and then the paths that its image may have had before a tool renamed it."""
    yield path
    name = posixpath.basename(path)
    bare = ROBOFLOW.sub(lambda found: f".{found[1] or 'jpg'}", UPLOADED.sub("", name))
    yield from (each for each in (bare, unquote(bare), bare.replace("__", "/")) if each != name)


def _parts(path: str) -> tuple[str, ...]:
    return tuple(map(bare_name, label_name(with_bytes(path)).split("/")))


def _folders(path: str) -> list[str]:
    """Returns the folders of a path, without those that are only containers."""
    return [name for name in _parts(path)[:-1] if not CONTAINER.fullmatch(name)]


def _stated_folders(path: str, root: str) -> list[str]:
    """Returns the folders that belong to a label. Those that merely lead to its dataset, at `root`, do not."""
    parent, folder = posixpath.split(root)
    if CONTAINER.fullmatch(folder):  # the images of `annotations` lie beside that folder
        root = parent
    if root and path.startswith(f"{root}/"):
        return _folders(path.removeprefix(root))
    is_absolute = re.match(r"/|\w+:/", path)
    return [] if is_absolute else _folders(path)


def _missing_from(known: Iterable[str], folders: Iterable[str]) -> list[str]:
    """Returns the folders that are neither splits nor among the known ones, in upper or lower case."""
    names = {name.casefold() for name in known}
    return [folder for folder in folders if folder.casefold() not in names and not split_named(folder)]


def _with_frame(path: str, picture: Picture) -> str:
    """Adds a file name to the path of a frame's video, which so counts as a folder."""
    return path if picture.frame_index is None else f"{path}/{picture.frame_index}"


def _series(name: str) -> str:
    """Returns what names such as `cam9` and `cam10` have in common."""
    return re.sub(r"\d+", "0", name)


def _own_suffix(path: str) -> str:
    """Returns an image's first suffix: gwm keeps it in the names of masks and exports, unless it is `.jpg`."""
    return f"{path[len(bare_name(path)) :]}.jpg".split(".")[1].lower()


def _plain(stem: str) -> str:
    """Returns a name as far as Roboflow and Label Studio keep it."""
    return re.sub(r"[\W_]+", "-", stem, flags=re.ASCII).strip("-")


def _form(name: str) -> str:
    return re.sub(r"\d", "0", name)
