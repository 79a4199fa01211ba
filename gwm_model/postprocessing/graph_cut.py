"""An approximate minimum cut of a graph with unary and pairwise terms.

Sides may be anything from 0 to 1 here. That makes the problem convex, and its solution, rounded, is a minimum cut
(Chan, Esedoglu and Nikolova, 2006). It is approached in primal-dual steps (Pock and Chambolle, ICCV 2011).

OpenCV's GrabCut takes no unary terms but those of its own colours. SciPy's maximum flow is exact, but needs a CPU, and
takes ten times as long for some images as for most.
"""

import torch
from jaxtyping import Bool, Float, Int
from torch import Tensor

STEPS = 80
"""Number of primal-dual steps. With 100, masks have the J of the exact cut; 40 cost half a point of F."""


def minimum_cut(
    unary: Float[Tensor, " N"],
    neighbours: Int[Tensor, "D N"],
    costs: Float[Tensor, "D N"],
    initial: Float[Tensor, " N"],
) -> Bool[Tensor, " N"]:
    """Returns the nodes that approximately maximise the sum of their unary terms minus the costs of the cut edges.

    Each node lists D neighbours, with the cost of separating it from each; a cost of 0 stands for no edge. Both ends
    list an edge, so that a step needs no scatter. `initial` is the starting point, 0 to 1.
    """
    step_sizes = 1 / (costs.sum(0) + 1e-3)  # finite for a node without edges, too
    other_ends = neighbours.flatten()
    negative_costs = -costs
    side = initial
    extrapolated = initial
    outflow = torch.zeros_like(costs)
    for _ in range(STEPS):
        # The dual step: more flows along an edge whose nodes disagree, up to the edge's cost.
        lacking = extrapolated.index_select(0, other_ends).view_as(costs).sub_(extrapolated)
        outflow.addcmul_(costs, lacking, value=-0.5).clamp_(negative_costs, costs)
        # The primal step: a node follows the part of its unary term that does not flow away.
        previous = side
        side = torch.addcmul(side, step_sizes, unary - outflow.sum(0)).clamp_(0, 1)
        extrapolated = torch.lerp(previous, side, 2.0)
    return side > 0.5
