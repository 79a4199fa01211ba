"""Keeps work that needs no GPU off the machines that a cluster has labelled as its GPU machines.

Ray's autoscaler only prefers other machines. Once it has started all of those, it rents GPUs for their CPUs.
"""

from collections.abc import Iterable, Mapping

LABEL, VALUE = "gwm/machine", "gpu"
"""The label of Ray that marks a GPU machine. Machines without it are open to all work, even if they have GPUs."""
MARK = f"{LABEL}={VALUE}"
"""The label as users write it. gwm also lists it among the resources of such a machine."""


def label_selector(*, with_gpu_machines: bool) -> dict[str, str]:
    """Returns Ray's label selector for all machines, or for all but the GPU machines."""
    return {} if with_gpu_machines else {LABEL: f"!{VALUE}"}


def selected(
    machines: Iterable[Mapping[str, float]], *, with_gpu_machines: bool
) -> list[Mapping[str, float]]:
    """Returns the resources of the machines that `label_selector` admits."""
    return [machine for machine in machines if with_gpu_machines or MARK not in machine]
