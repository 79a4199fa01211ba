"""`gwm.load`: a trained model that takes any image, and says where the object is.

find = gwm.load("masks/model")
found = find("photo.jpg")
found.cutout().save("object.png")
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from io import BytesIO
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, overload

import numpy as np
import numpy.typing as npt
import PIL.Image
import torch
from PIL.ImageOps import exif_transpose

from gwm.common import storage
from gwm.common.errors import GwmError, UnitError
from gwm.common.load_config import as_overrides, load_config
from gwm.common.torch_setup import usable_gpus
from gwm.config import DecodeLimits, SegmentConfig, TrackingConfig
from gwm.datasets.model import Model, open_object_finder
from gwm.media.images import Image, Mask, decode_image_and_downscaled, read_image_and_downscaled
from gwm.media.pictures import (
    around_object,
    covered_shares,
    encode_jpeg,
    overlay,
    picture_size,
    put_before,
    read_background,
)
from gwm.media.sandbox import sandboxed
from gwm.runtime.registered_model import is_registered, model_folder
from gwm_model import ObjectFinder
from gwm_model.images import decode_image, encode_downscaled, resize_image
from gwm_model.networks.segmenter import fetch_segmenter, general_segmenter
from gwm_model.postprocessing.matting import cut_out
from gwm_model.postprocessing.postprocess import Prediction
from gwm_model.released import add_former_names

Picture = str | Path | bytes | PIL.Image.Image | npt.NDArray[Any] | torch.Tensor
"""A file's path or URL or its bytes; or an image of Pillow, an array [H, W, 3], or a tensor [3, H, W], RGB in uint8."""
ONE_IMAGE = (str, Path, bytes, PIL.Image.Image)
PIXELS = (np.ndarray, torch.Tensor)
WANTED = "An image is a path, a URL, bytes, an image of Pillow, an array [H, W, 3] or a tensor [3, H, W], RGB in uint8"
LIMITS = DecodeLimits()
OPTIONS = ("merge", "refine", "input_scales", "precision", "batch_size", "decode")
"""The options of `gwm segment` that apply to single images."""
AT_ONCE = 8
"""Images that are read ahead, or a batch if that is larger."""


class UnreadableImageError(GwmError):
    """The fault lies with this image, and not with the storage or the machine."""


@dataclass(frozen=True, eq=False, repr=False, init=False)
class Found(Prediction):
    """A `Prediction` with its image, from which it makes cut-outs."""

    image: Image
    """The image itself: RGB [H, W, 3], upright."""

    def __init__(self, image: Image, mask: Mask, quality: float, **others: Any) -> None:
        super().__init__(mask, quality, **others)
        object.__setattr__(self, "image", image)

    def cutout(self, *, crop: bool = False, background: Picture | None = None) -> PIL.Image.Image:
        """The object on a transparent background, or before a colour as "white" or another image.

        With `crop`, it is only the part of the image in which the object lies.
        """
        found = cut_out(self.image, self.mask)
        found = around_object(found) if crop else found
        if background is not None:
            behind = (
                read_background(background, LIMITS) if isinstance(background, str) else pixels_of(background)
            )
            found = put_before(found, behind)
        return PIL.Image.fromarray(found)

    def _repr_jpeg_(self) -> bytes:
        """The image with its object marked, for notebooks."""
        size = picture_size(*self.mask.shape)
        shown = np.ascontiguousarray(resize_image(self.image, *size))
        return encode_jpeg(overlay(shown, covered_shares(self.mask, *size)))


class Finder:
    """A trained model. Call it with an image, or with many."""

    def __init__(self, finder: ObjectFinder, name: str, limits: DecodeLimits = LIMITS) -> None:
        self.object_finder, self.limits, self._name = finder, limits, name

    @overload
    def __call__(self, images: Picture) -> Found: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, images: Iterable[Picture]) -> Iterator[Found]: ...

    def __call__(self, images: Picture | Iterable[Picture]) -> Found | Iterator[Found]:
        """The object of an image; of several images one after another, as they are asked for.

        GwmError: one cannot be read. TypeError: it is no image, and the message says what is.
        """
        if isinstance(images, ONE_IMAGE) or (isinstance(images, PIXELS) and images.ndim <= 3):
            return next(self._find([images]))
        if not isinstance(images, Iterable):
            raise TypeError(f"{WANTED}, not {type(images).__name__}.")
        return self._find(images)

    def _find(self, images: Iterable[Picture]) -> Iterator[Found]:
        remaining = iter(images)
        size = max(AT_ONCE, self.object_finder.batch_size)
        while some := [with_downscaled(each, self.limits) for each in islice(remaining, size)]:
            originals, downscaled = zip(*some, strict=True)
            predictions = self.object_finder.segment(downscaled, [image.shape[:2] for image in originals])
            for image, prediction in zip(originals, predictions, strict=True):
                yield Found(image, **vars(prediction))

    def __repr__(self) -> str:
        return f"<gwm model {self._name}: call it with an image>"


