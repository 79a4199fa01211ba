"""The stage that scores units of ground truth, and its form that runs models to do so.

`gwm evaluate`, and the validations of `gwm train` and `gwm distill`, differ only in how they load their models, and
in what a unit has: true masks (`score_model.py`), true objects (`objects/stages.py`) or flow (`unlabelled/`).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from gwm.common.torch_setup import set_up_torch
from gwm.engine.executor import Executor
from gwm.engine.stage import Stage

Unit = TypeVar("Unit")
Scored = TypeVar("Scored")
Models = TypeVar("Models")
Item = TypeVar("Item")


class Numbered(NamedTuple, Generic[Item]):
    """A unit or its result, with the unit's position among all."""

    position: int
    item: Item


class ScoreSequence(Stage[Numbered[Unit], Numbered[Scored]]):
    """The base class of the stages that score existing masks or models."""

    @classmethod
    def name(cls) -> str:
        """Returns the stage name that all subclasses share, so that they have the same placement."""
        return "score_sequence"

    def score(self, unit: Unit) -> Scored:
        """Returns the scores of one unit. Raises GwmError if it cannot be scored."""
        raise NotImplementedError

    def work(self, unit: Numbered[Unit]) -> Iterator[Numbered[Scored]]:
        """Yields the scores of a unit under its position."""
        yield Numbered(unit.position, self.score(unit.item))


class PredictAndScore(ScoreSequence[Unit, Scored]):
    """The stage that keeps one or several models on a device, and scores their predictions for each unit."""

    has_network = True

    def __init__(self, load: Callable[[str], Models], score: Callable[[Models, Unit], Scored]) -> None:
        """`load` gets the worker's device, and `score` gets what that has returned."""
        self._load: Callable[[str], Any] = load
        self._score: Callable[[Any, Unit], Scored] = score

    def load(self, device: str, num_threads: int) -> None:
        """Loads the models."""
        set_up_torch(num_threads, device)
        self._models = self._load(device)

    def score(self, unit: Unit) -> Scored:
        """Runs the models on a unit, and returns their scores."""
        return self._score(self._models, unit)


def by_role(
    score: Callable[[Models, Unit], Scored], models: Mapping[str, Models], unit: Unit
) -> dict[str, Scored]:
    """Scores each of several models on a unit."""
    return {role: score(model, unit) for role, model in models.items()}


def score_units(
    executor: Executor,
    stage: ScoreSequence[Unit, Scored],
    units: Sequence[Unit],
    on_done: Callable[[Unit], object],
) -> list[Scored]:
    """Runs a stage on all units, and returns the results in their order. `on_done` gets each unit that is scored."""
    left = {position: Numbered(position, unit) for position, unit in enumerate(units)}
    done = {}
    for position, scored in executor.run([stage], lambda: [*left.values()]):
        done[position] = scored
        on_done(left.pop(position).item)
    return [done[position] for position in range(len(units))]
