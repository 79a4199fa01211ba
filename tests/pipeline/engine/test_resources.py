"""Where networks compute: what each command asks for on machines that claim to have GPUs, and on those without."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import ray
from ray.data import ActorPoolStrategy

from gwm.cli.dry_run import describe
from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.commands.train import train
from gwm.common import local_ray
from gwm.common.errors import GwmError
from gwm.common.placement import (
    AdaptPlacement,
    SegmentPlacement,
    StagePlacement,
    TaskPlacement,
    TrainPlacement,
    WorkerPlacement,
)
from gwm.config import (
    AdaptConfig,
    EstimateFlowConfig,
    EvaluateConfig,
    PrepareConfig,
    SegmentConfig,
    TrainConfig,
)
from gwm.engine import resources as found_resources
from gwm.engine.gpu_machines import MARK
from gwm.engine.pools import Pool
from gwm.engine.resources import Machines, flow_network, network_stage, say_device, torch_device, with_devices
from gwm.extras.demo.scenes import render_scene, write_davis_layout
from gwm.extras.evaluate.evaluate import evaluate
from gwm_model import load_segmenter
from gwm_model.flow.estimator import DisFlow

CPUS, GPUS = [{"CPU": 2.0}], [{"CPU": 4.0}, {"CPU": 16.0, "GPU": 2.0}]
GPU_MACHINE = {"CPU": 11.0, "GPU": 1.0, MARK: 1.0}
Claim = Callable[..., None]


@pytest.fixture
def machines(monkeypatch: pytest.MonkeyPatch) -> Claim:
    """Sets the machines of a cluster, or with `is_alone` the only one."""

    def claim(resources: Machines, *, is_alone: bool = False) -> None:
        monkeypatch.setattr(found_resources, "is_one_machine", lambda _: is_alone)
        monkeypatch.setattr(local_ray, "is_own", is_alone)
        monkeypatch.setattr(found_resources, "machines_at", lambda _: resources)
        total = {name: sum(each.get(name, 0) for each in resources) for name in ("CPU", "GPU")}
        for name in ("cluster_resources", "available_resources"):
            monkeypatch.setattr(ray, name, lambda: total | {"memory": 2.0**40})
        monkeypatch.setattr("gwm.engine.pools.machines", lambda: [*resources, {"memory": 2.0**40}])

    found_resources.say_once.cache_clear()
    return claim


@pytest.fixture
def run_of(tmp_path: Path, tiny_model: str, rendered_flow: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The configuration with which a command's run begins; the run itself is left out."""
    write_davis_layout(tmp_path / "data", {"s": render_scene(0, num_frames=4)})
    data, frames = str(tmp_path / "data"), str(tmp_path / "data" / "JPEGImages" / "480p")
    given = {"dataset": "davis2016", "data": data, "model": tiny_model}
    configs = {
        prepare: PrepareConfig(videos=frames, output=str(tmp_path / "flow")),
        train: TrainConfig(flow=rendered_flow, num_workers=2, output=str(tmp_path / "model")),
        segment: SegmentConfig(images=frames, model=tiny_model, output=str(tmp_path / "masks")),
        evaluate: EvaluateConfig(output=str(tmp_path / "scores"), **given),
    }

    def begin(page: Any, **values: Any) -> Any:
        began: list[Any] = []

        def open_run(job: Any, *_: object) -> None:
            began.append(job.config)
            raise KeyboardInterrupt

        monkeypatch.setattr(f"{page.__module__}.open_run", open_run)
        monkeypatch.setattr(
            "gwm.flow.estimate_flow.load_estimator", lambda *_: DisFlow()
        )  # weights are not the matter
        monkeypatch.setattr("gwm.training.job.initial_segmenter", lambda *_: load_segmenter(tiny_model))
        with pytest.raises(KeyboardInterrupt):
            page(replace(configs[page], **values))
        return began[0]

    return begin


@pytest.mark.parametrize("page", [prepare, train, segment, evaluate])
def test_every_network_gets_gpus_where_there_are_any(page: Any, run_of: Any, machines: Claim) -> None:
    machines(GPUS)
    _, place = network_stage(run_of(page))
    assert (place.num_gpus, torch_device(place)) == ({train: 1, segment: 0.25}.get(page, 0.5), "cuda")
    assert place.num_cpus == {train: 5, segment: 1}.get(page, 2)
    if page is not train:
        words = Pool.of(place).options()
        assert (words["compute"], words["num_gpus"], words["num_cpus"]) == (
            ActorPoolStrategy(min_size=1, initial_size=8 if page is segment else 4),
            place.num_gpus,
            place.num_cpus,
        )
    _, place = network_stage(run_of(page, device="cpu"))
    assert (place.num_gpus, torch_device(place)) == (0, "cpu")


