"""Regroups the frames that a training draws into batches of one shape."""

from collections.abc import Hashable, Sequence

import numpy as np

from gwm_model.images import batches_by_key


def batches_of_one_shape(
    ids: Sequence[int], shapes: Sequence[Hashable], batch_size: int, generator: np.random.Generator
) -> list[list[int]]:
    """Deals drawn frames into as many full batches as they fill, and spreads each shape's evenly over the result.

    A shape's number of batches is rounded up or down at random, so that every draw is used once on average: its first
    frames are repeated, or its last are left out. Frames of one shape keep their order.
    """
    places = []
    batches = []
    spare_frames = generator.integers(batch_size)
    for rows in batches_by_key(dict(enumerate(shapes)), len(shapes)):
        num_batches, spare_frames = divmod(spare_frames + len(rows), batch_size)
        batches += np.resize([ids[row] for row in rows], (num_batches, batch_size)).tolist()
        offset = generator.random()  # or else all rare shapes would meet in the middle
        places += [(number + offset) / num_batches for number in range(num_batches)]
    return [batches[index] for index in np.argsort(places)]
