"""Large corpora for `gpu.py`. They repeat real photographs and videos under new names, because few are at hand."""

import tarfile
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

import av
import cv2
from common import DATA, encode, frames_of, mosaics

FULL_HD_PX, PHONE_PX = (1080, 1920), (3024, 4032)
FILES_OF_A_FOLDER = 1000
"""Also the members of a tar."""
VIDEOS = DATA / "DAVIS2016-train/videos"
LOOPS = 8
"""A video plays its sequence so many times, and then has about 550 frames."""


class Corpus(NamedTuple):
    """Inputs of one kind."""

    write: Callable[[Path, int], None]
    """Fills a new folder with about so many images or frames."""
    num_images: int
    """So many last a large GPU for half a minute."""
    size_px: tuple[int, int]
    """Their usual height and width."""


def _linked(files: Sequence[Path], folder: Path, count: int) -> None:
    """Links some files again and again. The names are not numbered, or gwm would look for videos among them."""
    for number, file in enumerate(islice(cycle(files), count)):
        link = (
            folder
            / f"part-{number // FILES_OF_A_FOLDER}"
            / f"{number * 2654435761 % 2**32:08x}x{file.suffix}"
        )
        link.parent.mkdir(parents=True, exist_ok=True)
        link.hardlink_to(file)


def _originals(folder: Path) -> Path:
    """Returns the folder, beside a corpus, for the files that it links."""
    return folder.with_name(f"{folder.name}-originals")


def _photographs() -> list[Path]:
    return sorted((DATA / "ECSSD/corpus").iterdir())


def photographs(folder: Path, count: int) -> None:
    _originals(folder).mkdir()
    copies = [_originals(folder) / photograph.name for photograph in _photographs()[:count]]
    for copy, photograph in zip(copies, _photographs(), strict=False):
        copy.write_bytes(photograph.read_bytes())
    _linked(copies, folder, count)


def full_hd(folder: Path, count: int) -> None:
    """Enlarged frames of videos, which show one object each."""
    _originals(folder).mkdir()
    for video in sorted(VIDEOS.iterdir())[:count]:
        frame = cv2.resize(next(frames_of(video))[..., ::-1], FULL_HD_PX[::-1], interpolation=cv2.INTER_CUBIC)
        cv2.imwrite(str(_originals(folder) / f"{video.stem}.jpg"), frame, [cv2.IMWRITE_JPEG_QUALITY, 92])
    _linked(sorted(_originals(folder).iterdir()), folder, count)


def phone(folder: Path, count: int) -> None:
    """Mosaics of 12 megapixels, whose files are as large as a phone's."""
    _linked(sorted(mosaics(_originals(folder), min(count, 8), PHONE_PX[::-1]).iterdir()), folder, count)


def tars(folder: Path, count: int) -> None:
    _originals(folder).mkdir()
    with tarfile.open(archive := _originals(folder) / "photographs.tar", "w") as tar:
        for number, photograph in enumerate(islice(cycle(_photographs()), min(count, FILES_OF_A_FOLDER))):
            with photograph.open("rb") as file:
                member = tarfile.TarInfo(f"{number * 2654435761 % 2**32:08x}x.jpg")
                member.size = photograph.stat().st_size
                tar.addfile(member, file)
    _linked([archive], folder, max(1, count // FILES_OF_A_FOLDER))


def videos(folder: Path, count: int) -> None:
    _looped_videos(sorted(VIDEOS.iterdir()), folder, count)


def full_hd_videos(folder: Path, count: int) -> None:
    enlarged = folder.with_name(f"{folder.name}-enlarged")
    enlarged.mkdir()
    for video in sorted(VIDEOS.iterdir())[: 1 + count // 10_000]:
        encode(enlarged / video.name, [cv2.resize(frame, FULL_HD_PX[::-1]) for frame in frames_of(video)])
    _looped_videos(sorted(enlarged.iterdir()), folder, count)


def _looped_videos(sequences: Sequence[Path], folder: Path, count: int) -> None:
    _originals(folder).mkdir()
    num_videos = max(1, count // (70 * LOOPS))
    _linked([*islice(_looped(sequences, _originals(folder)), num_videos)], folder, num_videos)


def _looped(sequences: Sequence[Path], folder: Path) -> Iterator[Path]:
    """Copies each video's packets LOOPS times into a new one."""
    for sequence in sequences:
        with av.open(folder / sequence.name, "w") as target:
            for loop in range(LOOPS):
                with av.open(sequence) as source:
                    (given,) = source.streams.video
                    stream = target.streams[0] if loop else target.add_stream_from_template(given)
                    for packet in source.demux(given):
                        if packet.pts is not None and packet.dts is not None:
                            packet.pts += loop * (given.duration or 0)
                            packet.dts += loop * (given.duration or 0)
                            packet.stream = stream
                            target.mux(packet)
        yield folder / sequence.name


PHOTOGRAPHS = Corpus(photographs, 100_000, (300, 400))
FULL_HD = Corpus(full_hd, 50_000, FULL_HD_PX)
PHONE = Corpus(phone, 15_000, PHONE_PX)
TARS = Corpus(tars, 100_000, (300, 400))
FRAMES = Corpus(videos, 45_000, (480, 854))
FULL_HD_FRAMES = Corpus(full_hd_videos, 25_000, FULL_HD_PX)
