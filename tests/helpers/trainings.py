"""Stand-ins for loading SAM in a training."""

from gwm_model.postprocessing.sam import Sam


def no_sam(*_: object) -> Sam:
    raise ValueError("It cannot be downloaded.")


def skip_sam(*_: object) -> None:
    """Stands in for `load_sam` where ellipses will do as the masks of example boxes."""
