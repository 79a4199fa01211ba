from itertools import product

import numpy as np
import pytest

from gwm_model.postprocessing.graph_cut import Edges, minimum_cut


@pytest.mark.parametrize("seed", range(10))
def test_the_cut_is_the_best_of_all_splits(seed: int) -> None:
    random = np.random.default_rng(seed)
    pairs = np.array([random.choice(12, 2, replace=False) for _ in range(20)])
    unary, costs = random.normal(0, 2, 12).astype(np.float32), random.uniform(0, 2, 20).astype(np.float32)
    splits = np.array([*product([False, True], repeat=12)])
    sums = splits @ unary - (splits[:, pairs[:, 0]] != splits[:, pairs[:, 1]]) @ costs
    confidence = minimum_cut(unary, Edges(pairs, costs), np.full(12, 0.5, np.float32))
    assert np.array_equal(confidence, splits[sums.argmax()])
