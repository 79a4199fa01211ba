"""The predictor of a segmenter: `ObjectFinder.predict` is the network half of its inference.

1. The image is resized to about its aspect ratio, and loses its letterboxing (`uncrop.py`).
2. The segmenter proposes K regions, which are merged into object and background (`region_predictor.py`).
3. A crop around a small object takes step 2 a second time (`crop_refinement.py`).
4. The mask refiner, by default only for still images, fits the probability to the image's edges.

`postprocess` then makes the mask, on a CPU. Step 2 is the paper's inference, and can be read alone. This module also
adds what only some models have: an object score, the instance head's output, and tiles (`tiles.py`).
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

import numpy as np
import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor

from gwm_model.bars import WHOLE, Content
from gwm_model.config import InferencePrecision
from gwm_model.cores import in_lists, on_device, survive_fork
from gwm_model.detector.inference import whole_views
from gwm_model.detector.interface import NetworkOutput
from gwm_model.detector.settings import Calibration
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.image_io.decoding import decode_file, swapped
from gwm_model.images import Downscaled, Image, as_pixels, batches_by_key, digest_of, encode_downscaled
from gwm_model.inference.crop_refinement import (
    CROP_SCALE,
    CROP_SHAPES,
    LARGEST_CROP,
    LARGEST_CROP_BEFORE_REFINER,
    refine_by_crops,
)
from gwm_model.inference.keyframes import carried_outputs, predict_keyframes
from gwm_model.inference.merge import drop_full_masks
from gwm_model.inference.postprocess import only_near, postprocess
from gwm_model.inference.predictor import Features, Resized, default_batch_size, pixels_of_tensor
from gwm_model.inference.region_predictor import RegionPredictor
from gwm_model.inference.tiles import tiled_views, tiles_of, with_tiled_masks, with_tiled_view
from gwm_model.inference.transfer import outputs_on_cpu
from gwm_model.inference.uncrop import flow_without_bars, images_without_bars, uncropped
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.precision import floating_dtype
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.carrying import FrameMotion
from gwm_model.postprocessing.decoder import decoded
from gwm_model.stills import Downscaler, input_size, shrink_quickly

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectFinder(RegionPredictor):
    """Finds the object in images and videos: a trained segmenter, with options for merging and refining its regions."""

    cached_logits: Mapping[str, Float[Tensor, "i j"]] = field(default_factory=dict)
    """Precomputed patch logits of the linear probe, by `digest_of` the resized image; these skip the first pass."""
    with_instances: bool = True
    """Whether the instance head, if the segmenter has one, tells the objects of still images apart."""

    def __post_init__(self) -> None:
        supervision = self.segmenter.supervision
        input_px = (self.segmenter.config.height_px, self.segmenter.config.width_px)
        refine = supervision.applied_to(self.refine, input_px) if supervision else self.refine.resolved()
        object.__setattr__(self, "refine", refine)

    def predict(
        self,
        images: Sequence[Downscaled],
        resized: Sequence[Resized] | None = None,
        *,
        decision: VideoDecision | None = None,
        flow: FrameFlow | None = None,
        features: Features = "none",
        within: Sequence[Bool[np.ndarray, "H W"] | None] = (),
    ) -> list[NetworkOutput]:
        """Runs the segmenter on still images or on frames of one shot; see `VideoPredictor.predict`."""
        survive_fork(self.device.type)
        still = decision is None
        if still and self.tiles > 1:
            return self._predict_tiled(images, features, within)
        if resized is None:
            resized = [self.resize(image, still=still) for image in images]
        contents = [self.content_of(image) for image in resized]
        if any(content != WHOLE for content in contents):
            if not still and not self.refine.needs_image:
                images = ()  # video frames may lack them if no step reads them
            images, resized = images_without_bars(
                images, resized, contents, partial(self.resize, still=still)
            )
            if flow is not None:
                flow = flow_without_bars(flow, contents)

        outputs = self._predict_coarse(resized, decision, flow, features, contents)
        if self.refine.runs("crop_refinement"):
            outputs = self._refine_by_crops(outputs, images, decision)
        if self.refine.uses_decoder(still=still):
            outputs = self._run_mask_refiner(outputs, resized, contents, within)
        outputs = outputs_on_cpu(outputs)
        return [uncropped(output, content) for output, content in zip(outputs, contents, strict=True)]

    def _predict_coarse(
        self,
        resized: Sequence[Resized],
        decision: VideoDecision | None,
        flow: FrameFlow | None,
        features: Features,
        contents: Sequence[Content],
    ) -> list[NetworkOutput]:
        """Runs the network's first pass, on whole images; the outputs stay on the device."""
        still = decision is None
        runs_instance_head = still and self.with_instances and self.finds_instances
        needs_maps = features in ("deepest", "all") or self.has_object_score or runs_instance_head

        def predict_batch(batch: Tensor, indices: list[int]) -> list[NetworkOutput]:
            regions, compared, *maps = self._forward_or_reuse(batch, decision, with_maps=needs_maps)
            probabilities = self._merged(regions, compared, decision, _flow_of_frames(flow, indices))
            outputs = _split_batch(regions, probabilities, compared, maps, features)
            outputs = self._with_object_scores(outputs, maps)
            if runs_instance_head:
                outputs = self._with_raw_objects(outputs, maps, [contents[index] for index in indices])
            return outputs

        by_index: dict[int, NetworkOutput] = {}
        if still and self.cached_logits and not needs_maps:
            by_index = self._cached_outputs(resized)
        missing = {index: image for index, image in enumerate(resized) if index not in by_index}
        by_index |= self._map_batches(predict_batch, missing)
        return [by_index[index] for index in range(len(resized))]

    def _merged(
        self,
        regions: Float[Tensor, "B K h w"],
        features: Float[Tensor, "B C i j"],
        decision: VideoDecision | None,
        flow: FrameFlow | None = None,
    ) -> Float[Tensor, "B h w"]:
        """Merges regions into the object's probability: by a shot's decision, or else for each still image alone."""
        if decision is not None:
            return self.probability_in_shot(regions, features, decision, flow)
        return self._without_full_masks(self.object_probability(regions, features))

    def _without_full_masks(self, probability: Float[Tensor, "B h w"]) -> Float[Tensor, "B h w"]:
        """Empties the masks that fill their image, unless `merge.drop_full_masks` is off."""
        return drop_full_masks(probability) if self.merge.drop_full_masks else probability

    def _with_object_scores(self, outputs: list[NetworkOutput], maps: list[Tensor]) -> list[NetworkOutput]:
        """Adds each image's `object_score` to a batch's outputs, if the segmenter has an object probe."""
        probe = self.segmenter.object_probe
        if probe is None:
            return outputs
        scores = probe.object_score(maps[-1])[:, 0]
        return [replace(output, object_score=score) for output, score in zip(outputs, scores, strict=True)]

    def _with_raw_objects(
        self, outputs: list[NetworkOutput], maps: list[Tensor], contents: Sequence[Content]
    ) -> list[NetworkOutput]:
        """Runs the instance head on a batch's feature maps, and adds its results to the batch's outputs."""
        views = whole_views(self.segmenter, maps, [content.window for content in contents])
        return [replace(output, raw_objects=view) for output, view in zip(outputs, views, strict=True)]

    def _cached_outputs(self, resized: Sequence[Resized]) -> dict[int, NetworkOutput]:
        """Returns the first pass's outputs for the images that `cached_logits` has, by their indices."""
        outputs = {}
        for index, image in enumerate(resized):
            logits = self.cached_logits.get(digest_of(image))
            if logits is not None:
                regions = LinearProbe.regions(logits.float().to(self.device)[None, None]).softmax(1)
                probability = self._without_full_masks(regions[:, 1])
                outputs[index] = NetworkOutput(regions[0], None, probability[0])
        return outputs

    def _map_batches(
        self, predict_batch: Callable[[Tensor, list[int]], Iterable[Result]], images: Mapping[int, Resized]
    ) -> dict[int, Result]:
        """Calls `predict_batch` with batches of equally shaped images and their indices; returns results by index."""

        def run(indices: list[int]) -> dict[int, Result]:
            batch = torch.from_numpy(np.stack([images[index] for index in indices]))
            return dict(zip(indices, predict_batch(batch, indices), strict=True))

        shapes = {index: image.shape for index, image in images.items()}
        results: dict[int, Result] = {}
        for batch_results in on_device(self.device, run, batches_by_key(shapes, self._images_at_once)):
            results |= batch_results
            if self.progress:
                self.progress(len(batch_results))
        return results

    def _refine_by_crops(
        self, outputs: list[NetworkOutput], images: Sequence[Downscaled], decision: VideoDecision | None
    ) -> list[NetworkOutput]:
        """Returns the outputs with the probabilities of small objects refined by a second pass on crops."""
        largest = LARGEST_CROP
        if decision is None and self.refine.uses_decoder(still=True):
            largest = LARGEST_CROP_BEFORE_REFINER
        coarse = [output.probability for output in outputs]
        refined = refine_by_crops(coarse, images, partial(self._predict_crops, decision), largest)
        return [
            replace(output, probability=probability)
            for output, probability in zip(outputs, refined, strict=True)
        ]

    def _predict_crops(self, decision: VideoDecision | None, crops: Sequence[Image]) -> list[Tensor]:
        """Returns the object's probability in each crop, which the network sees enlarged."""
        still = decision is None
        factor = CROP_SCALE if still else 1.0
        crop_finder = replace(self, input_scales=[factor * scale for scale in self.input_scales])

        def predict_batch(batch: Tensor, _indices: list[int]) -> Sequence[Tensor]:
            regions, features = crop_finder._forward(batch, still=still)
            return self._merged(regions, features, decision).unbind()

        resized = [crop_finder.resize(crop, still=still, shapes=CROP_SHAPES) for crop in crops]
        by_index = self._map_batches(predict_batch, dict(enumerate(resized)))
        return [by_index[index] for index in range(len(crops))]

    def _run_mask_refiner(
        self,
        outputs: list[NetworkOutput],
        resized: Sequence[Resized],
        contents: Sequence[Content],
        within: Sequence[np.ndarray | None],
    ) -> list[NetworkOutput]:
        """Returns the outputs with probabilities that follow the images' edges, near their regions of interest."""
        coarse = [output.probability for output in outputs]
        for index, region_of_interest in enumerate(within):
            if region_of_interest is not None:
                coarse[index] = only_near(coarse[index], contents[index].crop_maps(region_of_interest))
        dtype = floating_dtype(self.device, self.precision)
        refined = decoded(resized, coarse, self.refine, self._images_at_once, dtype)
        return [
            replace(output, probability=probability, is_refined=True)
            for output, probability in zip(outputs, refined, strict=True)
        ]

    def _predict_tiled(
        self, images: Sequence[Downscaled], features: Features, within: Sequence[np.ndarray | None]
    ) -> list[NetworkOutput]:
        """Runs `predict` on still images and on overlapping tiles of each; returns one merged output per image."""
        untiled = replace(self, tiles=1, with_instances=True)
        downscale = untiled.downscaler
        small_images = [downscale(as_pixels(image)) for image in images]
        outputs = untiled.predict(small_images, features=features, within=within)
        if not self.finds_instances:
            self._add_masks_of_tiles(outputs, images)
            return outputs
        tile_sizes = [input_size(self.inputs, *as_pixels(image).shape[:2]) for image in small_images]
        views = tiled_views(self.extractor, images, tile_sizes, self.tiles)
        return [
            with_tiled_view(output, view, self.tiles) for output, view in zip(outputs, views, strict=True)
        ]

    def _add_masks_of_tiles(self, outputs: list[NetworkOutput], images: Sequence[Downscaled]) -> None:
        """Segments the tiles of each image, and adds their objects to its entry of `outputs`, in place."""
        refine = replace(self.refine, remove_bars=False, crop_refinement=False)
        tile_finder = replace(self, tiles=1, refine=refine)
        tiles_per_image = self.tiles**2
        images_per_batch = math.ceil(self.batch_size / tiles_per_image)
        for indices in in_lists(range(len(images)), images_per_batch):
            batch_outputs = tile_finder.predict(
                [tile for index in indices for tile in tiles_of(images[index], self.tiles)]
            )
            for index, tile_outputs in zip(indices, in_lists(batch_outputs, tiles_per_image), strict=True):
                outputs[index] = with_tiled_masks(outputs[index], tile_outputs, self.tiles)

    @property
    def extractor(self) -> FeatureExtractor:
        """Runs the backbone alone, with this finder's precision and batch size."""
        return FeatureExtractor(self.segmenter, self.resolved_precision, self._images_at_once, self.progress)

    @property
    def downscaler(self) -> Downscaler:
        """Shrinks still images to the size at which `predict` and `postprocess` need them."""
        return Downscaler.of(self.inputs, self.refine, self.tiles)

    def resize(self, image: Downscaled, *, still: bool, shapes: Sequence[float] | None = None) -> Resized:
        """Resizes an image to the network's input: a frame in its own shape, a still image in one of a few `shapes`."""
        if not still:
            return self.inputs.resize(image)
        pixels = as_pixels(image)
        size = input_size(self.inputs, pixels.shape[0], pixels.shape[1], shapes)
        return shrink_quickly(pixels, *size).transpose(2, 0, 1)

    def find(self, image: UInt8[Tensor, "3 H W"]) -> Bool[Tensor, "H W"]:
        """Returns the object's mask in an upright RGB image: the same mask that `gwm segment` writes for a PNG of it.

        Raises:
            ValueError: the image is not uint8, or has not three channels.
            FloatingPointError: the network's output is not finite.
        """
        survive_fork(self.device.type)
        _require_uint8_rgb(image[None])
        size_px = (image.shape[1], image.shape[2])
        (prediction,) = self.segment([self.downscaler(pixels_of_tensor(image))], [size_px])
        return torch.from_numpy(prediction.mask)

    def find_in_video(
        self, frames: UInt8[Tensor, "T 3 H W"], anchor_frames: int = 16, *, every_frame: bool = False
    ) -> Bool[Tensor, "T H W"]:
        """Returns the object's mask in every frame; `anchor_frames` sample frames choose each shot's foreground.

        They are what `gwm segment` writes for a folder with these frames, if it has no more than 512. The frames of a
        video file are resized by FFmpeg there, before their colours are converted to RGB, which can change pixels along
        the edges. `every_frame` is that command's option. Raises as `find`.
        """
        survive_fork(self.device.type)
        _require_uint8_rgb(frames)
        images = [encode_downscaled(pixels_of_tensor(frame)) for frame in frames]
        size_px = frames.shape[2], frames.shape[3]
        resized = [self.inputs.resize(pixels_of_tensor(frame)) for frame in frames]
        outputs = []
        if self.needs_anchors:
            for shot, decision in self.decide_shots(torch.from_numpy(np.stack(resized)), anchor_frames):
                outputs += self.predict(images[shot], resized[shot], decision=decision)
        elif every_frame or not self.refine.allows_keyframes:
            outputs = self.predict(images, resized, decision=VideoDecision.second_region(self.device))
        else:
            motion = FrameMotion.of(resized, range(len(resized)))
            anywhere = [None] * len(resized)
            of_keyframes = predict_keyframes(self, motion, images, resized, anywhere)
            outputs = carried_outputs(motion, of_keyframes, images, self.refine, anywhere)
        masks = [
            postprocess(output, size_px, image, self.refine, device=str(self.device)).mask
            for output, image in zip(outputs, images, strict=True)
        ]
        return torch.from_numpy(np.stack(masks))

    @property
    def finds_instances(self) -> bool:
        """Whether the segmenter has an instance head."""
        return self.segmenter.finds_instances

    @property
    def calibration(self) -> Calibration:
        """The instance head's threshold and scale."""
        return self.segmenter.calibration

    @property
    def has_object_score(self) -> bool:
        """Whether the segmenter has a linear probe of the objects in its training videos."""
        return self.segmenter.object_probe is not None

    @property
    def has_backbone(self) -> bool:
        """Whether the segmenter has a backbone, as all but the U-Net do."""
        return self.segmenter.backbone is not None


