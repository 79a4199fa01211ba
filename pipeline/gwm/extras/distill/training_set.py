"""Stores the labelled sample at the detector's resolution, as small files that each training worker reads itself."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace

import cv2
import numpy as np
from safetensors.numpy import load, save

from gwm.common.errors import GwmError
from gwm.common.torch_setup import set_up_torch
from gwm.engine.run import Run
from gwm.engine.stage import Stage
from gwm.engine.workload import Workload
from gwm.extras.distill.plan import DistillPlan
from gwm.extras.distill.teacher import LabelledSample
from gwm.formats.masks import MaskRow
from gwm.formats.model import Model
from gwm.formats.rle import decode_in_box
from gwm.io import storage
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.compact.labels import labelled_example, pseudo_labelled
from gwm_model.detector.compact.naming import fit_class_probe
from gwm_model.detector.compact.pieces import LabelledImage, Piece, pieces_of
from gwm_model.detector.compact.sampling import PieceEntry
from gwm_model.detector.compact.scale import Pyramid, choose_pyramid
from gwm_model.detector.objects import Instance
from gwm_model.images import decode_image, encode_image, encode_pixels

EntriesByImage = Mapping[str, Sequence[PieceEntry]]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingSet:
    """The index of the stored pieces."""

    folder: str
    pyramid: Pyramid
    entries: EntriesByImage
    """The pieces of each image of the sample that is not held out."""

    def entries_of(self, names: Iterable[str]) -> list[PieceEntry]:
        """Returns the pieces of some images, in an order that does not depend on the workers."""
        return [entry for name in sorted(names) for entry in self.entries.get(name, ())]

    def read(self, name: str) -> Piece:
        """Reads one piece."""
        arrays = load(storage.read_bytes(storage.join(self.folder, name)))
        labelled = LabelledImage(
            image=decode_image(arrays["jpeg"].tobytes()),
            owners=np.asarray(cv2.imdecode(arrays["owners_png"], cv2.IMREAD_UNCHANGED)),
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
        "owners_png": np.frombuffer(encode_pixels(".png", labelled.owners), np.uint8),
        "boxes": labelled.boxes,
        "classes": labelled.classes,
        "certainties": labelled.certainties,
        "ignored": labelled.ignored,
        "zoom": np.array([piece.zoom]),
        "is_target": piece.is_target,
    }
    return bytes(save({name: np.ascontiguousarray(values) for name, values in arrays.items()}))


def instances_of(row: MaskRow) -> list[Instance]:
    """Decodes the teacher's objects of one image."""
    instances = []
    for record in row.objects:
        mask, box = decode_in_box(record.rle, record.size_px)
        instances.append(Instance(mask, box.left, box.top, record.confidence or 0.0, record.box))
    return instances


class WritePieces(Stage[str, EntriesByImage]):
    """The stage that joins the images of one shard with their labels, and stores their pieces."""

    def __init__(self, sample: LabelledSample, target: TrainingSet, class_names: Sequence[str] = ()) -> None:
        self._sample = sample
        self._held_out = sample.held_out
        self._target = target
        self._class_names = class_names

    def work(self, unit: str) -> Iterator[EntriesByImage]:
        """Yields the entries of the pieces of a shard's images."""
        yield {
            row.source: [*self._write(row)]
            for row in self._sample.rows(unit)
            if row.source not in self._held_out
        }

    def _write(self, row: MaskRow) -> Iterator[PieceEntry]:
        if example := self._sample.examples.get(row.source):
            labelled = labelled_example(example, instances_of(row), self._class_names)
        else:
            image = self._sample.image(row.source)
            labelled = self._with_classes(
                pseudo_labelled(image, instances_of(row), self._sample.plausible_sizes)
            )
        for number, piece in enumerate(pieces_of(labelled, self._target.pyramid)):
            name = f"{row.source}-{number}.safetensors"
            storage.write_bytes(storage.join(self._target.folder, name), _encode(piece))
            yield PieceEntry.of(name, piece)

    def _with_classes(self, labelled: LabelledImage) -> LabelledImage:
        return labelled


class WriteNamedPieces(WritePieces):
    """The same stage for several classes, which a linear probe assigns to the teacher's objects."""

    has_network = True
    placed_as = "segment_images"

    def __init__(
        self, sample: LabelledSample, target: TrainingSet, class_names: Sequence[str], teacher: Model
    ) -> None:
        super().__init__(sample, target, class_names)
        self._teacher = teacher

    def load(self, device: str, num_threads: int) -> None:
        """Loads the teacher's backbone, and fits the probe. That takes seconds, and gives each worker the same one."""
        set_up_torch(num_threads, device)
        if (backbone := self._teacher.segmenter(device).backbone) is None:
            raise ValueError("a teacher that was fitted to boxes has a backbone")
        self._backbone = backbone
        self._probe = fit_class_probe(backbone, [*self._sample.examples.values()], self._class_names)

    def _with_classes(self, labelled: LabelledImage) -> LabelledImage:
        return replace(labelled, classes=self._probe.classify(self._backbone, labelled.image, labelled.boxes))


def store_training_set(run: Run, plan: DistillPlan, sample: LabelledSample, teacher: Model) -> TrainingSet:
    """Stores the sample's pieces, unless an earlier run has. Raises GwmError if they would show no object."""
    folder = plan.work_url("pieces")
    if storage.exists(index_url := plan.work_url("pieces.json")):
        index = storage.read_json(index_url)
        stored = {name: [*map(PieceEntry._make, entries)] for name, entries in index["entries"].items()}
        return TrainingSet(folder=folder, pyramid=Pyramid(**index["pyramid"]), entries=stored)
    target = TrainingSet(folder=folder, pyramid=_pyramid_for(sample), entries={})
    names = [category.name for category in plan.classes]
    stage = WriteNamedPieces(sample, target, names, teacher) if names else WritePieces(sample, target)
    entries: dict[str, Sequence[PieceEntry]] = {}
    workload = Workload.of_images(len(sample.titles))
    with run.start(plan.job, workload, unit="shards", total=len(sample.shards), is_last=False) as running:
        for of_shard in running.executor.run([stage], sample.shards):
            entries |= of_shard
            running.progress.advance()
    storage.write_json(index_url, {"pyramid": asdict(target.pyramid), "entries": entries})
    return replace(target, entries=entries)


def _pyramid_for(sample: LabelledSample) -> Pyramid:
    """Chooses the pyramid for the boxes of the examples, or else for those of the teacher."""
    held_out = sample.held_out
    relative_boxes = []
    sides_px = []
    for row in sample.rows():
        if example := sample.examples.get(row.source):
            boxes = example.boxes
        elif sample.examples or row.source in held_out:
            continue
        else:
            boxes = np.array([record.box for record in row.with_confident_objects(MIN_CONFIDENCE).objects])
        if len(boxes):
            sides_px.append(np.prod(row.size_px) ** 0.5)
            relative_boxes.append(boxes / sides_px[-1])
    if not relative_boxes:
        raise GwmError(
            "The teacher finds no object in the sample of the inputs, so there is nothing to learn: with another "
            "output, give examples= with the boxes of three images, or a larger max_frames if objects are rare."
        )
    return choose_pyramid(np.concatenate(relative_boxes), float(np.median(sides_px)))
