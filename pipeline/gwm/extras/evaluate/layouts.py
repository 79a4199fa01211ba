"""Reads the frames and ground truth of evaluation data sets, and selects the frames that each protocol scores.

| dataset    | frames below    | truth below      | mean over | official frames     | paper's frames       |
|------------|-----------------|------------------|-----------|---------------------|----------------------|
| davis2016  | JPEGImages/480p | Annotations/480p | sequences | all but first, last | number > 1, not last |
| segtrackv2 | JPEGImages      | Annotations      | frames    | all                 | all but the last     |
| fbms59     | JPEGImages      | Annotations      | frames    | all annotated       | all but a last frame |
| images     | images          | masks            | images    | all                 | all                  |

A video's frames and masks are in a folder with its name; `images` and `masks` have no such folders. The paper's code
takes its frames from the flow files: it never sees a last frame, and skips DAVIS frames 0 and 1.
"""

import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import islice
from pathlib import PurePosixPath

from gwm.common.console import counted, say
from gwm.common.errors import GwmError
from gwm.inputs.kinds import IMAGE_SUFFIXES, SIDE_FILES
from gwm.inputs.legacy_names import escaped
from gwm.io import storage
from gwm.labels.label_files.reading import ascii_start

AUTO, MOT = "auto", "mot"
IMAGES = "images"
"""The name under which single images are scored, as one group."""

DAVIS_VAL = """
blackswan bmx-trees breakdance camel car-roundabout car-shadow cows dance-twirl dog drift-chicane
drift-straight goat horsejump-high kite-surf libby motocross-jump paragliding-launch parkour
scooter-black soapbox
"""
DAVIS_TRAINING = """
bear bmx-bumps boat breakdance-flare bus car-turn dance-jump dog-agility drift-turn elephant flamingo hike
hockey horsejump-low kite-walk lucia mallard-fly mallard-water motocross-bumps motorbike paragliding rhino
rollerblade scooter-gray soccerball stroller surf swing tennis train
"""
DAVIS_2017 = """
bike-packing boxing-fisheye cat-girl classic-car color-run crossing dancing disc-jockey dog-gooses dogs-jump
dogs-scale drone gold-fish india judo kid-football koala lab-coat lady-running lindy-hop loading longboard
mbike-trick miami-surf night-race pigs planes-water rallye schoolgirls scooter-board sheep shooting
skate-park snowboard stunt tractor-sand tuk-tuk upside-down varanus-cage walking
"""
SEGTRACK = """
bird_of_paradise birdfall bmx cheetah drift frog girl hummingbird monkey monkeydog parachute penguin
soldier worm
"""
FBMS_TEST = """
camel01 cars1 cars10 cars4 cars5 cats01 cats03 cats06 dogs01 dogs02 farm01 giraffes01 goats01
horses02 horses04 horses05 lion01 marple12 marple2 marple4 marple6 marple7 marple9 people03 people1
people2 rabbits02 rabbits03 rabbits04 tennis
"""
FBMS_TRAINING = """
bear01 bear02 cars2 cars3 cars6 cars7 cars8 cars9 cats02 cats04 cats05 cats07 ducks01 horses01 horses03
horses06 lion02 marple1 marple10 marple11 marple13 marple3 marple5 marple8 meerkats01 people04 people05
rabbits01 rabbits05
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The folder structure and the scoring conventions of an evaluation data set."""

    frames: str
    annotations: str
    official: tuple[str, ...] = ()
    """The sequences over which published results are averaged."""
    training: tuple[str, ...] = ()
    """The data set's other sequences."""
    extension: tuple[str, ...] = ()
    """The sequences that a later edition adds, whose download also has all official ones."""
    dense: bool = True
    """Whether every frame must be annotated."""
    mean_over_sequences: bool = False
    """Whether the data set's score is the mean of the sequences' means, and not the mean over all frames."""
    is_video: bool = True
    """Whether each folder is a video. If not, the data set has single images, without folders."""

    def is_published(self, names: Set[str]) -> bool:
        """Whether these sequences are the published data set's, and not a user's, of which one may be called `cows`."""
        official = {*self.official}
        extension = self.extension if official <= names else ()
        return not official.isdisjoint(names) and names <= {*official, *self.training, *extension}