def load_object_finder(name: Path | str, device: torch.device | str = "cpu") -> ObjectFinder:
    """Loads an object finder with the default config of `gwm segment`. Raises ValueError if there is no segmenter.

    `name` is a folder that `gwm train` wrote, or else a repository on the Hugging Face hub.
    """
    return default_finder(Segmenter.from_pretrained(name, device=device))


def default_finder(segmenter: Segmenter, precision: InferencePrecision = "auto") -> ObjectFinder:
    """Returns the finder with which `gwm segment write_objects=true` runs a segmenter by default."""
    batch_size = default_batch_size(next(segmenter.parameters()).device)
    return ObjectFinder(
        segmenter=segmenter, batch_size=batch_size, precision=precision, tiles=segmenter.default_tiles
    )


def read_image(path: Path | str, *, tiff_axes: str | None = None) -> UInt8[Tensor, "3 H W"]:
    """Reads an image for `ObjectFinder.find`, as RGB rotated by its EXIF data. Raises ValueError if that fails.

    `tiff_axes`, such as CYX, names the axes of a TIFF, as the option decode.tiff_axes does.
    """
    bgr = decode_file(str(path), Path(path).read_bytes(), tiff_axes=tiff_axes)
    return torch.from_numpy(swapped(bgr)).permute(2, 0, 1)


