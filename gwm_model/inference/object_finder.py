"""The predictor of a segmenter: `ObjectFinder.predict` is the network half of its inference.

1. The image, without letterboxing and resized to about its aspect ratio, passes the segmenter: K regions, and features.
2. The regions are merged into two sides, and one of them is the object (`merge.py`).
3. Parts that only move with the object are dropped (`stray_parts.py`).
4. A crop around a small object passes the segmenter a second time (`crop_refinement.py`).
5. The mask refiner, by default only for still images, fits the probability to the image's edges.

`postprocess` then makes the mask, on a CPU. A still image decides steps 2 and 3 for itself. A video decides them once
for each shot, from some of its frames, so that its masks agree. The residual head and linear probes need neither.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Self

import numpy as np
import torch
from jaxtyping import Bool, Float, Int64, UInt8
from torch import Tensor
from torch.nn import functional as F

from gwm_model.bars import WHOLE, Content, find_content
from gwm_model.config import InferencePrecision, MergeConfig
from gwm_model.cores import in_lists, on_device, survive_fork
from gwm_model.detector.inference import whole_views
from gwm_model.detector.settings import Calibration
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.image_io.decoding import decode_file, swapped
from gwm_model.images import (
    Downscaled,
    Image,
    InputSize,
    as_pixels,
    batches_by_key,
    digest_of,
    encode_downscaled,
    scaled_size,
)
from gwm_model.inference.crop_refinement import (
    CROP_SCALE,
    CROP_SHAPES,
    LARGEST_BEFORE_DECODER,
    LARGEST_CROP,
    refine_by_crops,
)
from gwm_model.inference.merge import (
    choose_foreground,
    drop_full_masks,
    foreground_probability,
    merge_by_border,
    merge_by_patches,
    merge_regions,
)
from gwm_model.inference.postprocess import NetworkOutput, only_near, postprocess
from gwm_model.inference.predictor import Features, VideoPredictor, pixels_of_tensor
from gwm_model.inference.predictor import Resized as Resized
from gwm_model.inference.predictor import default_batch_size as default_batch_size
from gwm_model.inference.stray_parts import drop_stray_parts, find_stray_parts
from gwm_model.inference.tiles import tiled_views, tiles_of, with_tiled_masks, with_tiled_view
from gwm_model.inference.transfer import outputs_on_cpu
from gwm_model.inference.uncrop import uncropped, without_bars
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.memory import in_halves
from gwm_model.networks.appearance import Appearance
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.precision import autocast, inference_precision, int8_obstacle, mixed_int8
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.decoder import decoded
from gwm_model.stills import Downscaler, input_size, shrink_quickly


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectFinder(VideoPredictor):
    """Finds the object in images and videos: a trained segmenter, with options for merging and refining its regions."""

    segmenter: Segmenter
    merge: MergeConfig = field(default_factory=MergeConfig)
    merger: Backbone | None = None
    """With merge.features=backbone, regions are merged by the features of this network."""
    cached_logits: Mapping[str, Float[Tensor, "i j"]] = field(default_factory=dict)
    """Precomputed patch logits of the linear probe, by `digest_of` the resized image; these skip the first pass."""
    with_instances: bool = True
    """Whether the instance head, if the segmenter has one, tells the objects of still images apart."""
    stills_as_frames: bool = False
    """Whether still images pass through a JPEG and keep their exact shapes, as they did in older outputs."""

    def __post_init__(self) -> None:
        supervision, config = self.segmenter.supervision, self.segmenter.config
        size = config.height_px, config.width_px
        refine = supervision.applied_to(self.refine, size) if supervision else self.refine.resolved()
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
        if self.tiles > 1 and decision is None:
            return self._predict_tiled(images, features, within)
        if resized is None:
            resized = [self.resize(each, still=decision is None) for each in images]
        contents = [*map(self.content_of, resized)]
        if any(content != WHOLE for content in contents):
            # Video frames may lack `images` if no step reads them.
            images = images if decision is None or self.refine.needs_image else ()
            resize = partial(self.resize, still=decision is None)
            images, resized, flow = without_bars(images, resized, flow, contents, resize)
        outputs = self._predict_coarse(resized, decision, flow, features, contents)
        probabilities = [output.probability for output in outputs]
        is_refined = self.refine.uses_decoder(still=decision is None)
        if self.refine.runs("crop_refinement"):
            largest = LARGEST_BEFORE_DECODER if is_refined and decision is None else LARGEST_CROP
            probabilities = refine_by_crops(
                probabilities, images, partial(self._predict_crops, decision), largest
            )
        if is_refined:
            for index, region in enumerate(within):
                if region is not None:
                    probabilities[index] = only_near(probabilities[index], contents[index].crop_maps(region))
            probabilities = decoded(resized, probabilities, self.refine, self._images_at_once)
        outputs = [
            replace(output, probability=own, is_refined=is_refined)
            for output, own in zip(outputs, probabilities, strict=True)
        ]
        return [*map(uncropped, outputs_on_cpu(outputs), contents)]

    def _predict_tiled(
        self, images: Sequence[Downscaled], features: Features, within: Sequence[np.ndarray | None]
    ) -> list[NetworkOutput]:
        """Runs `predict` on still images and on overlapping tiles of each; returns one merged output per image."""
        plain = replace(self, tiles=1, with_instances=True)
        small = [*map(plain.downscaler, map(as_pixels, images))]
        outputs = plain.predict(small, features=features, within=within)
        if not self.segmenter.finds_instances:
            closer = replace(plain, refine=replace(self.refine, remove_bars=False, crop_refinement=False))
            for some in in_lists(range(len(images)), -(-self.batch_size // self.tiles**2)):
                found = closer.predict([tile for at in some for tile in tiles_of(images[at], self.tiles)])
                for at, own in zip(some, in_lists(found, self.tiles**2), strict=True):
                    outputs[at] = with_tiled_masks(outputs[at], own, self.tiles)
            return outputs
        tile_sizes = [input_size(self.inputs, *as_pixels(image).shape[:2]) for image in small]
        views = tiled_views(self.extractor, images, tile_sizes, self.tiles)
        return [
            with_tiled_view(output, view, self.tiles) for output, view in zip(outputs, views, strict=True)
        ]

    @property
    def extractor(self) -> FeatureExtractor:
        """Runs the backbone alone, with this finder's precision and batch size."""
        return FeatureExtractor(self.segmenter, self.resolved_precision, self._images_at_once, self.progress)

    @property
    def downscaler(self) -> Downscaler:
        """Shrinks still images to the size at which `predict` and `postprocess` need them."""
        return Downscaler.of(self.inputs, self.refine, self.tiles, as_frames=self.stills_as_frames)

    def resize(self, image: Downscaled, *, still: bool, shapes: Sequence[float] | None = None) -> Resized:
        """Resizes an image to the network's input: a frame in its own shape, a still image in one of a few `shapes`."""
        if not still or self.stills_as_frames:
            return self.inputs.resize(image)
        pixels = as_pixels(image)
        size = input_size(self.inputs, pixels.shape[0], pixels.shape[1], shapes)
        return shrink_quickly(pixels, *size).transpose(2, 0, 1)

    def content_of(self, resized: Resized) -> Content:
        """Returns the part of an image inside its letterboxing, or all of it if `refine.remove_bars` is off."""
        return find_content(resized.transpose(1, 2, 0)) if self.refine.remove_bars else WHOLE

    def find(self, image: UInt8[Tensor, "3 H W"]) -> Bool[Tensor, "H W"]:
        """Returns the object's mask in an upright RGB image: the same mask that `gwm segment` writes for a PNG of it.

        Raises:
            ValueError: the image is not uint8, or has not three channels.
            FloatingPointError: the network's output is not finite.
        """
        survive_fork(self.device.type)
        _check(image[None])
        (prediction,) = self.segment(
            [self.downscaler(pixels_of_tensor(image))], [(image.shape[1], image.shape[2])]
        )
        return torch.from_numpy(prediction.mask)

    def find_in_video(
        self, frames: UInt8[Tensor, "T 3 H W"], anchor_frames: int = 16
    ) -> Bool[Tensor, "T H W"]:
        """Returns the object's mask in every frame; `anchor_frames` sample frames choose each shot's foreground.

        They are what `gwm segment` writes for a folder with these frames, if it has no more than 512. The frames of a
        video file are resized by FFmpeg there, before their colours are converted to RGB, which can change pixels along
        the edges. Raises as `find`.
        """
        survive_fork(self.device.type)
        _check(frames)
        images, masks = [encode_downscaled(pixels_of_tensor(frame)) for frame in frames], []
        size_px = frames.shape[2], frames.shape[3]
        resized = [self.inputs.resize(pixels_of_tensor(frame)) for frame in frames]
        shots = [(slice(None), VideoDecision.second_region(self.device))]
        if self.needs_anchors:
            shots = [*self.decide_shots(torch.from_numpy(np.stack(resized)), anchor_frames)]
        for shot, decision in shots:
            outputs = self.predict(images[shot], resized[shot], decision=decision)
            for output, image in zip(outputs, images[shot], strict=True):
                masks.append(postprocess(output, size_px, image, self.refine, device=str(self.device)).mask)
        return torch.from_numpy(np.stack(masks))

    def merges_regions(self, *, still: bool) -> bool:
        """Returns whether the object must be chosen among the regions, as for MaskFormer and the U-Net."""
        return not self.segmenter.finds_objects(still=still)

    def decide_by_anchors(self, anchors: UInt8[Tensor, "B 3 h w"]) -> VideoDecision:
        """Chooses a shot's foreground regions from sample frames at the network's input size."""
        if not self.needs_anchors:
            return VideoDecision.second_region(self.device)
        frames = anchors.cpu().numpy()
        pictures = self.content_of(frames[len(frames) // 2]).crop_maps(frames)
        regions, features = self.regions(torch.from_numpy(pictures))
        decision = self.decide(regions, features)
        # A GPU needs less time for these frames than a CPU for the digests of all.
        if self.device.type != "cpu":
            return decision
        known = {
            digest_of(picture): (regions[index], features[index]) for index, picture in enumerate(pictures)
        }
        return replace(decision, anchors=known)

    def _predict_coarse(
        self,
        resized: Sequence[Resized],
        decision: VideoDecision | None,
        flow: FrameFlow | None,
        features: Features,
        contents: Sequence[Content] | None,
    ) -> list[NetworkOutput]:
        """Runs one pass of the network; probabilities stay on the device. Crops, without `contents`, get no objects."""
        probe = self.segmenter.object_probe if contents else None
        with_views = (
            bool(contents) and decision is None and self.with_instances and self.segmenter.finds_instances
        )
        with_maps = features == "all" or probe is not None or with_views

        def predict_batch(indices: list[int]) -> dict[int, NetworkOutput]:
            batch = torch.from_numpy(np.stack([resized[index] for index in indices]))
            if decision is not None and decision.anchors and contents and not with_maps:
                regions, compared, *maps = decision.regions_of(batch, partial(self._forward, still=False))
            else:
                regions, compared, *maps = self._forward(batch, still=decision is None, with_maps=with_maps)
            if decision is None:
                objects = self._unless_full(self.object_probability(regions, compared))
            else:
                objects = decision.probability(
                    regions, compared, flow and (flow[0][indices], flow[1][indices])
                )
            kept = [None] * len(indices) if features == "none" else compared
            scores = [None] * len(indices) if probe is None else probe.object_score(maps[-1])[:, 0]
            kept_maps = maps if features == "all" else []
            windows = [contents[index].window for index in indices] if contents else []
            views = whole_views(self.segmenter, maps, windows) if with_views else [None] * len(indices)
            rows = zip(indices, scores, views, regions, kept, objects, *kept_maps, strict=True)
            return {
                index: NetworkOutput(
                    masks, own, probability, tuple(own_maps), object_score=score, raw_objects=view
                )
                for index, score, view, masks, own, probability, *own_maps in rows
            }

        outputs = self._cached(resized) if self.cached_logits and decision is None and not with_maps else {}
        missing = {index: image.shape for index, image in enumerate(resized) if index not in outputs}
        for some in on_device(self.device, predict_batch, batches_by_key(missing, self._images_at_once)):
            outputs |= some
            if self.progress:
                self.progress(len(some))
        return [outputs[index] for index in range(len(resized))]

    def _predict_crops(self, decision: VideoDecision | None, crops: Sequence[Image]) -> list[Tensor]:
        factor = CROP_SCALE if decision is None else 1.0
        closer = replace(self, input_scales=[factor * scale for scale in self.input_scales], cached_logits={})
        resized = [closer.resize(each, still=decision is None, shapes=CROP_SHAPES) for each in crops]
        outputs = closer._predict_coarse(resized, decision, None, "none", contents=None)
        return [output.probability for output in outputs]

    def _cached(self, resized: Sequence[Resized]) -> dict[int, NetworkOutput]:
        outputs = {}
        for index, image in enumerate(resized):
            if (logits := self.cached_logits.get(digest_of(image))) is not None:
                regions = LinearProbe.regions(logits.float().to(self.device)[None, None]).softmax(1)
                outputs[index] = NetworkOutput(regions[0], None, self._unless_full(regions[:, 1])[0])
        return outputs

    def _unless_full(self, probability: Float[Tensor, "B h w"]) -> Float[Tensor, "B h w"]:
        return drop_full_masks(probability) if self.merge.drop_full_masks else probability

    @property
    def resolved_precision(self) -> InferencePrecision:
        """The precision in use, never `auto`; ValueError if int8 is asked for and impossible."""
        return inference_precision(self.segmenter, self.device, self.precision)

    @property
    def _images_at_once(self) -> int:
        """The batch size in use: 1 in int8, where quantisation would amplify the rounding that depends on a batch."""
        return 1 if self.resolved_precision == "int8" else self.batch_size

    def int8_obstacle(self, device: str) -> str | None:
        """Returns an error message that says why the segmenter cannot run in int8 on a device, or None if it can."""
        return int8_obstacle(self.segmenter, device)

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

    def to(self, device: str) -> Self:
        """Moves the segmenter to a device, for all finders that share it."""
        self.segmenter.to(device)
        return self

    @property
    def device(self) -> torch.device:
        """The device that holds the segmenter."""
        return next(self.segmenter.parameters()).device

    @property
    def input_size(self) -> tuple[int, int]:
        """Height and width in pixels of the network's largest input, for images of the configured shape."""
        return self.inputs.size

    @property
    def inputs(self) -> InputSize:
        """The rule that gives the network's input size for an image of any shape, at the largest input scale."""
        return self.segmenter.inputs(max(self.input_scales))

    def regions(
        self, images: UInt8[Tensor, "B 3 H W"], *, still: bool = False
    ) -> tuple[Float[Tensor, "B K h w"], Float[Tensor, "B C i j"]]:
        """Returns images' soft masks of K regions, and a feature map; raises FloatingPointError if not finite."""
        parts = on_device(
            self.device, partial(self._forward, still=still), torch.split(images, self._images_at_once)
        )
        masks, features = zip(*parts, strict=True)
        return torch.cat(masks), torch.cat(features)

    def _forward(
        self, batch: UInt8[Tensor, "B 3 H W"], *, still: bool, with_maps: bool = False
    ) -> list[Tensor]:
        """Returns one batch's region probabilities, the features for merging them, and optionally all feature maps."""
        precision = self.resolved_precision
        # Without the decoder, masks keep the rounding that outputs of earlier versions have.
        is_mixed = (self.precision, precision) == ("auto", "int8") and self.refine.uses_decoder(still=still)

        @torch.inference_mode()
        def forward(images: UInt8[Tensor, "b 3 H W"]) -> list[Tensor]:
            # Another memory order would change the rounding.
            pixels = images.to(self.device).clone(memory_format=torch.contiguous_format)
            with mixed_int8() if is_mixed else autocast(self.device, precision):
                logits, maps = self.segmenter.forward_scales(pixels, self.input_scales, still=still)
                compared = (
                    self.segmenter.compared_features(maps)
                    if self.merger is None or self.segmenter.finds_objects(still=still)
                    else self._features(self.merger, pixels)
                )
            if not torch.isfinite(logits).all():
                raise FloatingPointError("the segmenter returned values that are not finite")
            return [logits.softmax(1), compared.float(), *(maps if with_maps else ())]

        return [torch.cat(parts) for parts in zip(*in_halves(batch, forward), strict=True)]

    def _features(self, merger: Backbone, images: UInt8[Tensor, "B 3 H W"]) -> Float[Tensor, "B C i j"]:
        """Runs `merger`, a separate backbone whose features group the regions; returns its deepest feature map."""
        height, width = images.shape[2:]
        size = scaled_size((height, width), max(1.0, self.merge.height_px / height), merger.multiple_px)
        deepest: Tensor = merger(
            F.interpolate(images.float() / 255, size=size, mode="bilinear", antialias=True)
        )[-1]
        return deepest.float()

    @property
    def _knows_appearance(self) -> bool:
        """Whether the features encode appearance; those of a network trained from scratch only encode motion."""
        return self.segmenter.backbone is not None or self.merger is not None

    @property
    def _learned_appearance(self) -> Appearance | None:
        """The feature whitening fitted in training; None in older models, or if another backbone groups regions."""
        return self.segmenter.appearance if self.merger is None else None

    def cut(
        self, masks: Float[Tensor, "B K h w"], features: Tensor, video_ids: Tensor | None = None
    ) -> Int64[Tensor, "B K"]:
        """Returns each region's side, 0 or 1, in the cut that suits this segmenter and the options of merging."""
        if self.segmenter.reduction is not None and self.merge.allows_patches:
            return merge_by_patches(masks, features, video_ids)
        return merge_regions(masks, features, video_ids, self.merge.method)

    def sides(
        self,
        masks: Float[Tensor, "B K h w"],
        features: Float[Tensor, "B C i j"],
        video_ids: Int64[Tensor, " B"] | None = None,
    ) -> tuple[Int64[Tensor, "B K"], Int64[Tensor, " B"]]:
        """Splits the regions in two; returns each region's side (0 or 1), and the side that is the object.

        Without features of appearance, the regions that stay away from the image border are the object; where there are
        none, the cut of `merge_regions` decides.
        """
        labels = self.cut(masks, features, video_ids)
        if not self._knows_appearance:
            labels = merge_by_border(masks, labels, video_ids)
        return labels, choose_foreground(masks, labels, video_ids)

    def decide(self, masks: Float[Tensor, "B K h w"], features: Float[Tensor, "B C i j"]) -> VideoDecision:
        """Chooses from a shot's sample frames which regions are the object, and which parts only move with it."""
        if not self.needs_anchors:
            return VideoDecision.second_region(masks.device)
        video_ids = torch.zeros(len(masks), dtype=torch.int64, device=masks.device)
        labels, object_is = self.sides(masks, features, video_ids)
        whole = VideoDecision(labels[0], object_is[0], None)
        if not (self.merge.drop_stray_parts and self._knows_appearance):
            return whole
        appearance = self._learned_appearance or Appearance.of(features)
        objects = whole.probability(masks, features)
        return replace(whole, stray=find_stray_parts(objects, features, appearance))

    def object_probability(
        self, masks: Float[Tensor, "B K h w"], features: Float[Tensor, "B C i j"]
    ) -> Float[Tensor, "B h w"]:
        """Returns the object's probability in still images, choosing each one's foreground regions independently."""
        if self.segmenter.finds_objects(still=True):
            return masks[:, 1]
        objects, learned = [], self._learned_appearance
        size = self.batch_size if learned else 1  # without learned appearance, each image teaches its own
        for some, maps in zip(torch.split(masks, size), torch.split(features, size), strict=True):
            whole = foreground_probability(some, *self.sides(some, maps))
            if self.merge.drop_stray_parts and self._knows_appearance:
                whole = drop_stray_parts(whole, maps, learned or Appearance.of(maps))
            objects.append(whole)
        return torch.cat(objects)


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


def _check(images: UInt8[Tensor, "B 3 H W"]) -> None:
    if images.dtype != torch.uint8 or images.ndim != 4 or images.shape[1] != 3:
        raise ValueError(f"images are uint8 RGB [3, H, W], not {images.dtype} {list(images.shape[1:])}.")
