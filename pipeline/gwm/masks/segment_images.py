"""The two inference stages: `SegmentImages` runs each chunk's network, and `RefineMasks` postprocesses its outputs.

A CPU worker does both in the first stage. With a GPU they are separate, so that Ray scales them independently; after
the mask refiner, the second stage only upsamples and encodes masks. Both import torch only in their workers.
"""

from collections.abc import Iterator

from gwm.common.errors import UnitError
from gwm.common.placement import SHARES_A_CPU
from gwm.common.torch_setup import keep_memory
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.formats.model import check_refinement
from gwm.masks.chunks import LoadedChunk, MaskedChunk, PredictedChunk
from gwm.roi import RegionsOfInterest


class SegmentImages(Stage[LoadedChunk, PredictedChunk | MaskedChunk]):
    """The stage that runs a neural network on each chunk of images; it makes masks too unless `RefineMasks` follows."""

    has_network = True

    def __init__(self, job: Job[SegmentConfig], *, loads_model_late: bool = False) -> None:
        self._job = job
        self._loads_model_late = loads_model_late

    def load(self, device: str, num_threads: int) -> None:
        """Sets up torch, and loads the job's model if most of the work will need it."""
        from gwm.masks.inference import ChunkPredictor

        self._predict = ChunkPredictor(
            self._job, device, num_threads, loads_model_late=self._loads_model_late
        )
        self._roi = RegionsOfInterest.of(self._job.output)

    def work(self, unit: LoadedChunk) -> Iterator[PredictedChunk | MaskedChunk]:
        """Runs the neural network on a chunk of decoded images; yields its outputs, or the finished masks."""
        from gwm.masks.inference import postprocess_chunk

        config = self._job.config
        try:
            predicted = self._predict(unit)
            if config.refines_apart:
                yield predicted
            else:
                yield postprocess_chunk(predicted, config, self._roi)
        except FloatingPointError as error:
            raise UnitError(str(error)) from error


class RefineMasks(Stage[PredictedChunk, MaskedChunk]):
    """The CPU stage that turns probability maps into masks. Raises GwmError if a requested CRF is not installed."""

    resources = SHARES_A_CPU

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job
        self._roi = RegionsOfInterest.of(job.output)

    def work(self, unit: PredictedChunk) -> Iterator[MaskedChunk]:
        """Turns the network's outputs into masks."""
        from gwm.masks.inference import postprocess_chunk

        check_refinement(self._job.config.refine)
        keep_memory()
        yield postprocess_chunk(unit, self._job.config, self._roi)