LAYOUTS: Mapping[str, Layout] = {
    "davis2016": Layout(
        frames="JPEGImages/480p",
        annotations="Annotations/480p",
        official=tuple(DAVIS_VAL.split()),
        training=tuple(DAVIS_TRAINING.split()),
        extension=tuple(DAVIS_2017.split()),
        mean_over_sequences=True,
    ),
    "segtrackv2": Layout(frames="JPEGImages", annotations="Annotations", official=tuple(SEGTRACK.split())),
    "fbms59": Layout(
        frames="JPEGImages",
        annotations="Annotations",
        official=tuple(FBMS_TEST.split()),
        training=tuple(FBMS_TRAINING.split()),
        dense=False,
    ),
    "images": Layout(frames="images", annotations="masks", is_video=False),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class AnnotatedSequence:
    """One video, or the group of single images, with its ground truth."""

    name: str
    is_video: bool
    """Whether the frames are one video, in order; otherwise they are unrelated images."""
    frame_names: tuple[str, ...]
    """The sorted stems of the frames' file names."""
    frame_urls: tuple[str, ...]
    annotation_urls: Mapping[int, str]
    """The URL of each annotated frame's ground truth, by the frame's position in `frame_names`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroundTruth:
    """An evaluation data set: its layout, the annotated sequences that were found, and those that are missing."""

    dataset: str
    layout: Layout
    sequences: tuple[AnnotatedSequence, ...]
    missing: tuple[str, ...]
    """The official sequences that were not found. It is empty for a user's own sequences."""


def read_layout(dataset: str, data: str) -> GroundTruth:
    """Returns the annotated sequences under `data`, or of a published data set only the official ones.

    With `dataset="auto"`, the data set is detected. Raises GwmError for an unknown data set, an empty or missing
    folder, a frame without ground truth, or ground truth without a frame.
    """
    if dataset == AUTO:
        dataset = found_layout(data)
    if dataset not in LAYOUTS:
        known = ", ".join((AUTO, *LAYOUTS))
        raise GwmError(
            f"dataset={dataset} is not known: it is one of {known}, coco, yolo, voc, labelme, mot."
        )
    layout = LAYOUTS[dataset]
    frames = storage.join(data, layout.frames)
    truth, images = _by_folder(storage.join(data, layout.annotations)), _by_folder(frames)
    names = truth.keys() - {""}  # a stray image may lie beside the sequences
    official = names & {*layout.official} if layout.is_published(names) else set()
    if official and (others := names - official):
        say(
            f"gwm: only the official sequences of {dataset} are scored, which leaves out "
            f"{counted(len(others), 'other')}, such as {min(others)}."
        )
    folders = sorted(official or names or truth) if layout.is_video else [""]
    return GroundTruth(
        dataset=dataset,
        layout=layout,
        sequences=tuple(
            _annotated(layout, storage.join(frames, folder), images.get(folder, {}), truth.get(folder, {}))
            for folder in folders
        ),
        missing=tuple(name for name in layout.official if name not in truth) if official else (),
    )


def has_tracks(dataset: str, data: str) -> bool:
    """Returns whether the ground truth consists of tracks in MOTChallenge text files.

    With `dataset="auto"`, a single file is recognised by its suffix, and a folder by how its text files begin.
    """
    if dataset != AUTO or not storage.exists(data):
        return dataset == MOT
    if not storage.is_folder(data):
        return data.endswith(".txt")
    texts = () if fitting_layouts(data) else (url for url in storage.list_files(data) if url.endswith(".txt"))
    return any(re.match(r"\W*(?:[-+.\de]+[,;] ?){5}", ascii_start(url)) for url in islice(texts, 16))


def fitting_layouts(data: str) -> list[str]:
    """Returns the names of the mask layouts whose folders exist in `data`."""
    return [
        name
        for name, layout in LAYOUTS.items()
        if all(storage.exists(storage.join(data, folder)) for folder in (layout.frames, layout.annotations))
    ]


def found_layout(data: str) -> str:
    """Returns the name of the layout that `data` has. Raises GwmError if there is none, or if it is ambiguous.

    The folders decide. Where two layouts have the same folders, the videos' names decide.
    """
    if not storage.exists(data):
        raise GwmError(f"There is no folder {data}.")
    fitting = fitting_layouts(data)
    if not fitting:
        raise GwmError(
            f"There is no ground truth in {data} in a layout that gwm knows: images in {data}/images and their masks "
            f"in {data}/masks, or videos in JPEGImages/480p/VIDEO and Annotations/480p/VIDEO, or boxes in COCO, "
            "YOLO, Pascal VOC or LabelMe files, or tracks in VIDEO.txt."
        )
    if len(fitting) == 1 or fitting[0] == "davis2016":
        return fitting[0]
    videos = _by_folder(storage.join(data, LAYOUTS[fitting[0]].annotations)).keys()
    for name in fitting:
        if videos & set(LAYOUTS[name].official):
            return name
    raise GwmError(
        f"{data} fits two layouts: add dataset=segtrackv2 if every frame has ground truth, or dataset=fbms59 if only "
        "some have."
    )


def missing_sentence(truth: GroundTruth, data: str) -> str:
    """Returns a message that says how many of the official sequences were not found."""
    whole = len(truth.layout.official)
    return f"{len(truth.missing)} of the {whole} sequences of {truth.dataset} are not in {data}."


def official_positions(dataset: str, sequence: AnnotatedSequence) -> list[int]:
    """Returns the positions of the frames that the data set's official protocol scores."""
    ends = {0, len(sequence.frame_names) - 1} if dataset == "davis2016" else set()
    return [position for position in sequence.annotation_urls if position not in ends]


def paper_positions(dataset: str, sequence: AnnotatedSequence) -> list[int]:
    """Returns the positions of the frames that the paper's code scores."""
    positions = list(sequence.annotation_urls)
    if sequence.is_video:
        positions = [position for position in positions if position != len(sequence.frame_names) - 1]
    if dataset == "davis2016":
        names = [name if name.isdecimal() else number for number, name in enumerate(sequence.frame_names)]
        positions = [position for position in positions if int(names[position]) > 1]
    return positions


def _annotated(
    layout: Layout, folder: str, images: Mapping[str, str], truth: Mapping[str, str]
) -> AnnotatedSequence:
    """Pairs a folder's images with their ground truth by file name, and returns them as a sequence.

    Raises GwmError for ground truth without an image, for an image with two ground truth files, and in a dense layout
    for an image with none.
    """
    by_frame: dict[str, str] = {}
    for stem, url in truth.items():
        name = frame_name(stem) if frame_name(stem) in images else stem
        if by_frame.setdefault(name, url) != url:
            raise GwmError(f"{by_frame[name]} and {url} are both the ground truth of {images[name]}.")
    truth = by_frame
    for stem in sorted(truth.keys() - images):
        raise GwmError(f"{truth[stem]} has no frame {storage.join(folder, stem)}.* beside it.")
    for stem in sorted(images.keys() - truth) if layout.dense else ():
        raise GwmError(f"{images[stem]} has no ground truth named {stem}.*.")
    numbers = sorted((stem for stem in images if stem.isdecimal()), key=int)
    stems = [*numbers, *sorted(stem for stem in images if not stem.isdecimal())]
    return AnnotatedSequence(
        name=escaped(PurePosixPath(folder).name) if layout.is_video else IMAGES,
        is_video=layout.is_video,
        frame_names=tuple(map(escaped, stems)),
        frame_urls=tuple(images[stem] for stem in stems),
        annotation_urls={position: truth[stem] for position, stem in enumerate(stems) if stem in truth},
    )


def frame_name(stem: str) -> str:
    """Returns the frame name in a mask file's stem, without an image suffix: gwm names a.jpeg's mask a.jpeg.png."""
    path = PurePosixPath(stem)
    return path.stem if path.suffix.lower() in IMAGE_SUFFIXES else stem


def _by_folder(root: str) -> dict[str, dict[str, str]]:
    """Returns the image URLs under `root` by subfolder ("" for `root` itself) and then by file stem."""
    folders: dict[str, dict[str, str]] = {}
    for url in storage.list_files(root):
        path = PurePosixPath(storage.relative(url, root))
        is_image = path.suffix.lower() in IMAGE_SUFFIXES and not SIDE_FILES.search(str(path))
        if not is_image or len(path.parts) > 2:
            continue
        stems = folders.setdefault(path.parts[0] if len(path.parts) == 2 else "", {})
        if path.stem in stems:
            raise GwmError(f"{stems[path.stem]} and {url} are two images of one frame.")
        stems[path.stem] = url
    if not folders:
        raise GwmError(f"There are no images under {root}.")
    return folders


def dataset_mean(layout: Layout, frames: Mapping[str, Sequence[float]]) -> float:
    """Averages the frame scores of all sequences, by sequence or by frame as the data set's layout prescribes."""
    scored = [scores for scores in frames.values() if scores]
    if layout.mean_over_sequences:
        return sum(sum(scores) / len(scores) for scores in scored) / max(len(scored), 1)
    every = [score for scores in scored for score in scores]
    return sum(every) / max(len(every), 1)
