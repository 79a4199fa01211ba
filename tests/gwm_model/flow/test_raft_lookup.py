"""RAFT's lookup never gives cuDNN a batch that it refuses."""

from typing import Any

import pytest
import torch

from gwm_model.flow import raft


def test_a_large_batch_is_sampled_in_pieces_with_the_same_result(monkeypatch: pytest.MonkeyPatch) -> None:
    volume, grid = torch.rand(70_000, 1, 2, 2), torch.rand(70_000, 1, 1, 2) * 2 - 1
    grid_sample, batches = raft.F.grid_sample, []

    def counted(maps: torch.Tensor, *given: Any, **named: Any) -> torch.Tensor:
        batches.append(len(maps))
        return grid_sample(maps, *given, **named)

    monkeypatch.setattr(raft.F, "grid_sample", counted)
    assert torch.equal(raft._sampled(volume, grid), grid_sample(volume, grid, align_corners=True))
    assert max(batches) < 2**16
