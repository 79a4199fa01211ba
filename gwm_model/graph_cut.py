"""The minimum cut of a graph whose nodes each lean to one of two sides.

Sides may be anything from 0 to 1 here. That makes the problem convex, and its solution, rounded, is a minimum cut
(Chan, Esedoglu and Nikolova, 2006). It is approached in primal-dual steps (Pock and Chambolle, ICCV 2011).

OpenCV's GrabCut takes no leanings but those of its own colours. SciPy's maximum flow is exact, but holds Python's lock,
so that a GPU's worker could use one core only, and takes ten times as long for some pictures as for most.
"""

from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int

STEPS = 80
"""With 100, masks have the J of the exact cut; 40 cost half a point of F."""


class Links(NamedTuple):
    """Pairs of nodes, and what it costs to part them."""

    pairs: Int[np.ndarray, "E 2"]
    costs: Float[np.ndarray, " E"]


def minimum_cut(
    gains: Float[np.ndarray, " N"], links: Links, start: Float[np.ndarray, " N"]
) -> Bool[np.ndarray, " N"]:
    """The nodes whose gains, less the costs of their links to the others, have the highest sum.

    `start` is a guess at the answer, 0 to 1.
    """
    from scipy.sparse import csr_array  # commands that draw no mask need not wait for it

    count, nodes = len(links.costs), links.pairs.ravel().astype(np.int32)
    rows, shape = np.arange(0, 2 * count + 1, 2, dtype=np.int32), (count, len(gains))
    signs, costs = np.tile(np.array([1, -1], np.float32), count), links.costs.repeat(2)
    step = (1 / (np.bincount(nodes, costs, len(gains)) + 1e-3)).astype(np.float32)
    differences = csr_array((signs / 2, nodes, rows), shape)
    outflow = csr_array((signs * costs, nodes, rows), shape).T.tocsr()
    side = ahead = start
    flow = np.zeros(count, np.float32)  # as a share of what each link bears
    for _ in range(STEPS):
        flow += differences @ ahead
        flow.clip(-1, 1, out=flow)
        before, side = side, (side + step * (gains - outflow @ flow)).clip(0, 1)
        ahead = 2 * side - before
    return side > 0.5
