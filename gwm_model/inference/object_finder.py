"""The predictor of a segmenter, which runs `MaskNetwork` on images of any shapes.

1. An image loses its letterboxing, and joins a batch of its shape (`batches.py`).
2. The batch passes the network (`network.py`), the object probe and the instance head, all on their device.
3. `predict` brings back the probabilities. From a GPU, `predict_masks` brings back only run lengths and scores.

Tiles are added afterwards (`tiles.py`).
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self, TypeVar

import numpy as np
import torch
from jaxtyping import Bool, Float, Int64, UInt8
from torch import Tensor

from gwm_model.config import InferencePrecision, MergeConfig, SegmenterConfig
from gwm_model.cores import in_lists, on_device, survive_fork
from gwm_model.detector.interface import ModelOutput, NetworkOutput
from gwm_model.detector.settings import Calibration
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.devices.cuda_settings import cuda_settings
from gwm_model.devices.memory import in_halves
from gwm_model.devices.plan import Arithmetic, plan_for
from gwm_model.devices.transfer import upload
from gwm_model.image_io.decoding import decode_file, swapped
from gwm_model.images import (
    Downscaled,
    Image,
    InputSize,
    as_pixels,
    batches_by_key,
    digest_of,
    downscaled,
)
from gwm_model.inference.batches import Computed, prepare, upload_batch
from gwm_model.inference.network import (
    MaskNetwork,
    Regions,
    as_images,
    require_finite,
)
from gwm_model.inference.postprocess import postprocess
from gwm_model.inference.predictor import Features, Resized, VideoPredictor, Watched, pixels_of_tensor
from gwm_model.inference.region_merger import RegionMerger
from gwm_model.inference.tiles import tiled_views, tiles_of, with_tiled_masks, with_tiled_view
from gwm_model.inference.uncrop import flow_without_bars
from gwm_model.inference.video import decide_shots, predict_video
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.precision import floating_dtype, inference_precision, int8_obstacle
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.carrying import FrameMotion
from gwm_model.postprocessing.colour_cut import resized
from gwm_model.postprocessing.decoder import load_decoder
from gwm_model.stills import Downscaler, input_size, shrink_quickly

Output = TypeVar("Output")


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
    cuts_frames: bool = True
    """As in `MaskNetwork`."""
    crop_scale: float = 1.0
    """As in `MaskNetwork`, but less for a model with a larger input than the default, and 1 beside `input_scales`.

    Only the default head takes this scale: the built-in model gains nothing by a larger input, and a model that was
    fitted to examples has chosen its size.
    """

    def __post_init__(self) -> None:
        supervision = self.segmenter.supervision
        input_px = (self.segmenter.config.height_px, self.segmenter.config.width_px)
        refine = supervision.applied_to(self.refine, input_px) if supervision else self.refine.resolved()
        object.__setattr__(self, "refine", refine)

    def predict(
        self,
        images: Sequence[Downscaled],
        *,
        decision: VideoDecision | None = None,
        flow: FrameFlow | None = None,
        features: Features = "none",
        within: Watched = (),
    ) -> list[NetworkOutput]:
        """Runs the segmenter on still images or on frames of one shot; see `VideoPredictor.predict`."""
        if decision is None and self.tiles > 1:
            return self._predict_tiled(images, features, within)
        return self._in_batches(images, Computed.with_maps, decision, flow, features, within)

    def predict_masks(
        self,
        images: Sequence[Downscaled],
        sizes_px: Sequence[tuple[int, int]],
        *,
        decision: VideoDecision | None = None,
        flow: FrameFlow | None = None,
        features: Features = "none",
        within: Watched = (),
        **_options: Any,
    ) -> Sequence[ModelOutput]:
        """Finishes the masks on a GPU, unless tiles, regions of interest or the CRF need their maps."""
        still = decision is None
        has_later_steps = self.refine.needs_image and not self.network.refines(still=still)
        needs_maps = has_later_steps or (still and self.tiles > 1) or any(each is not None for each in within)
        if needs_maps or self.device.type == "cpu":
            return self.predict(images, decision=decision, flow=flow, features=features, within=within)
        return self._in_batches(images, lambda batch: batch.with_runs(sizes_px), decision, flow, features)

    def _in_batches(
        self,
        images: Sequence[Downscaled],
        finish: Callable[[Computed], list[Output]],
        decision: VideoDecision | None,
        flow: FrameFlow | None,
        features: Features,
        within: Watched = (),
    ) -> list[Output]:
        """Runs the network on batches of equally shaped images; returns what `finish` makes of each, in their order."""
        survive_fork(self.device.type)
        still = decision is None
        network = self.network
        runs_instance_head = still and self.with_instances and self.finds_instances
        needs_maps = features in ("deepest", "all") or self.has_object_score or runs_instance_head
        known = self.cached_logits if features == "none" and not needs_maps else None
        inputs = self.inputs
        prepared = [
            prepare(place, as_pixels(image), inputs, self.refine, still=still, known_logits=known)
            for place, image in enumerate(images)
        ]
        if flow is not None:
            flow = flow_without_bars(flow, [image.content for image in prepared])

        @torch.inference_mode()
        def compute(indices: list[int]) -> list[Output]:
            some = [prepared[index] for index in indices]
            result = network(upload_batch(some, self.device, decision, flow, within), needs_maps=needs_maps)
            return finish(
                Computed(some, result, self.segmenter, features, runs_instance_head=runs_instance_head)
            )

        def compute_within_memory(indices: list[int]) -> dict[int, Output]:
            outputs = [output for part in in_halves(indices, compute) for output in part]
            return dict(zip(indices, outputs, strict=True))

        batches = batches_by_key({image.place: image.batch_key for image in prepared}, self._images_at_once)
        by_index: dict[int, Output] = {}
        with cuda_settings(self.device):
            for outputs in on_device(self.device, compute_within_memory, batches):
                by_index |= outputs
                if self.progress:
                    self.progress(len(outputs))
        return [by_index[index] for index in range(len(images))]

    def _predict_tiled(
        self, images: Sequence[Downscaled], features: Features, within: Watched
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
        # Without separate objects, tiles can only be meant for the mask.
        is_for_mask = self.calibration.tiles_improve_mask or not self.with_instances
        return [
            with_tiled_view(output, view, self.tiles, is_for_mask=is_for_mask)
            for output, view in zip(outputs, views, strict=True)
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

    def regions(
        self, images: UInt8[Tensor, "B 3 H W"], *, still: bool = False
    ) -> tuple[Float[Tensor, "B K h w"], Float[Tensor, "B C i j"]]:
        """Returns images' soft masks of K regions, and a feature map; raises FloatingPointError if not finite."""
        network = self.network
        input_px = self.inputs.for_image(images.shape[2], images.shape[3])

        @torch.inference_mode()
        def forward(pixels: Tensor) -> Regions:
            return network.regions(resized(as_images(pixels.to(self.device)), input_px), still=still)

        batches = torch.split(images, self._images_at_once)
        by_batch = on_device(self.device, lambda batch: [*in_halves(batch, forward)], batches)
        masks, features, _ = zip(*(part for parts in by_batch for part in parts), strict=True)
        require_finite(torch.cat(masks).isfinite().all())
        return torch.cat(masks), torch.cat(features)

    def decide_by_anchors(self, anchors: Sequence[Image]) -> VideoDecision:
        """Chooses a shot's foreground regions from its sample frames, which have one size."""
        if not self.needs_anchors:
            return VideoDecision.second_region(self.device)
        middle_frame = anchors[len(anchors) // 2]
        content = prepare(0, middle_frame, self.inputs, self.refine, still=False).content
        pixels = upload([content.crop(frame) for frame in anchors], self.device).permute(0, 3, 1, 2)
        regions, features = self.regions(pixels)
        decision = self.region_merger.decide(regions, features)
        # A GPU computes these frames again in less time than a CPU needs to recognise them by all frames' digests.
        if self.device.type != "cpu":
            return decision
        images = resized(as_images(pixels), self.inputs.for_image(pixels.shape[2], pixels.shape[3]))
        by_digest = {
            digest_of(image.numpy()): (regions[row], features[row]) for row, image in enumerate(images)
        }
        return replace(decision, anchors=by_digest)

    def cut(
        self, masks: Float[Tensor, "B K h w"], features: Tensor, video_ids: Tensor | None = None
    ) -> Int64[Tensor, "B K"]:
        """Returns each region's side, 0 or 1, in the cut that suits this segmenter and the options of merging."""
        return self.region_merger.cut(masks, features, video_ids)

    def merges_regions(self, *, still: bool) -> bool:
        """Returns whether the object must be chosen among the regions, as for MaskFormer and the U-Net."""
        return not self.segmenter.finds_objects(still=still)

    @property
    def region_merger(self) -> RegionMerger:
        """Merges the segmenter's regions into object and background."""
        return RegionMerger(self.segmenter, self.merge, self.merger)

    @property
    def network(self) -> MaskNetwork:
        """The segmenter with this finder's options, as one network of tensors."""
        precision = self.resolved_precision
        return MaskNetwork(
            merger=self.region_merger,
            refiner=load_decoder(self.device, floating_dtype(self.device, precision)),
            refine=self.refine,
            input_scales=self.input_scales,
            crop_scale=self._own_crop_scale,
            precision=precision,
            cuts_frames=self.cuts_frames,
        )

    @property
    def _own_crop_scale(self) -> float:
        """What `crop_scale` comes to for this segmenter, relative to its own input size."""
        segmenter = self.segmenter
        has_default_head = segmenter.residual_head is not None and segmenter.supervision is None
        if not has_default_head or tuple(self.input_scales) != (1.0,):
            return 1.0
        usual = SegmenterConfig()
        usual_side_px = math.sqrt(usual.height_px * usual.width_px)
        return max(1.0, self.crop_scale * min(1.0, usual_side_px / segmenter.inputs().side_px))

    @property
    def resolved_precision(self) -> Arithmetic:
        """The precision in use, never `auto`; ValueError if int8 is asked for and impossible."""
        return inference_precision(self.segmenter, self.device, self.precision)

    @property
    def _images_at_once(self) -> int:
        """The batch size in use: 1 in int8, where quantisation would amplify the rounding that depends on a batch."""
        return 1 if self.resolved_precision == "int8" else self.batch_size

    def int8_obstacle(self, device: str) -> str | None:
        """Returns an error message that says why the segmenter cannot run in int8 on a device, or None if it can."""
        return int8_obstacle(self.segmenter, device)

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

    @property
    def extractor(self) -> FeatureExtractor:
        """Runs the backbone alone, with this finder's precision and batch size."""
        return FeatureExtractor(self.segmenter, self.resolved_precision, self._images_at_once, self.progress)

    @property
    def downscaler(self) -> Downscaler:
        """Shrinks still images to the size at which `predict` and `postprocess` need them."""
        return Downscaler.of(self.inputs, self.refine, self.tiles)

    def resize(self, image: Downscaled, *, still: bool) -> Resized:
        """Resizes an image to the network's input: a frame in its own shape, a still image in one of a few shapes."""
        if not still:
            return self.inputs.resize(image)
        pixels = as_pixels(image)
        return shrink_quickly(pixels, *input_size(self.inputs, *pixels.shape[:2])).transpose(2, 0, 1)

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
        self, frames: UInt8[Tensor, "T 3 H W"], anchor_frames: int = 16, *, every_frame: bool | None = None
    ) -> Bool[Tensor, "T H W"]:
        """Returns the object's mask in every frame; `anchor_frames` sample frames choose each shot's foreground.

        They are what `gwm segment` writes for a folder with these frames, if it has no more than 512. The frames of a
        video file are resized by FFmpeg there, before their colours are converted to RGB, which can change pixels along
        the edges. `every_frame` is that command's option. Raises as `find`.
        """
        survive_fork(self.device.type)
        _require_uint8_rgb(frames)
        pictures = [downscaled(pixels_of_tensor(frame)) for frame in frames]
        size_px = frames.shape[2], frames.shape[3]
        if every_frame is None:
            every_frame = plan_for(self.device).sees_every_frame
        has_keyframes = self.refine.allows_keyframes and not (every_frame or self.needs_anchors)
        outputs = predict_video(
            self,
            pictures,
            sizes_px=[size_px] * len(pictures),
            decisions=decide_shots(self, pictures, anchor_frames) if self.needs_anchors else (),
            motion=FrameMotion.of(pictures, range(len(pictures)), self.inputs) if has_keyframes else None,
        )
        masks = [
            postprocess(output, size_px, picture, self.refine, device=str(self.device)).mask
            for output, picture in zip(outputs, pictures, strict=True)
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
    plan = plan_for(next(segmenter.parameters()).device)
    return ObjectFinder(
        segmenter=segmenter,
        batch_size=plan.batch_images,
        crop_scale=plan.crop_scale,
        precision=precision,
        tiles=segmenter.default_tiles,
    )


def read_image(path: Path | str, *, tiff_axes: str | None = None) -> UInt8[Tensor, "3 H W"]:
    """Reads an image for `ObjectFinder.find`, as RGB rotated by its EXIF data. Raises ValueError if that fails.

    `tiff_axes`, such as CYX, names the axes of a TIFF, as the option decode.tiff_axes does.
    """
    bgr = decode_file(str(path), Path(path).read_bytes(), tiff_axes=tiff_axes)
    return torch.from_numpy(swapped(bgr)).permute(2, 0, 1)


def _require_uint8_rgb(images: UInt8[Tensor, "B 3 H W"]) -> None:
    if images.dtype != torch.uint8 or images.ndim != 4 or images.shape[1] != 3:
        raise ValueError(f"images are uint8 RGB [3, H, W], not {images.dtype} {list(images.shape[1:])}.")
