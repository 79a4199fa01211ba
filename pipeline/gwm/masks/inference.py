"""Batch inference: runs the job's model on chunks of images. `mask_rows.py` turns its outputs into rows."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress, islice
from typing import Any, cast

from gwm.common.console import Progress
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.formats.model import FALLBACK_WARNING, Model, is_fallback, open_predictor, read_cached_logits
from gwm.formats.record import CROP_SCALE_KEY
from gwm.io import storage
from gwm.masks.chunks import LoadedChunk, LoadedImages, PredictedChunk, StandIn, VideoChunk, watched_regions
from gwm.roi import RegionsOfInterest
from gwm_model.detector.interface import DetectorOutput, ModelOutput
from gwm_model.devices.transfer import download
from gwm_model.images import Downscaled, as_pixels
from gwm_model.inference.postprocess import reads_image
from gwm_model.inference.predictor import Features, Predictor, VideoPredictor, Watched
from gwm_model.inference.video import predict_video
from gwm_model.inference.video_decision import VideoDecision

TILES_AT_ONCE = 512
"""Images with about so many tiles in all are decoded together, and share batches."""


def predictor_of(job: Job[SegmentConfig], device: str, num_threads: int) -> Predictor:
    """Loads the job's model onto a worker's device."""
    config = job.config
    model = job.model
    output = job.output
    if model is None:
        raise ValueError("segmenting needs a model")
    set_up_torch(num_threads, device)
    predictor = open_predictor(config, model, device).with_options(
        with_instances=config.write_objects, crop_scale=job.values.get(CROP_SCALE_KEY, 1.0)
    )
    is_trained_here = model.url == storage.join(output.url, "model")
    if is_trained_here and tuple(predictor.input_scales) == (1.0,):
        # Training has already run the network on some of these images, at that one scale.
        predictor = predictor.with_options(cached_logits=read_cached_logits(model.url))
    return predictor


def video_predictor_of(job: Job[SegmentConfig], device: str, num_threads: int) -> VideoPredictor:
    """Loads the job's model, which must have a video mode, onto a worker's device."""
    return cast("VideoPredictor", predictor_of(job, device, num_threads))


class ChunkPredictor:
    """Runs inference on chunks of images on a worker's device, with the job's model or a chunk's stand-in."""

    def __init__(
        self, job: Job[SegmentConfig], device: str, num_threads: int, *, loads_model_late: bool
    ) -> None:
        """With `loads_model_late`, the job's model is loaded only for the first chunk without a stand-in."""
        set_up_torch(num_threads, device)
        self._job = job
        self._config = job.config
        self._device = device
        self._num_threads = num_threads
        self._roi = RegionsOfInterest.of(job.output)
        self._features: Features = "deepest" if job.config.write_embeddings else "none"
        self._model: Predictor | None = None
        self._stand_in: tuple[StandIn, Predictor] | None = None
        """The stand-in that was used last."""
        self._notes = [FALLBACK_WARNING] if is_fallback(str(job.config.model)) else []
        """The messages for a chunk that the job's model segments."""
        self._describes_objects = (
            job.config.write_objects and cast("Model", job.model).capabilities.describes_objects
        )
        self._num_passes = 0
        self._expected_passes = 0
        """The images and tiles of the current work, of which `_num_passes` have passed the network."""
        self._window: tuple[str, int] | None = None
        """The video and the first frame's position of the latest window: chunks that were decoded together."""
        self._decision_by_shot: dict[int, VideoDecision] = {}
        """Caches the foreground decision of each shot in the latest video window, for the window's other chunks."""
        if not loads_model_late:
            self._predictor_for(None)

    def __call__(self, unit: LoadedChunk) -> PredictedChunk:
        """Runs inference on a chunk of decoded images; returns the outputs, and any pixels that are still needed."""
        chunk = unit.chunk
        loaded = unit.loaded
        if unit.outputs is not None:
            outputs = unit.outputs
        elif isinstance(chunk, VideoChunk) and not chunk.as_stills:
            outputs = _with_features_on_cpu(self._predict_frames(chunk, loaded))
        else:
            (outputs,) = self.predict_stills([unit])
        if chunk.stand_in:
            Progress.within_unit(1.0, chunk.unit)
        else:
            chunk.notes = [*chunk.notes, *self._notes]
        kept = LoadedImages(
            sizes_px=loaded.sizes_px,
            errors=loaded.errors,
            pictures=loaded.pictures if self._needs_pictures(unit, outputs) else [],
            for_alpha=loaded.for_alpha,
        )
        return PredictedChunk(chunk, kept, outputs)

    def predict_stills(self, units: Sequence[LoadedChunk]) -> list[list[ModelOutput]]:
        """Runs the model on chunks of still images, which share their batches; returns the outputs of each chunk."""
        predictor = self._predictor_for(units[0].chunk.stand_in)
        images = [image for unit in units for image in unit.loaded.pictures]
        sizes_px = [size for unit in units for size in self._final_sizes(unit.loaded)]
        watched = [region for unit in units for region in watched_regions(unit.chunk, unit.loaded, self._roi)]
        self._expect(len(images) * (1 + predictor.tiles**2 * (predictor.tiles > 1)))
        outputs = iter(
            _with_features_on_cpu(predict_stills(predictor, images, sizes_px, watched, self._features))
        )
        return [[*islice(outputs, len(unit.loaded.pictures))] for unit in units]

    def _predict_frames(self, chunk: VideoChunk, loaded: LoadedImages) -> Sequence[ModelOutput]:
        predictor = cast("VideoPredictor", self._predictor_for(chunk.stand_in))  # any other gets still images
        self._expect(len(loaded.motion.keyframes if loaded.motion else loaded.pictures))
        return predict_video(
            predictor,
            loaded.frames,
            sizes_px=self._final_sizes(loaded),
            decisions=[*self._decisions(predictor, chunk, loaded)],
            motion=loaded.motion,
            flow=loaded.flow,
            features=self._features,
            within=watched_regions(chunk, loaded, self._roi),
        )

    def _final_sizes(self, loaded: LoadedImages) -> list[tuple[int, int]]:
        """Returns the sizes at which the model may finish a chunk's masks; none if postprocessing needs its maps."""
        needs_maps = self._config.write_alpha or self._config.write_segments
        return [] if needs_maps else loaded.readable(loaded.sizes_px)

    def _decisions(
        self, predictor: VideoPredictor, chunk: VideoChunk, loaded: LoadedImages
    ) -> Iterator[VideoDecision]:
        """Yields for each frame which regions are the object in its shot; nothing if the model needs no anchors."""
        window = chunk.video, chunk.window_start
        if window != self._window:
            self._window = window
            self._decision_by_shot = {}
        for shot in loaded.shots:
            if shot not in self._decision_by_shot:
                anchors = compress(loaded.anchors, (each == shot for each in loaded.anchor_shots))
                self._decision_by_shot[shot] = predictor.decide_by_anchors([*anchors])
            yield self._decision_by_shot[shot]

    def _predictor_for(self, stand_in: StandIn | None) -> Predictor:
        """Returns a stand-in's predictor, or for None the job's model. It loads one that is not in memory."""
        if stand_in is None:
            if self._model is None:
                model = predictor_of(self._job, self._device, self._num_threads)
                self._model = replace(model, progress=self._show_progress)
            return self._model
        if self._stand_in is None or self._stand_in[0] != stand_in:
            self._stand_in = stand_in, stand_in.load().to(self._device)
        return self._stand_in[1]

    def _needs_pictures(self, unit: LoadedChunk, outputs: Sequence[ModelOutput]) -> bool:
        """Returns whether postprocessing will read the downscaled images."""
        config = self._config
        chunk = unit.chunk
        if (chunk.stand_in and chunk.stand_in.keeps_frames) or (
            config.write_alpha and not unit.loaded.for_alpha
        ):
            return True
        return any(
            chunk.is_video and self._describes_objects
            if isinstance(output, DetectorOutput)
            else reads_image(output, config.refine, with_regions=config.write_segments)
            for output in outputs
        )

    def _expect(self, num_passes: int) -> None:
        self._expected_passes = num_passes
        self._num_passes = 0

    def _show_progress(self, num_passes: int) -> None:
        """Adds `num_passes` images or tiles to the progress shown for this chunk, which may take a minute on CPUs."""
        self._num_passes += num_passes
        Progress.within_unit(self._num_passes / self._expected_passes)


