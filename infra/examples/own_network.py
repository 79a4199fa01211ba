"""Trains a network of your own with the paper's loss, on two DDP workers, and logs it to MLflow.

    python own_network.py FLOW RUNS [STEPS [SEED]]

FLOW is an output of `gwm prepare`. RUNS is an absolute path or a bucket that all workers share, for the checkpoint.
"""

import sys
import tempfile
from itertools import chain, count, islice
from typing import Any

import mlflow
import ray.train
import ray.train.torch
import torch
from ray.data.expressions import col
from torch import nn

import gwm

SIZE_PX, NUM_REGIONS, BATCH_SIZE = (64, 112), 4, 8


def build_network() -> nn.Module:
    """Returns a network from RGB images [B, 3, H, W] to the probabilities of regions [B, K, H, W]."""
    layers: list[nn.Module] = [nn.Conv2d(3, 24, 4, stride=2, padding=1)]
    for dilation in (1, 2, 4, 1):
        layers += [nn.GroupNorm(4, 24), nn.GELU(), nn.Conv2d(24, 24, 3, padding=dilation, dilation=dilation)]
    layers += [nn.Conv2d(24, NUM_REGIONS, 1), nn.Upsample(scale_factor=2, mode="bilinear"), nn.Softmax(1)]
    return nn.Sequential(*layers)


def train_worker(config: dict[str, Any]) -> None:
    """Trains on one worker's share of the frames."""
    torch.manual_seed(config["seed"])
    network = ray.train.torch.prepare_model(build_network())
    optimizer = torch.optim.AdamW(network.parameters(), lr=2e-3)
    frames = ray.train.get_dataset_shard("train")
    assert frames is not None  # noqa: S101
    epochs = (frames.iter_torch_batches(batch_size=BATCH_SIZE, drop_last=True) for _ in count())
    losses = []
    for batch in islice(chain.from_iterable(epochs), config["num_steps"]):
        regions = network(batch["image"].permute(0, 3, 1, 2) / 127.5 - 1)
        loss = gwm.motion_loss(regions, batch["flow_p1"])
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        losses.append(loss.item())
    with tempfile.TemporaryDirectory() as folder:
        checkpoint = None
        if ray.train.get_context().get_world_rank() == 0:
            torch.save(network.get_submodule("module").state_dict(), f"{folder}/network.pt")
            checkpoint = ray.train.Checkpoint.from_directory(folder)
        ray.train.report({"losses": losses}, checkpoint)


def main(flow: str, runs: str, num_steps: str = "300", seed: str = "0") -> None:
    """Trains, and logs the losses and the weights from this process."""
    rows = gwm.read_flow(flow, size=SIZE_PX, columns=["image", "flow_p1", "has_flow_p1"])
    frames = rows.filter(expr=col("has_flow_p1")).random_shuffle(seed=int(seed)).materialize()
    config = {"num_steps": int(num_steps), "seed": int(seed)}
    result = ray.train.torch.TorchTrainer(
        train_worker,
        train_loop_config=config,
        datasets={"train": frames},
        scaling_config=ray.train.ScalingConfig(num_workers=2, resources_per_worker={"CPU": 0.5}),
        run_config=ray.train.RunConfig(storage_path=runs),
    ).fit()
    assert result.metrics and result.checkpoint  # noqa: S101, PT018
    with mlflow.start_run(), result.checkpoint.as_directory() as folder:
        mlflow.log_params(config)
        for step, loss in enumerate(result.metrics["losses"]):
            mlflow.log_metric("loss", loss, step, synchronous=False)
        mlflow.log_artifacts(folder)


if __name__ == "__main__":
    main(*sys.argv[1:])
