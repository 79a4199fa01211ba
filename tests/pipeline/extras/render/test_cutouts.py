"""Objects before no background or another one: by gwm segment, by gwm export, and as films."""

from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest
import ray

from gwm.commands.export import export
from gwm.commands.segment import segment
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.render.soft_cutout import cut_out
from gwm.extras.render.write_overlay import WriteOverlay
from gwm.formats.rle import decode_mask
from gwm.inputs.sources import find_images
from gwm.media.frames import FrameList
from tests.helpers.stages import StagesOfSegment


def decoded(file: Path | str) -> np.ndarray:
    """Red, green, blue, and the opacity where there is one."""
    found = cv2.imread(str(file), cv2.IMREAD_UNCHANGED)
    return cv2.cvtColor(found, cv2.COLOR_BGRA2RGBA if found.shape[2] == 4 else cv2.COLOR_BGR2RGB)


@pytest.fixture
def photographs(tmp_path: Path) -> Path:
    """Two of other colours than one another."""
    folder = tmp_path / "videos"
    folder.mkdir()
    for number, name in enumerate(("a.jpg", "b.png")):
        noise = np.random.default_rng(number).integers(0, 99, (40, 60, 3), np.uint8)
        cv2.imwrite(str(folder / name), noise + 80 * number)
    return folder


def expected(stages: StagesOfSegment, config: Any, photograph: Path) -> np.ndarray:
    row = stages.masks(config)[photograph.name, None]
    mask = decode_mask(row.mask_rle or b"", 40, 60)
    assert 0 < mask.sum() < mask.size
    return cut_out(decoded(photograph), mask)


def test_objects_are_cut_out_beside_the_masks_and_again_where_files_are_gone_or_photographs_new(
    segment_stages: StagesOfSegment, photographs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: False)  # other tests may have started it
    segment(segment_stages.config())
    config = segment_stages.config(cutouts=True)
    assert segment(config)["images"] == 0  # the network saw none
    folder = Path(config.output, "cutouts")
    files = {photograph: folder / f"{photograph.name}.png" for photograph in photographs.iterdir()}
    files[photographs / "a.jpg"] = folder / "a.png"
    assert {*folder.iterdir()} == {*files.values()}
    for photograph, file in files.items():
        assert np.array_equal(decoded(file), expected(segment_stages, config, photograph))

    (photographs / "a.jpg").write_bytes((photographs / "b.png").read_bytes())
    segment(config)
    assert np.array_equal(decoded(folder / "a.png"), decoded(folder / "b.png.png"))


def test_an_export_has_the_background_and_the_part_that_is_asked_for(
    segment_stages: StagesOfSegment, photographs: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    config = segment_stages.config()
    segment_stages.run(config)
    whole = expected(segment_stages, config, photographs / "a.jpg")

    def exported(name: str, **values: Any) -> dict[str, Any]:
        return export(ExportConfig(masks=config.output, output=str(tmp_path / name), **values))

    assert exported("plain", format="cutouts")["images"] == 2
    assert np.array_equal(decoded(tmp_path / "plain/a.png"), whole)
    exported("gold", format="cutouts", background="gold", crop=True)
    found = decoded(tmp_path / "gold/a.png")
    rows, columns = (np.flatnonzero(whole[..., 3].any(axis)) for axis in (1, 0))
    part = whole[rows[0] : rows[-1] + 1, columns[0] : columns[-1] + 1].astype(float)
    opacity = part[..., 3:] / 255
    assert np.abs(found - (part[..., :3] * opacity + (1 - opacity) * [255, 215, 0])).max() <= 1
    exported("web", format="web_cutouts", background=str(photographs / "b.png"))
    assert decoded(tmp_path / "web/a.webp").shape == (40, 60, 3)
    with pytest.raises(
        GwmError, match=r"background=golden is neither a colour, such as white or #ffd700, nor an image"
    ):
        exported("none", format="cutouts", background="golden")

    (photographs / "a.jpg").unlink()
    summary = exported("rest", format="cutouts")
    assert (summary["images"], summary["errors"]) == (1, 1)
    assert "a.jpg, was deleted or moved since, so the old result is left out" in capfd.readouterr().err


def test_films_have_the_object_alone(
    segment_stages: StagesOfSegment, make_video: Any, tmp_path: Path
) -> None:
    """The same by both commands; a film is as large as its video, with its frames at their times."""
    video = make_video("walk.mp4", num_frames=12, height_px=96, width_px=128)
    config = segment_stages.config()
    segment_stages.run(config)
    (source,) = find_images(config.images)
    *_, last = WriteOverlay(segment_stages.job(config), cut_out=True)(source)
    assert last.status == "written"
    assert (
        export(ExportConfig(format="cutouts", masks=config.output, output=str(tmp_path / "out")))["images"]
        == 12
    )
    film = Path(config.output, "cutouts/walk.mp4.mov")
    assert film.read_bytes() == (tmp_path / "out/walk.mp4.mov").read_bytes()
    with av.open(str(film)) as container, av.open(str(video)) as original:
        shown = [*container.decode(video=0)]
        times_s = [frame.time for frame in original.decode(video=0)]
    assert [frame.time for frame in shown] == pytest.approx(times_s, abs=1e-3)
    frames = FrameList(kind="video", urls=(str(video),), numbers=(*range(12),)).read(96, 128, DecodeLimits())
    masks = segment_stages.masks(config)
    for number, (frame, before) in enumerate(zip(shown, frames, strict=True)):
        mask = decode_mask(masks["walk.mp4", number].mask_rle or b"", 96, 128)
        wanted = cut_out(np.ascontiguousarray(before.transpose(1, 2, 0)), mask).astype(int)
        difference = np.abs(frame.to_ndarray(format="rgba") - wanted)
        assert difference[..., 3].mean() < 1
        assert difference[mask].mean() < 2
