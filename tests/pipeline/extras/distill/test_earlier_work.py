"""The temporary files of a distillation that 55b0ec29 began are still read."""

from pathlib import Path

from gwm.extras.distill.corrections import read_corrections, read_obstacle
from gwm.extras.distill.references import read_references


def test_references_without_a_region_and_corrections_without_a_cause_are_read(tmp_path: Path) -> None:
    (tmp_path / "references.json").write_text('{"reference_frames": {"input-0000000": [[true, false], 2.5]}}')
    (video,) = read_references(str(tmp_path / "references")).values()
    assert (video.is_sampled, video.duration_s, video.region_rle) == ([True, False], 2.5, None)
    (file := tmp_path / "input-0000000.json").write_text('{"corrected_images": {}}')
    assert (read_corrections(str(file)), read_obstacle(str(file))) == ({}, None)