@pytest.mark.parametrize("page", [prepare, train, segment, evaluate])
def test_a_gpu_that_is_not_there_is_one_sentence_before_anything_is_written(
    page: Any, run_of: Any, machines: Claim, tmp_path: Path
) -> None:
    machines(CPUS, is_alone=True)
    with pytest.raises(GwmError, match=r"^device=cuda, but torch .* finds no GPU on this machine\.$"):
        run_of(page, device="cuda")
    assert {path.name for path in tmp_path.iterdir()} == {"data"}


@pytest.mark.parametrize(
    ("num_cpus", "stated", "share", "reserved"),
    [
        (4, {}, 1, 2),
        (8, {}, 0.5, 2),
        (12, {}, 0.5, 3),
        (16, {}, 0.25, 2),
        (64, {}, 0.25, 4),
        (16, {"num_cpus": 4}, 0.5, 4),
        (16, {"num_gpus": 1}, 1, 4),
        (16, {"num_actors": 1}, 1, 4),
    ],
)
def test_workers_share_a_gpu_that_has_cpus_for_them(
    num_cpus: int, stated: dict[str, Any], share: float, reserved: float, machines: Claim
) -> None:
    """For flow at most two. Workers that learn from photographs need more than one CPU."""
    machines([{"CPU": num_cpus, "GPU": 1}])
    place = AdaptPlacement(see_photographs=StagePlacement(**stated))
    config = with_devices(AdaptConfig(images="i", output="o", placement=place))
    assert config.placement.see_photographs == StagePlacement(
        num_gpus=share, num_cpus=reserved, num_actors=stated.get("num_actors")
    )
    flow = with_devices(PrepareConfig(videos="v", output="o")).placement.estimate_flow
    assert flow.num_gpus == (1 if num_cpus == 4 else 0.5)
    masks = with_devices(SegmentConfig(images="i", output="o")).placement.segment_images
    assert (masks.num_gpus, masks.num_cpus) == (0.5 if num_cpus == 4 else 0.25, 1)


def test_a_worker_has_a_gpu_for_itself_once_one_has_failed(machines: Claim) -> None:
    """It may have lacked the memory that others had."""
    machines([{"CPU": 32, "GPU": 2}])
    for stated, num_workers in ((None, 2), (4, 1), (1, 1)):
        place = StagePlacement(num_gpus=0.25, num_actors=stated)
        words = Pool.of(place, is_retry=True).options()
        assert (words["compute"], words["num_gpus"]) == (
            ActorPoolStrategy(min_size=1, initial_size=num_workers, max_size=stated and num_workers),
            1,
        )


@pytest.mark.parametrize("first", [0, 1, 2, 16])
def test_a_pool_on_cpus_grows_with_its_cluster_and_leaves_room_for_the_other_stages(
    first: int, machines: Claim
) -> None:
    machines([{"CPU": first}])
    pool = Pool.of(StagePlacement())
    assert pool.room_in(ray.cluster_resources()) == max(1, first)
    machines([{"CPU": 32}])
    assert pool.room_in(ray.cluster_resources()) == 32
    assert 32 * pool.num_cpus <= 28


def test_a_pool_on_cpus_fills_the_machines_that_it_may_use(machines: Claim) -> None:
    machines([{"CPU": 2}, GPU_MACHINE])
    assert Pool.of(StagePlacement()).room_in({"CPU": 2, "memory": 2.0**40}) == 2


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        ({"CPU": 2}, "num_workers=3 needs 3 CPUs, and this machine has 2: give num_workers=2"),
        ({"CPU": 32, "GPU": 2}, "num_workers=3 needs 3 GPUs, and this machine has 2: give num_workers=2"),
    ],
)
def test_more_training_workers_than_the_machine_holds_are_refused_also_by_a_dry_run(
    machine: dict[str, float], message: str, machines: Claim, monkeypatch: pytest.MonkeyPatch
) -> None:
    machines([machine], is_alone=True)
    monkeypatch.setattr("gwm.cli.dry_run.is_one_machine", lambda _: True)
    for command in (with_devices, describe):
        with pytest.raises(GwmError, match=message):
            command(TrainConfig(flow="f", output="o", num_workers=3, batch_size=3))


def test_stages_that_ask_for_more_than_the_machine_has_are_fitted(machines: Claim) -> None:
    machines([{"CPU": 9, "GPU": 1}], is_alone=True)
    asked = [
        ("load", TaskPlacement(num_cpus=16)),
        ("network", StagePlacement(num_cpus=16, num_gpus=0.5, num_actors=8)),
    ]
    assert found_resources.fitted_to_machine(asked) == [
        ("load", TaskPlacement(num_cpus=1)),
        ("network", StagePlacement(num_cpus=4, num_gpus=0.5, num_actors=2)),
    ]
    assert found_resources.fitted_to_machine(usual := [("load", TaskPlacement())]) == usual


