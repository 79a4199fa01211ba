"""More workers and more frames do not change what the compact detector learns, and do not starve its steps."""

from functools import lru_cache
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import torch.distributed
import torch.multiprocessing

from gwm.extras.distill.detector.loss import Batch, losses
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.pieces import Piece, pieces_of
from gwm.extras.distill.detector.recipes import LIGHT
from gwm.extras.distill.detector.sampling import CropSampler, PieceEntry
from gwm.extras.distill.detector.scale import Pyramid, choose_pyramid
from gwm.extras.distill.detector.workers import share_batch_norm
from gwm.training.batches import Share
from gwm.training.ranks import Ranks
from gwm_model.detector.labels.image import LabelledImage
from tests.helpers.street import street, walkers

BATCH_SIZE = 4


def piece_at(time: int) -> Piece:
    labelled = LabelledImage.of_boxes(
        street(time), np.zeros((128, 160), np.uint16), np.array(walkers(time), float)
    )
    return next(pieces_of(labelled, Pyramid(side_px=143)))


def gradients_and_statistics(rank: int, num_workers: int) -> dict[str, torch.Tensor]:
    """Takes one rank's part of a batch through the network."""
    torch.manual_seed(0)
    network = CompactNetwork(recipe=LIGHT).train()
    if num_workers > 1:
        share_batch_norm(network)
    sampler = CropSampler([PieceEntry.of("0", piece_at(0))], [], lambda _: piece_at(0), 64)
    batch = Batch.of([sampler.crop([place]) for place in range(rank, BATCH_SIZE, num_workers)])
    losses(network.train()(batch.images.permute(0, 3, 1, 2)), batch)["loss"].backward()
    ranks = Ranks()
    ranks.share = Share(rank=rank, world_size=num_workers)
    ranks.average_gradients(network)
    gradients = [weight.grad.flatten() for weight in network.parameters() if weight.requires_grad]
    statistics = [value.flatten() for name, value in network.named_buffers() if "running" in name]
    return {"gradients": torch.cat(gradients), "statistics": torch.cat(statistics)}


def as_worker(rank: int, folder: Path) -> None:
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    torch.save(gradients_and_statistics(rank, 2), folder / f"{rank}.pt")
    torch.distributed.destroy_process_group()


@pytest.mark.slow
def test_two_workers_compute_the_step_of_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.multiprocessing.spawn(as_worker, (tmp_path,), nprocs=2)
    for name, alone in gradients_and_statistics(0, 1).items():
        assert (torch.load(tmp_path / "1.pt")[name] - alone).norm() < 0.01 * alone.norm()


def test_the_loss_exchanges_its_weights_once(monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = Mock(side_effect=lambda values: values)
    monkeypatch.setattr("gwm.extras.distill.detector.loss.sum_over_workers", exchange)
    gradients_and_statistics(0, 1)
    assert exchange.call_count == 1


def test_crops_with_one_piece_seed_differ_and_read_at_most_two_pieces() -> None:
    read = lru_cache(lambda name: piece_at(int(name)))
    sampler = CropSampler([PieceEntry.of(str(time), piece_at(0)) for time in range(500)], [], read, 64)
    crops = {sampler.crop([step], piece_seed=[7, 7]).image.tobytes() for step in range(12)}
    assert len(crops) == 12
    assert read.cache_info().misses <= 2


def test_many_frames_of_little_weight_do_not_decide_the_input_size() -> None:
    of_stills = np.tile([0, 0, 0.05, 0.05], (40, 1))
    both = np.concatenate([of_stills, np.tile([0, 0, 0.15, 0.15], (200, 1))])
    weights = np.repeat([1, 0.1], [40, 200])
    alone = choose_pyramid(of_stills, 1000).side_px
    assert choose_pyramid(both, 1000).side_px < alone / 2
    assert choose_pyramid(both, 1000, weights=weights).side_px == alone
