"""Decides whether ground truth has separate objects, and finds the images on which a model is scored."""

from collections.abc import Sequence
from dataclasses import replace

from gwm.common.console import printable
from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig
from gwm.extras.evaluate.layouts import AUTO, LAYOUTS, fitting_layouts
from gwm.formats.dataset import kind_of
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.labels.truth.datasets import files_below, images_among, read_object_truth
from gwm.labels.truth.files import FORMATS
from gwm.labels.truth.objects import ObjectTruth
from gwm.labels.truth.pairing import find_image_files


def find_object_truth(dataset: str, data: str, classes: Sequence[str] = ()) -> ObjectTruth | None:
    """Reads the boxes or instances at `data`; None if it has another kind of ground truth, or none.

    Raises GwmError if a file cannot be read, a class is unknown, or the ground truth has no objects.
    """
    truth = None
    if dataset in FORMATS or (dataset == AUTO and not _has_true_masks(data)):
        truth = read_object_truth(data, classes, FORMATS if dataset == AUTO else [dataset])
    if truth is None and dataset in FORMATS:
        raise GwmError(f"dataset={dataset} needs label files of that format, and {data} has none.")
    if truth is None and classes and storage.exists(data):
        raise GwmError(f"classes= chooses among boxes or instances, and {data} has none: leave it out.")
    if truth and not truth.counts:
        raise GwmError(
            f"The ground truth in {data} has no objects to score against: it has {truth.in_words()}"
        )
    return truth


def _has_true_masks(data: str) -> bool:
    """Returns whether `data` holds true masks in a known layout.

    Pascal VOC's folders and an output of `gwm segment` can have the same folder names, but do not count.
    """
    layouts = fitting_layouts(data) if storage.is_folder(data) else []
    folders = (storage.join(data, LAYOUTS[name].annotations) for name in layouts)
    return any(not kind_of(folder) and images_among(storage.list_files(folder)) for folder in folders)


def with_images(truth: ObjectTruth, config: EvaluateConfig) -> ObjectTruth:
    """Returns the ground truth with each image's file, which is found in `images=` or else near the labels.

    Raises GwmError if an image is missing.
    """
    folder = storage.absolute(config.images or config.data)
    folder = folder if config.images or storage.is_folder(folder) else storage.follow(folder, "..")
    urls = [each.url for each in truth.images]
    if config.images or not any(urls):
        searched = folder if config.images else storage.join(folder, "images")
        files = images_among(files_below(searched))
        sources = (Source(url=url, name=storage.relative(url, searched), kind="image") for url in files)
        urls = find_image_files([each.path for each in truth.images], sources, config.decode, truth.root)
    if not all(urls):
        raise GwmError(
            f"There is no image {printable(truth.images[urls.index('')].path)} in {folder}: put it there, or name the "
            "folder of the images with images= of gwm evaluate."
        )
    pairs = zip(truth.images, urls, strict=True)
    return replace(truth, images=[each._replace(path=url, url=url) for each, url in pairs])
