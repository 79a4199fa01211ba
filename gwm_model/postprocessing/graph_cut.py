"""An approximate minimum cut of a graph with unary and pairwise terms.

Sides may be anything from 0 to 1 here. That makes the problem convex, and its solution, rounded, is a minimum cut
(Chan, Esedoglu and Nikolova, 2006). It is approached in primal-dual steps (Pock and Chambolle, ICCV 2011).

OpenCV's GrabCut takes no unary terms but those of its own colours. SciPy's maximum flow is exact, but holds Python's
lock, so that threads could use one core only, and takes ten times as long for some images as for most.
"""

from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int

STEPS = 80
"""Number of primal-dual steps. With 100, masks have the J of the exact cut; 40 cost half a point of F."""


class Edges(NamedTuple):
    """Pairs of nodes, and the cost of separating each."""

    pairs: Int[np.ndarray, "E 2"]
    costs: Float[np.ndarray, " E"]


def minimum_cut(
    unary: Float[np.ndarray, " N"], edges: Edges, initial: Float[np.ndarray, " N"]
) -> Bool[np.ndarray, " N"]:
    """Returns the nodes that approximately maximise the sum of their unary terms minus the costs of the cut edges.

    `initial` is the starting point, 0 to 1.
    """
    from scipy.sparse import csr_array  # commands that draw no mask need not wait for it

    # Both sparse matrices are built with a row for each edge, which has entries of opposite signs at its two nodes.
    num_edges = len(edges.costs)
    shape = num_edges, len(unary)
    nodes = edges.pairs.ravel().astype(np.int32)
    row_starts = np.arange(0, 2 * num_edges + 1, 2, dtype=np.int32)
    signs = np.tile(np.array([1, -1], np.float32), num_edges)
    costs = edges.costs.repeat(2)
    differences = csr_array((signs / 2, nodes, row_starts), shape)
    outflow = csr_array((signs * costs, nodes, row_starts), shape).T.tocsr()
    cost_at_node = np.bincount(nodes, costs, len(unary))
    step_sizes = (1 / (cost_at_node + 1e-3)).astype(np.float32)  # finite for a node without edges, too

    side = initial
    extrapolated = initial
    flow = np.zeros(num_edges, np.float32)  # as a fraction of what each edge bears
    for _ in range(STEPS):
        # The dual step: more flows along an edge whose nodes disagree.
        flow += differences @ extrapolated
        flow.clip(-1, 1, out=flow)
        # The primal step: a node follows the part of its unary term that does not flow away.
        previous = side
        side = (side + step_sizes * (unary - outflow @ flow)).clip(0, 1)
        extrapolated = 2 * side - previous
    return side > 0.5