def test_what_is_stated_wins(run_of: Any, machines: Claim) -> None:
    """Even before a cluster has its machines; and a method without a network leaves GPUs alone."""

    def stated(**values: Any) -> StagePlacement:
        place = SegmentPlacement(segment_images=StagePlacement(**values))
        return run_of(segment, placement=place).placement.segment_images  # type: ignore[no-any-return]

    machines([{}])
    assert stated(num_gpus=0.25, num_actors=8) == StagePlacement(num_gpus=0.25, num_actors=8, num_cpus=1)
    machines(GPUS)
    assert stated(num_gpus=0, num_cpus=3).num_gpus == 0
    assert stated(num_gpus=0.25).num_cpus == 1
    dis = EstimateFlowConfig(estimator="dis")
    assert run_of(prepare, estimate_flow=dis).placement.estimate_flow.num_gpus == 0


@pytest.mark.parametrize(
    ("resources", "options", "is_alone", "num_cpus"),
    [
        (CPUS, {}, True, 2),
        (CPUS, {"num_workers": 2}, True, 1),
        ([{"CPU": 12.0}], {"num_workers": 4}, True, 3),
        ([{"CPU": 16.0, "GPU": 2.0}], {"num_workers": 2}, True, 8),
        (CPUS, {}, False, 1),
        (CPUS, {"num_workers": 4}, False, 1),
        ([{"CPU": 64.0}], {}, False, 8),
        ([{"CPU": 6.0}] * 4, {"num_workers": 4}, False, 3),
        (GPUS, {"num_workers": 2}, False, 5),
        ([GPU_MACHINE] * 8, {"num_workers": 8}, False, 8),
        ([{"CPU": 4.0}, GPU_MACHINE], {"device": "cpu"}, False, 2),
    ],
)
def test_training_workers_share_the_cpus_of_their_machine_or_half_of_a_cluster(
    resources: Machines, options: dict[str, Any], is_alone: bool, num_cpus: int, machines: Claim
) -> None:
    machines(resources, is_alone=is_alone)
    config = with_devices(TrainConfig(flow="f", output="o", **options))
    assert config.placement.train_worker.num_cpus == num_cpus


def test_a_training_on_cpus_is_sized_for_the_first_machine_that_it_may_use(
    machines: Claim, monkeypatch: pytest.MonkeyPatch
) -> None:
    machines([GPU_MACHINE])
    monkeypatch.setattr("gwm.engine.waiting.wait_for_first_machine", wait := Mock())
    monkeypatch.setattr("gwm.engine.ray_start.machines", lambda: [GPU_MACHINE, {"CPU": 15.0}])
    config = with_devices(TrainConfig(flow="f", output="o", device="cpu"))
    assert (wait.call_args.args[0], config.placement.train_worker.num_cpus) == ("cpu", 7)


@pytest.mark.parametrize("is_alone", [True, False])
def test_training_workers_that_could_share_a_gpu_are_refused(is_alone: bool, machines: Claim) -> None:
    def placed(num_workers: int, num_gpus: float) -> float | None:
        placement = TrainPlacement(train_worker=WorkerPlacement(num_gpus=num_gpus))
        config = TrainConfig(flow="f", output="o", num_workers=num_workers, placement=placement)
        return with_devices(config).placement.train_worker.num_gpus

    machines([{"CPU": 16, "GPU": 2}], is_alone=is_alone)
    for num_gpus in (0.5, 0.25):
        with pytest.raises(
            GwmError, match=r"cannot share a GPU, .* give placement.train_worker.num_gpus=1\.$"
        ):
            placed(2, num_gpus)
    assert [placed(1, 0.5), placed(2, 0.75), placed(2, 1), placed(2, 0)] == [0.5, 0.75, 1, 0]


@pytest.mark.parametrize(
    ("resources", "chosen", "sentence"),
    [
        (CPUS, "auto", "gwm: computing on 2 CPUs; no GPU was found (device=cuda requires one).\n"),
        (GPUS, "auto", "gwm: computing on 2 GPUs (device=cpu uses the CPUs).\n"),
        (GPUS, "cpu", "gwm: computing on 20 CPUs.\n"),
        ([*CPUS, GPU_MACHINE], "cpu", "gwm: computing on 2 CPUs.\n"),
    ],
)
def test_where_it_computes_is_said_once(
    resources: Machines, chosen: Any, sentence: str, machines: Claim, capsys: pytest.CaptureFixture[str]
) -> None:
    machines(resources)
    for config in (PrepareConfig(videos="v", output="o"), TrainConfig(flow="f", output="o")):
        say_device(with_devices(replace(config, device=chosen)))
    assert capsys.readouterr().err == sentence


def test_flow_that_is_waited_for_is_fast_on_cpus(test_data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GWM_RAFT_WEIGHTS", raising=False)
    assert (flow_network(on_gpu=True), flow_network(on_gpu=False)) == ("raft_large", "raft_small")
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", str(test_data / "weights" / "raft-sintel-fp16.pth"))
    assert flow_network(on_gpu=False) == "raft_large"
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", "/nowhere.pth")
    with pytest.raises(GwmError, match=r"^GWM_RAFT_WEIGHTS: weights '/nowhere.pth' is neither a file"):
        flow_network(on_gpu=False)
