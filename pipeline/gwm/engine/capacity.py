"""Records in a job's summary on which machines it ran, so that a dry run can plan a larger job from its seconds."""

from typing import Any, cast

from gwm.common.placement import ClusterPlacement, StagePlacement
from gwm.engine.resources import cpus_of, machines_at, network_stage


def machines_used(config: Any, *, on_ray: bool) -> dict[str, float]:
    """Returns the `cpus` of a resolved config's machines, and the pool of its network if it has them to itself.

    The pool has `network_workers`, which together have `gpus`, and beside these GPUs `network_cpus`.
    """
    _, place = network_stage(config)
    if not on_ray:
        (machine,) = machines_at(ClusterPlacement())
        num_cpus, num_workers, gpus_each = machine["CPU"], 1, float(bool(place.num_gpus))
    else:
        from gwm.engine.pools import Pool, cluster_resources  # Ray takes seconds to import

        cluster = cluster_resources(with_gpu_machines=bool(place.num_gpus))
        pool = Pool.of(cast("StagePlacement", place))
        num_cpus, gpus_each = pool.within_limits(cluster)["CPU"], pool.num_gpus
        num_workers = pool.room_beside(0.0, cluster)
    beside_gpus = {"network_cpus": num_workers * cpus_of(place)} if gpus_each else {}
    return {"cpus": num_cpus, "gpus": num_workers * gpus_each, "network_workers": num_workers, **beside_gpus}
