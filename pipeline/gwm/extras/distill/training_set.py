"""Stores the labelled sample at the detector's resolution, as small files that each training worker reads itself."""

import posixpath
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import starmap

import cv2
import numpy as np
from safetensors.numpy import load, save

from gwm.common.errors import GwmError, as_gwm_error
from gwm.common.torch_setup import set_up_torch
from gwm.engine.run import Run
from gwm.engine.stage import Stage
from gwm.engine.workload import Workload
from gwm.extras.distill.detector.fusion import fuse_objects
from gwm.extras.distill.detector.labels import (
    BACKGROUND_CONFIDENCE,
    boxes_of,
    labelled_example,
    pseudo_labelled,
)
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.naming import fit_class_probe
from gwm.extras.distill.detector.pieces import Piece, pieces_of
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.detector.sampling import PieceEntry
from gwm.extras.distill.detector.scale import Pyramid, choose_pyramid
from gwm.extras.distill.models import detector_of
from gwm.extras.distill.sample import training_weights
from gwm.extras.distill.teacher import LabelledSample
from gwm.formats import ownership
from gwm.formats.masks import MaskRow
from gwm.formats.model import Model
from gwm.io import storage
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.examples import outliner_for
from gwm_model.detector.labels.boxes import BoxExample, with_outlines
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.detector.objects import Instance
from gwm_model.images import Image, decode_image, encode_image, encode_pixels

EntriesByImage = Mapping[str, Sequence[PieceEntry]]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingSet:
    """The index of the stored pieces."""

    folder: str
    pyramid: Pyramid
    entries: EntriesByImage
    """The pieces of each image of the sample that is not held out."""

    @property
    def area_px(self) -> float:
        """The area of all pieces, as the network sees them."""
        return sum(entry.area_px for entry in self.entries_of(self.entries))

    @property
    def index_url(self) -> str:
        """The file that lists the pieces, once all are stored."""
        return f"{self.folder}.json"

    def entries_of(self, names: Iterable[str]) -> list[PieceEntry]:
        """Returns the pieces of some images, in an order that does not depend on the workers."""
        return [entry for name in sorted(names) for entry in self.entries.get(name, ())]

    def read(self, name: str) -> Piece:
        """Reads one piece."""
        arrays = load(storage.read_bytes(storage.join(self.folder, name)))
        labelled = LabelledImage(
            image=decode_image(arrays["jpeg"].tobytes()),
            objects=np.asarray(cv2.imdecode(arrays["owners_png"], cv2.IMREAD_UNCHANGED)),
            boxes=arrays["boxes"],
            classes=arrays["classes"],
            certainties=arrays["certainties"],
            ignored=arrays["ignored"],
        )
        return Piece(labelled=labelled, zoom=arrays["zoom"].item(), is_target=arrays["is_target"])


def _encode(piece: Piece) -> bytes:
    labelled = piece.labelled
    arrays = {
        "jpeg": np.frombuffer(encode_image(labelled.image), np.uint8),
        "owners_png": np.frombuffer(encode_pixels(".png", labelled.objects), np.uint8),
        "boxes": labelled.boxes,
        "classes": labelled.classes,
        "certainties": labelled.certainties,
        "ignored": labelled.ignored,
        "zoom": np.array([piece.zoom]),
        "is_target": piece.is_target,
    }
    return bytes(save({name: np.ascontiguousarray(values) for name, values in arrays.items()}))


class WritePieces(Stage[str, EntriesByImage]):
    """The stage that joins the images of one shard with their labels, and stores their pieces."""

    def __init__(self, sample: LabelledSample, detector: CompactDetector, work_url: str) -> None:
        self.sample = sample
        self.target = TrainingSet(
            folder=storage.join(work_url, "pieces"), pyramid=detector.pyramid, entries={}
        )
        self._trained_on = {*sample.examples, *sample.titles} - sample.held_out
        self._weights = training_weights(sample.titles)
        self._rule = sample.label_rule()
        self._class_names = [category.name for category in detector.classes]

    def work(self, unit: str) -> Iterator[EntriesByImage]:
        """Yields the entries of the pieces of a shard's images."""
        yield {
            row.source: [*self._write(row)]
            for row in self.sample.rows(unit)
            if row.source in self._trained_on
        }

    def _write(self, row: MaskRow) -> Iterator[PieceEntry]:
        if example := self.sample.examples.get(row.source):
            labelled = labelled_example(
                self._with_masks(example), self.sample.objects_of(row), self._class_names
            )
        else:
            labelled = self._pseudo_labelled(self.sample.image(row.source), self.sample.objects_of(row))
        for number, piece in enumerate(pieces_of(labelled, self.target.pyramid)):
            name = f"{row.source}-{number}.safetensors"
            ownership.write_bytes(storage.join(self.target.folder, name), _encode(piece), ownership.proven)
            yield PieceEntry.of(name, piece, self._weights.get(row.source, 1.0))

    def _with_masks(self, example: BoxExample) -> BoxExample:
        return example  # it borrows the teacher's

    def _pseudo_labelled(self, image: Image, of_teacher: Sequence[Instance]) -> LabelledImage:
        return pseudo_labelled(image, of_teacher, self._rule)


