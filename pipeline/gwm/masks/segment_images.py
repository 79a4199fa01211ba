"""The two inference stages: `SegmentImages` runs each chunk's network, and `RefineMasks` postprocesses its outputs.

A CPU worker does both in the first stage. With a GPU they are separate, so that Ray scales them independently; after
the mask refiner, the second stage only upsamples and encodes masks.
"""

from collections.abc import Iterator

from gwm.common.errors import UnitError
from gwm.common.placement import SHARES_A_CPU
from gwm.common.torch_setup import keep_memory, set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.formats.model import check_refinement
from gwm.masks.chunks import LoadedChunk, MaskedChunk, Network, PredictedChunk, Route
from gwm.masks.routing import Router
from gwm.roi import RegionsOfInterest


class SegmentImages(Stage[LoadedChunk, PredictedChunk | MaskedChunk]):
    """The stage that runs a neural network on each chunk of images; it makes masks too unless `RefineMasks` follows."""

    has_network = True

    def __init__(self, job: Job[SegmentConfig], router: Router | None = None) -> None:
        self._job = job
        self._router = router or Router()

    def load(self, device: str, num_threads: int) -> None:
        """Sets up torch, and loads the job's main segmentation model if most of the work will need it."""
        set_up_torch(num_threads, device)
        self._device = device
        self._network_threads = num_threads
        self._roi = RegionsOfInterest.of(self._job.output)
        self._networks: dict[type, tuple[Route, Network]] = {}
        """The network that was used last, for each kind of route."""
        if self._router.preloads_default:
            self._network_of(self._router.default)

    def work(self, unit: LoadedChunk) -> Iterator[PredictedChunk | MaskedChunk]:
        """Runs the neural network on a chunk of decoded images; yields its outputs, or the finished masks."""
        route = unit.chunk.route
        try:
            predicted = self._network_of(route)(unit)
            if self._job.config.refines_apart:
                yield predicted
            else:
                yield route.encode(self._job, predicted, self._roi)
        except FloatingPointError as error:
            raise UnitError(str(error)) from error

    def _network_of(self, route: Route) -> Network:
        """Returns a route's network, and loads it unless it is the one of its kind that was used last."""
        kind = type(route)
        if kind in self._networks:
            last_route, network = self._networks[kind]
            if last_route == route:
                return network
        network = route.load(self._job, self._device, self._network_threads)
        self._networks[kind] = route, network
        return network


class RefineMasks(Stage[PredictedChunk, MaskedChunk]):
    """The CPU stage that turns probability maps into masks. Raises GwmError if a requested CRF is not installed."""

    resources = SHARES_A_CPU

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job
        self._roi = RegionsOfInterest.of(job.output)

    def work(self, unit: PredictedChunk) -> Iterator[MaskedChunk]:
        """Turns the network's outputs into masks."""
        check_refinement(self._job.config.refine)
        keep_memory()
        yield unit.chunk.route.encode(self._job, unit, self._roi)
