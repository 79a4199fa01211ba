"""Makes masks of a folder's inputs, and exports them."""

from pathlib import Path
from typing import Any

from gwm.commands.export import export
from gwm.config import ExportConfig
from tests.helpers.stages import StagesOfSegment


def exported(format: str, output: Path | str, **values: Any) -> dict[str, Any]:  # noqa: A002
    """Runs an export, and returns its summary."""
    return export(ExportConfig(format=format, output=str(output), **values))


class Masks:
    """Masks of all inputs below a folder."""

    def __init__(self, images: Path | str, output: Path | str, model: str, **options: Any) -> None:
        self.images, self.url = str(images), str(output)
        stages = StagesOfSegment(Path(), model)
        config = stages.config(images=self.images, output=self.url, **options)
        stages.run(config)
        self.rows = stages.masks(config)
