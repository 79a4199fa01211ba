"""The session of `gwm review`, which predicts masks, saves examples and learns from them.

The page and its routes are in `extras/review/review.py`.
"""

import hashlib
import shlex
from collections.abc import Sequence
from dataclasses import asdict
from functools import lru_cache
from itertools import count
from threading import Lock
from typing import Any

import numpy as np

from gwm.adaptation.examples.files import mask_paths, read_example_mask, read_example_masks
from gwm.adaptation.examples.fitting import example_learner, without_examples
from gwm.adaptation.examples.images import (
    ExampleSearch,
    read_example,
    read_with_full_mask,
)
from gwm.adaptation.examples.probe import Example, ExampleLearner
from gwm.common.errors import UnitError, as_gwm_error
from gwm.common.limits import MAX_EXAMPLES
from gwm.config import DecodeLimits
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow
from gwm.formats.model import Model
from gwm.formats.originals import Inputs
from gwm.formats.validation import what_to_expect
from gwm.inputs.kinds import Source, suffix_of
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.labels.annotations import ExampleMask
from gwm.labels.truth.pictures import Picture, resized_mask
from gwm.media.images import Mask
from gwm.media.pictures import encode_mask_png
from gwm.report.samples import rows_to_label
from gwm.resume.moves import nearby
from gwm_model.images import Image, anchor_positions
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.postprocessing.sam import Box, Click, load_sam

NUM_SHOWN, NUM_COMPARED = 40, 4
"""The number of pictures offered for labelling, and the number shown before and after learning."""


