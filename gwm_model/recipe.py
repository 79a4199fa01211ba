"""How the size and the optimiser of a head on principal components follow the amount of video.

With few videos, a large head learns the flow's mistakes. With many, a small one may not hold all their objects.
The rule was chosen for a head from scratch, on unseen videos of DAVIS's training set. That head gained nothing from
more than about 200 videos, from videos unlike the scored ones, from DINOv2 with registers, or from its base size.
"""

import math
from dataclasses import dataclass

FRAMES_PER_VIDEO = 12
"""At most so many frames count for each video, since further frames of the same scenes teach little."""
SMALLEST_FRAMES = 160
"""The smallest recipe is for up to this many frames."""
MAX_WIDENING = 8
"""The head grows by at most this factor, at which it has the paper's 256 channels."""
MAX_STEPS = 20_000
"""The paper's number of steps."""
CHANNEL_MULTIPLE = 8
"""Numbers of channels are rounded to a multiple of this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """The values of the options that follow the amount of video."""

    reduced_channels: int
    hidden_channels: int
    learning_rate: float
    weight_decay: float
    num_steps: int
    """For batches of eight frames, and a head that does not start from the built-in model."""


def recipe_for(num_videos: int, num_frames: int) -> Recipe:
    """Returns the recipe for so many different videos, which have so many frames with flow in all.

    With n times the frames of the smallest recipe, the head is n times as wide and trains n times as long, with 1/n of
    the learning rate and of the weight decay. It reads √n times as many principal components.
    """
    counted_frames = min(num_frames, FRAMES_PER_VIDEO * num_videos)
    growth = max(1.0, counted_frames / SMALLEST_FRAMES)
    widening = min(growth, MAX_WIDENING)
    return Recipe(
        reduced_channels=_whole_channels(128 * math.sqrt(widening)),
        hidden_channels=_whole_channels(32 * widening),
        learning_rate=round(1e-2 / widening, 5),
        weight_decay=round(1.5 / widening, 3),
        num_steps=min(round(600 * growth), MAX_STEPS),
    )


def _whole_channels(channels: float) -> int:
    return CHANNEL_MULTIPLE * round(channels / CHANNEL_MULTIPLE)


SMALLEST = recipe_for(num_videos=1, num_frames=1)
"""What `auto` means where no flow is known."""
