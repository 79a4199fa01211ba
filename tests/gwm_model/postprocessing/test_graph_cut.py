from itertools import product

import numpy as np
import pytest
import torch

from gwm_model.postprocessing.graph_cut import minimum_cut


@pytest.mark.parametrize("seed", range(10))
def test_the_cut_is_the_best_of_all_splits(seed: int) -> None:
    random = np.random.default_rng(seed)
    pairs = np.array([random.choice(12, 2, replace=False) for _ in range(20)])
    unary, costs = random.normal(0, 2, 12).astype(np.float32), random.uniform(0, 2, 20).astype(np.float32)
    splits = np.array([*product([False, True], repeat=12)])
    sums = splits @ unary - (splits[:, pairs[:, 0]] != splits[:, pairs[:, 1]]) @ costs
    between = np.zeros((12, 12), np.float32)
    np.add.at(between, (pairs[:, 0], pairs[:, 1]), costs)
    all_nodes = torch.arange(12)[:, None].expand(12, 12)
    sides = minimum_cut(
        torch.from_numpy(unary), all_nodes, torch.from_numpy(between + between.T), torch.full((12,), 0.5)
    )
    assert np.array_equal(sides, splits[sums.argmax()])
