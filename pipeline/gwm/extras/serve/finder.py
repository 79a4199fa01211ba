"""Provides `gwm.load`, which loads a trained model as a callable that finds the objects in any image.

find = gwm.load("masks/model")
found = find("photo.jpg")
found.cutout().save("object.png")
found.boxes, found.confidences, found.masks
"""

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from io import BytesIO
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any, Literal, TypeVar, cast, overload

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
import torch
from PIL.ImageOps import exif_transpose

from gwm.common import local_ray
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.torch_setup import usable_gpus
from gwm.config import DecodeLimits, TrackingConfig
from gwm.extras.render.cutouts import cutout_file, cutout_picture, read_background
from gwm.extras.serve.single_images import AT_ONCE, check_min_confidence, single_image_config
from gwm.formats.model import Model, builtin_segmenter, open_predictor
from gwm.inputs.kinds import is_web
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.media.images import Mask, Size, downscale_single, open_single
from gwm.media.legend import class_colours, draw_legend
from gwm.media.pictures import (
    covered_shares,
    draw_boxes,
    encode_jpeg,
    encode_png,
    overlay,
    overlay_objects,
    picture_size,
)
from gwm.tracking.registered_model import (
    is_builtin,
    is_registered,
    is_unfinished,
    model_folder,
    unfinished_error,
)
from gwm_model.cores import survive_fork
from gwm_model.detector.objects import Category
from gwm_model.image_io.originals import Original, described
from gwm_model.images import Downscaled, Image, resize_image
from gwm_model.inference.postprocess import Prediction
from gwm_model.inference.predictor import Predictor
from gwm_model.networks.hub import fetch_segmenter
from gwm_model.stills import Downscaler

T = TypeVar("T")
Picture = (
    str
    | os.PathLike[str]
    | bytes
    | bytearray
    | memoryview
    | IO[bytes]
    | PIL.Image.Image
    | npt.NDArray[Any]
    | torch.Tensor
)
"""An input image: a path, a URL, file bytes, an open file, a Pillow image, an array [H, W, 3] or a tensor [3, H, W]."""
ONE_IMAGE = (str, os.PathLike, bytes, bytearray, memoryview, PIL.Image.Image)
PIXELS = (np.ndarray, torch.Tensor)
WANTED = "An image is a path, a URL, bytes, an image of Pillow, an array [H, W, 3] or a tensor [3, H, W], RGB in uint8"
LIMITS = DecodeLimits()
OPTIONS = ("merge", "refine", "input_scales", "min_confidence", "tiles", "precision", "batch_size", "decode")
"""The options of `gwm segment` that apply to single images."""


class BadImageError(GwmError):
    """An error that is caused by the image itself, and not by the storage or the machine."""


@dataclass(frozen=True, eq=False, repr=False, init=False)
class Found(Prediction):
    """A `Prediction` with its image, from which it makes cut-outs."""

    image: Image
    """The image as a viewer shows it: sRGB [H, W, 3], upright."""
    original: Original
    """The image as it is stored in its file."""

    def __init__(
        self, image: Image, mask: Mask, quality: float, original: Original | None = None, **others: Any
    ) -> None:
        super().__init__(mask, quality, **others)
        object.__setattr__(self, "image", image)
        object.__setattr__(self, "original", original or Original(pixels=image))

    def cutout(self, *, crop: bool = False, background: Picture | None = None) -> PIL.Image.Image:
        """Returns the object on a transparent background, or on `background`: a colour such as "white", or an image.

        With `crop`, the result is cropped to the object. Its `save` keeps the original's colour profile, resolution and
        copyright.
        """
        if background is not None:
            background = (
                read_background(background, LIMITS) if isinstance(background, str) else pixels_of(background)
            )
        return cutout_picture(self.original, self.mask, crop=crop, background=background)

    def cutout_png(self) -> bytes:
        """Returns the cut-out as the PNG that `cutouts=true` writes. Unlike a Pillow image, it keeps 16 bits."""
        return cutout_file(self.original, self.mask)

    def _repr_jpeg_(self) -> bytes:
        """Returns a JPEG for notebooks that shows the image with its mask, or with the instance head's objects."""
        size = picture_size(*self.mask.shape)
        shown = np.ascontiguousarray(resize_image(self.image, *size))
        if self.instances is None:
            return encode_jpeg(overlay(shown, covered_shares(self.mask, *size)))
        numbers = np.zeros(self.mask.shape, np.uint16)
        for number, instance in enumerate(self.instances, 1):
            numbers[instance.place][instance.mask] = number
        small = np.asarray(cv2.resize(numbers, size[::-1], interpolation=cv2.INTER_NEAREST_EXACT), np.uint16)
        names = self.class_names or []
        legend = class_colours([category.name for category in self.classes])
        colours = [legend[name] for name in names]
        picture = overlay_objects(shown, small, colours=colours)
        picture = draw_boxes(picture, self.boxes, self.mask.shape, self.confidences.tolist(), colours)
        draw_legend(picture, self.classes, names)
        return encode_jpeg(picture)