def _flow_of_frames(flow: FrameFlow | None, indices: list[int]) -> FrameFlow | None:
    """Returns the flow of the frames with these indices, or None without flow."""
    if flow is None:
        return None
    vectors, exists = flow
    return vectors[indices], exists[indices]


def _split_batch(
    regions: Float[Tensor, "B K h w"],
    probabilities: Float[Tensor, "B h w"],
    compared: Float[Tensor, "B C i j"],
    maps: list[Tensor],
    features: Features,
) -> list[NetworkOutput]:
    """Returns one output for each image of a batch, with only the feature maps that `features` asks for."""
    kept_maps = maps if features == "all" else []
    kept_features = maps[-1].float() if features == "deepest" else compared
    return [
        NetworkOutput(
            regions=regions[index],
            features=None if features == "none" else kept_features[index],
            probability=probabilities[index],
            maps=tuple(feature_map[index] for feature_map in kept_maps),
        )
        for index in range(len(regions))
    ]


def _require_uint8_rgb(images: UInt8[Tensor, "B 3 H W"]) -> None:
    if images.dtype != torch.uint8 or images.ndim != 4 or images.shape[1] != 3:
        raise ValueError(f"images are uint8 RGB [3, H, W], not {images.dtype} {list(images.shape[1:])}.")
