"""The two inference stages: `SegmentImages` runs each chunk's network, and `RefineMasks` postprocesses its outputs.

A CPU worker does both in the first stage. A GPU finishes plain masks itself, and the second stage takes only what would
keep that GPU waiting, such as separate objects and soft edges. Both import torch only where they compute.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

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
    """The stage that runs a neural network on each chunk of images; it leaves only slow work to `RefineMasks`."""

    has_network = True
    only_reads = True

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
        self._is_on_gpu = device != "cpu"

    def work_together(self, units: Sequence[LoadedChunk]) -> None:
        """On a GPU, lets the still images of all chunks share batches. A CPU gains nothing by it."""
        stills = [unit for unit in units if unit.chunk.as_stills and not unit.chunk.stand_in]
        if self._is_on_gpu and len(stills) > 1:
            with suppress(FloatingPointError):  # `work` then finds the chunk that is to blame
                for unit, outputs in zip(stills, self._predict.predict_stills(stills), strict=True):
                    unit.outputs = outputs

    def work(self, unit: LoadedChunk) -> Iterator[PredictedChunk | MaskedChunk]:
        """Runs the neural network on a chunk of decoded images; yields its outputs, or the finished masks."""
        from gwm.masks.mask_rows import needs_postprocessing, postprocess_chunk

        config = self._job.config
        try:
            predicted = self._predict(unit)
            if config.refines_apart and needs_postprocessing(predicted, config):
                yield predicted
            else:
                yield postprocess_chunk(predicted, config, self._roi)
        except FloatingPointError as error:
            raise UnitError(str(error)) from error


class RefineMasks(Stage[PredictedChunk | MaskedChunk, MaskedChunk]):
    """The CPU stage that turns probability maps into masks. Raises GwmError if a requested CRF is not installed."""

    resources = SHARES_A_CPU

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job
        self._roi = RegionsOfInterest.of(job.output)

    def work(self, unit: PredictedChunk | MaskedChunk) -> Iterator[MaskedChunk]:
        """Turns the network's outputs into masks, unless they are masks already."""
        if isinstance(unit, MaskedChunk):
            yield unit
            return
        from gwm.masks.mask_rows import postprocess_chunk

        check_refinement(self._job.config.refine)
        keep_memory()
        yield postprocess_chunk(unit, self._job.config, self._roi)