class ReviewSession:
    """The pictures of a mask dataset under review, and their examples. Only the examples' folder outlasts a session."""

    def __init__(self, masks: Dataset, images: str, folder: str, limits: DecodeLimits, device: str) -> None:
        """Loads the dataset's model. Call `see` before using the session."""
        self._masks, self._images, self._limits, self._device = masks, images, limits, device
        self._model = Model.open(nearby(str(masks.record.text("model")), masks.url))
        self.folder = folder
        self._finders = {0: ObjectFinder(segmenter=self._model.segmenter(device))}
        """The dataset's model under the key 0, and the most recently fitted model under the number of its fit."""
        self._example = lru_cache(maxsize=MAX_EXAMPLES)(
            lambda name, mask: Example(*read_example(self.pictures[name], mask, limits))
        )
        self._learner: ExampleLearner | None = None
        self._learning = Lock()
        self.read = lru_cache(maxsize=16)(lambda name: self.pictures[name].read(limits))
        self._embedding = lru_cache(maxsize=4)(lambda name: load_sam(device).embed([self.read(name)[0]])[0])
        self._predicted = lru_cache(maxsize=64)(self._predict)
        self.pictures: dict[str, Picture] = {}
        """The session's pictures, by IDs that stay the same when the server restarts."""
        self.examples: dict[str, ExampleMask] = {}
        self._written: dict[str, bytes] = {}

    def search(self) -> ExampleSearch:
        """Reads the example masks in the folder, and returns a search for their images."""
        paths = mask_paths(self.folder) if storage.exists(self.folder) else []
        with as_gwm_error(UnitError, "examples"):
            masks = [sandboxed(self._limits, read_example_mask, self.folder, path) for path in paths]
        return ExampleSearch(masks, self._limits)

    def see(self, search: ExampleSearch, photographs: Sequence[Source], videos: Sequence[Source]) -> None:
        """Selects the pictures to label and to compare, and registers the existing examples.

        `search` must have watched all inputs. `photographs` and `videos` are the inputs to learn from.
        """
        self._inputs = [*photographs, *videos]
        labelled = search.pictures(self._images)
        inputs = Inputs(self._images, self._limits, self._masks.root_for(self._images))
        rows = rows_to_label(self._masks, self._model.url, NUM_SHOWN)
        suggested = [_picture(row, inputs) for row in rows]
        self.pictures = {_name(picture): picture for picture in (*suggested, *labelled)}
        self.examples = {_name(picture): mask for picture, mask in labelled.items()}
        self.listed = [*self.pictures]
        others = [
            Picture(each) for each in photographs if _name(Picture(each)) not in self.pictures
        ] or suggested[::-1]
        compared = [others[place] for place in anchor_positions(len(others), 2 * NUM_COMPARED)]
        self.pictures |= {_name(picture): picture for picture in compared}
        self._compared = [*map(_name, compared)]

    def take_over(self, search: ExampleSearch) -> None:
        """Copies examples that are stored elsewhere, such as in a COCO file, into the session's folder as PNGs."""
        for picture, mask in search.pictures(self._images).items():
            png = encode_mask_png(read_with_full_mask(picture, mask, self._limits)[1])
            ownership.write_bytes(storage.join(self.folder, picture.mask_path), png, ownership.never)

    def mask(self, name: str) -> Mask:
        """Returns a picture's example mask, or else the latest model's mask, at the size of the downscaled image."""
        if saved := self.examples.get(name):
            return read_example(self.pictures[name], saved, self._limits)[1]
        return self._predicted(name, max(self._finders))

    def compared(self, name: str, *, is_after: bool) -> Mask:
        """Returns a picture's mask as predicted by the dataset's model, or with `is_after` by the latest model."""
        return self._predicted(name, max(self._finders) if is_after else 0)

    def _predict(self, name: str, finder: int) -> Mask:
        image: Image = self.read(name)[0]
        return self._finders[finder].segment([image], [(image.shape[0], image.shape[1])])[0].mask

    def prompted(self, name: str, box: Box | None, clicks: Sequence[Click]) -> Mask:
        """Returns the mask that SAM 2 predicts for a picture from a box and clicks."""
        logits = load_sam(self._device).offers(
            self._embedding(name), self.read(name)[0].shape[:2], box, clicks
        )
        return np.asarray(logits[0] > 0)

    def save(self, name: str, mask: Mask) -> None:
        """Saves a mask as a picture's example. The PNG has the image's full size and is written atomically."""
        before = self.examples.get(name)
        path = before.path if before and suffix_of(before.path) == ".png" else self.pictures[name].mask_path
        png = encode_mask_png(resized_mask(mask, self.read(name)[1]))
        ownership.write_bytes(storage.join(self.folder, path), png, self._keep_copy)
        self._written[storage.join(self.folder, path)] = png
        self.examples[name] = read_example_mask(self.folder, path)

    def forget(self, name: str) -> None:
        """Deletes an example."""
        if saved := self.examples.pop(name, None):
            ownership.delete(storage.join(self.folder, saved.path), self._keep_copy)

    def _keep_copy(self, url: str) -> bool:
        """Backs up an example file unless this session wrote it, and returns True to allow replacing or deleting it."""
        if self._written.get(url) != storage.read_bytes(url):
            ownership.set_aside(url)
        return True

    def get_ready(self) -> tuple[ExampleLearner, list[Example]]:
        """Computes any features that learning still needs, and returns the learner and the examples."""
        with self._learning:
            if self._learner is None:
                start = without_examples(self._model).to(self._device)
                precision: Any = self._masks.record.text("precision") or "auto"
                self._learner = example_learner(start, self._inputs, self._limits, precision)
            saved = sorted(self.examples.copy().items(), key=lambda each: each[1])
            examples = [self._example(name, mask) for name, mask in saved]
            self._learner.prepare(examples)
            return self._learner, examples

    def learn(self) -> dict[str, Any]:
        """Fits a model to the examples; returns what to expect, pictures to compare, and the command for all inputs."""
        read_example_masks(self.folder, self._limits)  # refuses the examples that gwm segment would refuse
        learner, examples = self.get_ready()
        with self._learning:
            segmenter = learner.learn(examples)
        self._finders = {0: self._finders[0], max(self._finders) + 1: ObjectFinder(segmenter=segmenter)}
        compared = sorted(self._compared, key=self.examples.__contains__)[:NUM_COMPARED]
        outputs = (f"{self._masks.url}-{number}" for number in count(2))
        output = next(url for url in outputs if not storage.exists(url))
        options = [f"model={self._model.url}", f"examples={self.folder}"]
        if all(each.kind == "image" for each in self._inputs):
            options.append("frames=false")  # keeps numbered photographs from being read as a video
        return {
            "expectation": what_to_expect(asdict(segmenter.supervision) if segmenter.supervision else {}),
            "compared": [{"id": name, "title": self.pictures[name].title} for name in compared],
            "command": shlex.join(["gwm", "segment", self._images, output, *options]),
        }


def _name(picture: Picture) -> str:
    return hashlib.sha256(repr((picture.source.name, picture.frame_index)).encode()).hexdigest()[:16]


def _picture(row: MaskRow, inputs: Inputs) -> Picture:
    if row.frame_index is not None:
        return Picture(inputs.video(row), row.frame_index)
    return Picture(Source(url=inputs.frame_list([row]).urls[0], name=row.source, kind="image"))