class WriteOutlinedPieces(WritePieces):
    """The same stage without a teacher: SAM 2 outlines the examples. It comes along, so that no worker downloads it."""

    has_network = True

    def __init__(self, sample: LabelledSample, detector: CompactDetector, work_url: str) -> None:
        super().__init__(sample.only_examples(), detector, work_url)
        self._sam = None
        if not storage.exists(self.target.index_url):
            with as_gwm_error(ValueError):
                self._sam = outliner_for([*sample.examples.values()])

    def load(self, device: str, num_threads: int) -> None:
        """Sets up torch, and puts a copy of SAM onto a GPU."""
        set_up_torch(num_threads, device)
        if self._sam and device != "cpu":
            self._sam = deepcopy(self._sam).to(device)

    def _with_masks(self, example: BoxExample) -> BoxExample:
        return with_outlines(example, self._sam) if self._sam else example


class WriteFusedPieces(WritePieces):
    """The same stage with examples: the co-teacher revises the teacher's objects, and a linear probe names them."""

    has_network = True

    def __init__(self, sample: LabelledSample, teacher: Model, co_teacher: Model, work_url: str) -> None:
        super().__init__(sample, detector_of(co_teacher), work_url)
        self._teacher = teacher
        self._co_teacher = co_teacher

    def load(self, device: str, num_threads: int) -> None:
        """Loads the co-teacher, and fits any probe. That takes seconds, and gives each worker the same one."""
        set_up_torch(num_threads, device)
        finder = CompactPredictor.of(detector_of(self._co_teacher), device)
        self._finder = replace(finder, min_confidence=BACKGROUND_CONFIDENCE)
        if not self._class_names:
            return
        if (backbone := self._teacher.segmenter(device).backbone) is None:
            raise ValueError("a teacher that was fitted to boxes has a backbone")
        self._backbone = backbone
        self._probe = fit_class_probe(backbone, [*self.sample.examples.values()], self._class_names)

    def _pseudo_labelled(self, image: Image, of_teacher: Sequence[Instance]) -> LabelledImage:
        (found,) = self._finder.segment([self._finder.downscaler(image)], [image.shape[:2]])
        labelled = pseudo_labelled(image, fuse_objects(of_teacher, found.instances or ()), self._rule)
        return self._probe.classify(self._backbone, labelled) if self._class_names else labelled


def store_training_set(run: Run, stage: WritePieces) -> TrainingSet:
    """Stores the pieces of a stage's sample, unless an earlier run has."""
    target = stage.target
    if storage.exists(target.index_url):
        index = storage.read_json(target.index_url)
        stored = {name: [*starmap(PieceEntry, entries)] for name, entries in index["entries"].items()}
        return replace(target, entries=stored)
    shards = stage.sample.shards
    entries: dict[str, Sequence[PieceEntry]] = {}
    workload = Workload.of_images(len(stage.sample.titles))
    with run.start(run.job, workload, unit="shards", total=len(shards), is_last=False) as running:
        for of_shard in running.executor.run([stage], shards):
            entries |= of_shard
            running.progress.advance()
    ownership.write_json(*posixpath.split(target.index_url), {"entries": entries})
    return replace(target, entries=entries)


def pyramid_for(sample: LabelledSample) -> Pyramid:
    """Chooses the pyramid for the boxes of the examples, or else for the teacher's. Raises GwmError without any."""
    trained_on = sample.titles.keys() - sample.held_out
    relative_boxes = []
    sides_px = []
    class_names: list[str] = []
    image_weights = training_weights(sample.titles)
    box_weights: list[float] = []
    for row in sample.rows():
        if example := sample.examples.get(row.source):
            boxes = example.boxes
            class_names += example.categories
        elif sample.examples or row.source not in trained_on:
            continue
        else:
            boxes = boxes_of([each for each in sample.objects_of(row) if each.confidence >= MIN_CONFIDENCE])
        if len(boxes):
            sides_px.append(np.prod(row.size_px) ** 0.5)
            relative_boxes.append(boxes / sides_px[-1])
            # An image is aimed at by the root of its number of objects, and these share its crops.
            box_weights += [image_weights.get(row.source, 1.0) / len(boxes) ** 0.5] * len(boxes)
    if not relative_boxes:
        raise GwmError(
            "The teacher finds no object in the sample of the inputs, nor does motion, so there is nothing to learn: "
            "with another output, give examples= with the boxes of three images, or a larger max_frames if objects "
            "are rare."
        )
    classes = np.array(class_names) if class_names else None
    weights = None if sample.examples else np.array(box_weights)
    return choose_pyramid(np.concatenate(relative_boxes), float(np.median(sides_px)), classes, weights)
