"""The sizes at which the frames of a video are encoded again."""

MAX_SIDE_PX = 4096
"""The longest side of an H.264 video that players accept."""
SMALL_SIDE_PX = 640
"""The longest side of the default, small overlay video."""


def video_size(height_px: int, width_px: int, side_px: float = MAX_SIDE_PX) -> tuple[int, int]:
    """Returns the height and width at which frames of this size are encoded as H.264, at most about `side_px`.

    Both are even, because the codec stores colours at half the resolution.
    """
    scale = min(1.0, side_px / max(height_px, width_px))
    return max(2, 2 * round(height_px * scale / 2)), max(2, 2 * round(width_px * scale / 2))


def small_size(height_px: int, width_px: int) -> tuple[int, int]:
    """Returns the height and width of the default, small overlay for frames of this size.

    Per-camera networks learn from frames of this size too, so one decoding serves both.
    """
    return video_size(height_px, width_px, SMALL_SIDE_PX)