class Finder:
    """A trained model to call with one image or with many. Its `Predictor` is `object_finder`."""

    def __init__(self, finder: Predictor, name: str, limits: DecodeLimits = LIMITS) -> None:
        self.object_finder, self.limits, self._name = finder, limits, name

    @property
    def finds_instances(self) -> bool:
        """Whether the model tells objects apart. If not, its objects are the components of its mask."""
        return self.object_finder.finds_instances

    @property
    def classes(self) -> tuple[Category, ...]:
        """The `id` and `name` of each class that the model tells apart: none, or at least two."""
        return self.object_finder.classes

    @overload
    def __call__(self, images: Picture) -> Found: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, images: Iterable[Picture]) -> Iterator[Found]: ...

    def __call__(self, images: Picture | Iterable[Picture]) -> Found | Iterator[Found]:
        """Segments one image and returns its result, or segments several lazily and returns an iterator of results.

        Raises GwmError if an image cannot be read, and TypeError, which lists the accepted types, for a non-image.
        """
        if (
            isinstance(images, ONE_IMAGE)
            or hasattr(images, "read")
            or (isinstance(images, PIXELS) and images.ndim <= 3)
        ):
            return next(self._find([cast("Picture", images)]))
        if not isinstance(images, Iterable):
            raise TypeError(f"{WANTED}, not {type(images).__name__}.")
        return self._find(images)

    def _find(self, images: Iterable[Picture]) -> Iterator[Found]:
        with as_gwm_error(RuntimeError):
            survive_fork(self.object_finder.device.type)
        remaining = iter(images)
        size, downscaler = max(AT_ONCE, self.object_finder.batch_size), self.object_finder.downscaler
        while some := [_opened(each, self.limits, downscaler) for each in islice(remaining, size)]:
            downscaled = [small for _, _, small in some]
            predictions = self.object_finder.segment(downscaled, [image.shape[:2] for _, image, _ in some])
            for (original, image, _), found in zip(some, predictions, strict=True):
                yield Found(image, original=original, **vars(found))

    def __repr__(self) -> str:
        return f"<gwm model {self._name}: call it with an image>"


def load(
    model: str | Path | None = None,
    device: Literal["auto", "cpu", "cuda"] = "auto",
    *,
    revision: str | None = None,
    allow_unfinished: bool = False,
    **options: Any,
) -> Finder:
    """Loads the built-in model, or one from `gwm segment`, `adapt` or `train`. Raises GwmError if it is not found.

    Args:
        model: its folder, here or in a bucket, its name in an MLflow server as `models:/NAME/VERSION`, or a repository
            on the Hugging Face hub. None or `builtin` is the built-in general model.
        device: `auto` uses a GPU if there is one; in a worker of Ray, only one that Ray has assigned to it.
        revision: the branch, tag or commit of a repository on the hub.
        allow_unfinished: whether to load the latest checkpoint of a training that is unfinished.
        options: `merge`, `refine`, `input_scales`, `min_confidence`, `tiles`, `precision`, `batch_size` and `decode`
            of `gwm segment`, as `refine={"colour_cut": False}`.
    """
    if unknown := sorted(options.keys() - {*OPTIONS}):
        raise GwmError(f"gwm.load has no option {unknown[0]}: it takes {', '.join(OPTIONS)}.")
    config = single_image_config(options)
    where = ("cuda" if _may_use_gpus() and usable_gpus() else "cpu") if device == "auto" else device
    with as_gwm_error(RuntimeError):
        survive_fork(where)
    opened = _open_model(model, revision, allow_unfinished=allow_unfinished)
    check_min_confidence(config, opened)
    finder = open_predictor(config, opened, where)
    return Finder(finder, str(model or "(built-in)"), config.decode)


def _may_use_gpus() -> bool:
    """Returns whether this process may use GPUs.

    A Ray worker that has reserved none may not, although Ray shows it the GPUs of other workers.
    """
    return not local_ray.is_worker() or bool(sys.modules["ray"].get_gpu_ids())


