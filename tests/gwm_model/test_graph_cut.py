from itertools import product

import numpy as np
import pytest

from gwm_model.graph_cut import Links, minimum_cut


@pytest.mark.parametrize("seed", range(10))
def test_the_cut_is_the_best_of_all_splits(seed: int) -> None:
    random = np.random.default_rng(seed)
    pairs = np.array([random.choice(12, 2, replace=False) for _ in range(20)])
    gains, costs = random.normal(0, 2, 12).astype(np.float32), random.uniform(0, 2, 20).astype(np.float32)
    splits = np.array([*product([False, True], repeat=12)])
    sums = splits @ gains - (splits[:, pairs[:, 0]] != splits[:, pairs[:, 1]]) @ costs
    found = minimum_cut(gains, Links(pairs, costs), np.full(12, 0.5, np.float32))
    assert np.array_equal(found, splits[sums.argmax()])