def load(
    model: str | Path | None = None, device: Literal["auto", "cpu", "cuda"] = "auto", **options: Any
) -> Finder:
    """Loads the built-in model, or one that `gwm segment`, `adapt` or `train` has learned; GwmError if there is none.

    Args:
        model: its folder, here or in a bucket, its name in an MLflow server as `models:/NAME/VERSION`, or a repository
            on the Hugging Face hub. None is the built-in general model.
        device: `auto` uses a GPU if there is one.
        options: `merge`, `refine`, `input_scales`, `precision`, `batch_size` and `decode` of `gwm segment`, as
            `refine={"colour_cut": False}`.
    """
    if unknown := sorted(options.keys() - {*OPTIONS}):
        raise GwmError(f"gwm.load has no option {unknown[0]}: it takes {', '.join(OPTIONS)}.")
    config = load_config(SegmentConfig, None, ["images=-", "output=-", *as_overrides(options)])
    where = ("cuda" if usable_gpus() else "cpu") if device == "auto" else device
    finder = open_object_finder(config, _open_model(None if model is None else str(model)), where)
    return Finder(finder, str(model or "(built-in)"), config.decode)


def _open_model(name: str | None) -> Model:
    if name is not None and (is_registered(name) or "://" in name or storage.is_folder(name)):
        with TemporaryDirectory(prefix="gwm-") as copy:
            return Model.open(model_folder(name, TrackingConfig(), copy))
    try:
        return (
            Model.of(general_segmenter(), "", "") if name is None else Model.open(str(fetch_segmenter(name)))
        )
    except ValueError as error:
        raise GwmError(str(error)) from error


def with_downscaled(image: Picture, limits: DecodeLimits = LIMITS) -> tuple[Image, Image]:
    """An image's pixels at full size and downscaled; a file is downscaled exactly as by `gwm segment`."""
    if isinstance(image, str | Path | bytes):
        pixels, downscaled = _opened(image if isinstance(image, bytes) else str(image), limits)
    else:
        pixels = pixels_of(image, limits)
        downscaled = encode_downscaled(pixels)
    return pixels, decode_image(downscaled)


def pixels_of(image: Picture, limits: DecodeLimits = LIMITS) -> Image:
    """RGB [H, W, 3], upright; GwmError if a file cannot be read, and TypeError for what is no image."""
    match image:
        case str() | Path():
            return _opened(str(image), limits)[0]
        case bytes():
            return _opened(image, limits)[0]
        case PIL.Image.Image() if image.mode[0] in "IF":  # more than 8 bits, which Pillow would cut off
            encoded = BytesIO()
            image.save(encoded, "TIFF")
            return _opened(encoded.getvalue(), limits)[0]
        case PIL.Image.Image():
            return np.array(exif_transpose(image).convert("RGB"))
        case torch.Tensor() if image.ndim == 3:
            return _checked(image.detach().cpu().movedim(0, 2).numpy(), image)
        case np.ndarray():
            return _checked(image if image.ndim == 3 else image[..., None], image)
    raise TypeError(f"{WANTED}, not {type(image).__name__}.")


def _checked(pixels: npt.NDArray[Any], given: npt.NDArray[Any] | torch.Tensor) -> Image:
    """Grey becomes RGB, and of transparency the colours remain."""
    if pixels.dtype != np.uint8 or pixels.ndim != 3 or pixels.shape[2] not in (1, 3, 4) or not pixels.size:
        dtype = str(given.dtype).removeprefix("torch.")
        raise TypeError(f"{WANTED}, not {type(given).__name__} {list(given.shape)} of {dtype}.")
    return np.ascontiguousarray(np.broadcast_to(pixels[..., :3], (*pixels.shape[:2], 3)))


def _opened(image: str | bytes, limits: DecodeLimits) -> tuple[Image, bytes]:
    """Decodes a path, a URL or a file's bytes, at full size and downscaled."""
    if isinstance(image, str) and storage.is_folder(image):
        raise UnreadableImageError(f"{image} is a folder: gwm.segment does all of it, or name its files.")
    try:
        if isinstance(image, bytes):
            return sandboxed(limits, decode_image_and_downscaled, "the image", image)
        return sandboxed(limits, read_image_and_downscaled, storage.absolute(image))
    except UnitError as error:
        reason = str(error)
        raise UnreadableImageError(f"{reason[:1].upper()}{reason[1:]}.") from error


add_former_names(__name__)
