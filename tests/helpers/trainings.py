"""Changes to a training: one without SAM, and one that an earlier version has begun."""

import json
from pathlib import Path

from gwm_model.postprocessing.sam import Sam


def no_sam(*_: object) -> Sam:
    raise ValueError("It cannot be downloaded.")


def skip_sam(*_: object) -> None:
    """Stands in for `load_sam` where ellipses will do as the masks of example boxes."""


def drop_record_keys(output: Path | str, *keys: str) -> None:
    """Makes an output's dataset.json that of a version which did not know these keys."""
    file = Path(output, "dataset.json")
    record = json.loads(file.read_text())
    for key in keys:
        del record[key]
    file.write_text(json.dumps(record))