def predict_stills(
    predictor: Predictor,
    images: Sequence[Downscaled],
    sizes_px: Sequence[tuple[int, int]],
    watched: Watched,
    features: Features,
) -> list[ModelOutput]:
    """Runs a model on still images, for their masks alone if `sizes_px` has their sizes.

    With tiles, only some of them are decompressed at a time.
    """
    group_size = TILES_AT_ONCE // predictor.tiles**2 if predictor.tiles > 1 else max(1, len(images))
    options: dict[str, Any] = {} if features == "none" else {"features": features}
    outputs: list[ModelOutput] = []
    for start in range(0, len(images), group_size):
        group = slice(start, start + group_size)
        predict = (
            partial(predictor.predict_masks, sizes_px=sizes_px[group]) if sizes_px else predictor.predict
        )
        outputs += predict([*map(as_pixels, images[group])], within=watched[group], **options)
    return outputs


def _with_features_on_cpu(outputs: Sequence[ModelOutput]) -> Sequence[ModelOutput]:
    """Brings the outputs' feature maps, if they have any, to the CPU in half precision."""
    on_cpu = [*outputs]
    with_features = {
        place: (output, output.features.half())
        for place, output in enumerate(outputs)
        if not isinstance(output, DetectorOutput) and output.features is not None
    }
    copies = download([features for _, features in with_features.values()])
    for (place, (output, _)), features in zip(with_features.items(), copies, strict=True):
        on_cpu[place] = replace(output, features=features)
    return on_cpu