def _open_model(model: str | Path | None, revision: str | None, *, allow_unfinished: bool) -> Model:
    """Opens the built-in model, or a model from a folder, from MLflow or from the Hugging Face hub.

    OWNER/NAME means a repository on the hub if a revision is given, or if there is no local folder OWNER.
    """
    owner = re.fullmatch(r"(\w[\w.-]*)/\w[\w.-]*", model) if isinstance(model, str) else None
    if revision is not None and owner is None:
        raise GwmError("revision= is for a model on the Hugging Face hub, which is named as OWNER/NAME.")
    if model is None or is_builtin(str(model)):
        return Model.of(builtin_segmenter(), "", "")
    if owner is None or (revision is None and Path(owner[1]).exists()):
        if not allow_unfinished and not is_registered(str(model)) and is_unfinished(str(model)):
            raise unfinished_error(str(model))
        with TemporaryDirectory(prefix="gwm-") as copy:
            return Model.open(model_folder(str(model), TrackingConfig(), copy))
    with as_gwm_error(ValueError):
        return Model.open(str(fetch_segmenter(str(model), revision)))


def downscaled_of(image: Picture, limits: DecodeLimits, downscaler: Downscaler) -> tuple[Downscaled, Size]:
    """Returns an image downscaled exactly as by `gwm segment`, and its height and width. Raises as `pixels_of`."""
    if isinstance(image, str | bytes):  # a large JPEG is then never decoded at its full size
        return _decoded(downscale_single, image, limits, downscaler)
    _, pixels, downscaled = _opened(image, limits, downscaler)
    return downscaled, (pixels.shape[0], pixels.shape[1])


def pixels_of(image: Picture, limits: DecodeLimits = LIMITS) -> Image:
    """Returns an image's upright RGB pixels [H, W, 3].

    Raises GwmError if a file cannot be read, and TypeError for a value that is not an image.
    """
    return _opened(image, limits)[1]


def _opened(
    image: object, limits: DecodeLimits, downscaler: Downscaler | None = None
) -> tuple[Original, Image, Downscaled]:
    """Decodes any `Picture`, and returns it as stored, as displayed, and downscaled for inference.

    The results share no memory with the input.
    """
    match image:
        case str() | os.PathLike():
            return _decoded(open_single, os.fspath(image), limits, downscaler)
        case bytes() | bytearray() | memoryview():
            return _decoded(open_single, bytes(image), limits, downscaler)
        case PIL.Image.Image() if image.mode[0] in "IF":  # more than 8 bits, which Pillow would cut off
            encoded, deep = BytesIO(), exif_transpose(image)
            notes: dict[str, Any] = {
                name: image.info[name] for name in ("dpi", "icc_profile") if name in image.info
            }
            deep.save(encoded, "TIFF", **notes)
            return _decoded(open_single, encoded.getvalue(), limits, downscaler)
        case PIL.Image.Image():
            original = described(np.array(exif_transpose(image).convert("RGB")), image)
        case torch.Tensor() | np.ndarray():
            if (pixels := _checked(image)).dtype == np.uint16:
                return _decoded(open_single, encode_png(pixels), limits, downscaler)
            original = Original.of(pixels)
        case _ if isinstance(content := getattr(image, "read", lambda: None)(), bytes):
            return _decoded(open_single, content, limits, downscaler)
        case _:
            hint = ': open the file with "rb"' if hasattr(image, "read") else ""
            raise TypeError(f"{WANTED}, not {type(image).__name__}{hint}.")
    shown = original.shown()
    return original, shown, downscaler(shown) if downscaler else shown


def _checked(given: npt.NDArray[Any] | torch.Tensor) -> npt.NDArray[Any]:
    """Returns a copy of an array or tensor as an array [H, W, 3 or 4]. Raises TypeError for a wrong shape or dtype."""
    pixels = (
        given.detach().cpu().movedim(0, -1).numpy()
        if isinstance(given, torch.Tensor)
        else np.atleast_3d(given)
    )
    fits = given.ndim > 1 and pixels.ndim == 3 and pixels.shape[2] in (1, 3, 4) and pixels.size
    if pixels.dtype not in (np.uint8, np.uint16) or not fits:
        dtype = str(given.dtype).removeprefix("torch.")
        raise TypeError(f"{WANTED}, not {type(given).__name__} {list(given.shape)} of {dtype}.")
    return np.array(np.broadcast_to(pixels, (*pixels.shape[:2], max(3, pixels.shape[2]))), order="C")


def _decoded(
    decode: Callable[..., T], image: str | bytes, limits: DecodeLimits, downscaler: Downscaler | None
) -> T:
    """Calls `decode` on a path, a URL or a file's bytes, in the sandbox."""
    if isinstance(image, str) and not is_web(image) and storage.is_folder(image):
        raise BadImageError(f"{image} is a folder: use gwm.segment for whole folders, or pass its files.")
    try:
        is_path = isinstance(image, str) and not is_web(image)
        return sandboxed(limits, decode, storage.absolute(str(image)) if is_path else image, downscaler)
    except UnitError as error:
        reason = str(error)
        raise BadImageError(f"{reason[:1].upper()}{reason[1:]}.") from error
