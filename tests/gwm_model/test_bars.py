"""Bars, padding, frames and vignettes are found, and plain backgrounds are not taken for them."""

from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

from gwm_model import ObjectFinder, read_image
from gwm_model.bars import WHOLE, Content, find_content
from gwm_model.config import RefineConfig
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import Image
from gwm_model.inference.uncrop import uncropped
from gwm_model.networks.segmenter import general_segmenter

HEIGHT, WIDTH = 150, 200


def texture(height: int = HEIGHT, width: int = WIDTH) -> Image:
    coarse = np.random.default_rng(0).integers(50, 200, (12, 16, 3), np.uint8)
    return cv2.resize(coarse, (width, height))


def padded(image: Image, rows: tuple[int, int], columns: tuple[int, int], level: int) -> Image:
    return np.pad(image, (rows, columns, (0, 0)), constant_values=level)


def compressed(image: Image) -> Image:
    return cv2.imdecode(cv2.imencode(".jpg", image, [cv2.IMWRITE_JPEG_QUALITY, 85])[1], cv2.IMREAD_COLOR)


def disc(height: int, width: int, radius_px: float) -> np.ndarray:
    rows, columns = np.indices((height, width))
    return np.hypot(rows - (height - 1) / 2, columns - (width - 1) / 2) < radius_px


@pytest.mark.parametrize(
    ("rows", "columns", "level"),
    [
        ((0, 0), (70, 70), 0),
        ((25, 25), (0, 0), 16),
        ((25, 25), (0, 0), 255),
        ((0, 50), (0, 0), 0),
        ((0, 0), (0, 60), 114),
        ((20, 20), (20, 20), 230),
        ((10, 10), (45, 45), 0),
    ],
)
def test_the_picture_between_bars_is_found(
    rows: tuple[int, int], columns: tuple[int, int], level: int
) -> None:
    image = compressed(padded(texture(), rows, columns, level))
    content, (height, width) = find_content(image), image.shape[:2]
    edges_px = np.multiply(content[:4], (height, height, width, width))
    assert edges_px == pytest.approx([rows[0], rows[0] + HEIGHT, columns[0], columns[0] + WIDTH], abs=3)
    assert not content.outline


def test_bars_inside_a_frame_go_too() -> None:
    image = padded(padded(texture(), (0, 0), (40, 40), 0), (12, 12), (12, 12), 255)
    assert find_content(image).crop(image).shape[:2] == pytest.approx((HEIGHT, WIDTH), abs=4)


def test_a_subtitle_in_a_bar_changes_nothing() -> None:
    image = padded(texture(), (40, 40), (0, 0), 0)
    without = find_content(image)
    cv2.putText(image, "Hello", (70, HEIGHT + 65), cv2.FONT_HERSHEY_SIMPLEX, 0.5, (255, 255, 255))
    assert find_content(image) == without != WHOLE


@pytest.mark.parametrize("radius_px", [74, 88, 110])
def test_a_vignette_is_filled_with_the_picture(radius_px: int) -> None:
    is_lit = disc(HEIGHT, WIDTH, radius_px)
    image = compressed(texture() * is_lit[..., None])
    content = find_content(image)
    assert (content.crop(image).max(2) > 30).mean() > 0.995
    box = content._replace(outline=())
    is_picture = content.is_picture(*box.crop(is_lit).shape)
    assert is_picture.sum() > 0.9 * is_lit.sum()
    assert np.array_equal(content.crop(image)[is_picture], box.crop(image)[is_picture])


def test_flow_is_cropped_as_its_frame_is() -> None:
    image = padded(texture() * disc(HEIGHT, WIDTH, 88)[..., None], (0, 0), (30, 30), 0)
    content, maps = find_content(image), image.transpose(2, 0, 1)[None].astype(np.float32)
    assert np.array_equal(content.crop_maps(maps)[0].transpose(1, 2, 0), content.crop(image))


def on_plain(is_object: np.ndarray, level: int) -> Image:
    return np.where(is_object[..., None], texture(), level).astype(np.uint8)


@pytest.mark.parametrize(
    "image",
    [
        pytest.param(texture(), id="nothing plain"),
        pytest.param(on_plain(disc(HEIGHT, WIDTH, 60), 255), id="a ball on white"),
        pytest.param(on_plain(disc(HEIGHT, WIDTH, 74), 255), id="a ball that fills a white image"),
        pytest.param(on_plain(disc(HEIGHT, WIDTH, 55), 0), id="a ball on black"),
        pytest.param(padded(texture(110, 70), (20, 20), (65, 65), 255), id="a book on white"),
        pytest.param(on_plain(disc(2 * HEIGHT, WIDTH, 110)[:HEIGHT], 240), id="a hill under a plain sky"),
        pytest.param(np.zeros((HEIGHT, WIDTH, 3), np.uint8), id="black"),
        pytest.param(np.zeros((1, 1, 3), np.uint8), id="one pixel"),
    ],
)
def test_a_plain_background_is_part_of_the_picture(image: Image) -> None:
    assert find_content(compressed(image)) == WHOLE


def box(*, text: str = "", has_label: bool = False) -> Image:
    """A red box whose light falls off to the right."""
    image = np.tile(np.linspace((210, 40, 40), (180, 30, 30), WIDTH), (HEIGHT, 1, 1)).astype(np.uint8)
    if has_label:
        image[55:95, 55:145] = 240
    cv2.putText(image, text, (55, 85), cv2.FONT_HERSHEY_SIMPLEX, 1.2, (0, 0, 0), 1)
    return image


def on_black_disc(image: Image) -> Image:
    return image[:, 25:175] * disc(HEIGHT, HEIGHT, 74)[..., None]


SURROUNDS = {
    "white frame": lambda image: padded(image, (20, 20), (20, 20), 255),
    "black frame": lambda image: padded(image, (10, 10), (30, 30), 0),
    "white sides": lambda image: padded(image, (0, 0), (30, 30), 255),
    "black disc": on_black_disc,
}


@pytest.mark.parametrize("surround", SURROUNDS)
@pytest.mark.parametrize(
    "product", [box(), box(text="SOAP"), box(has_label=True)], ids=["plain", "printed", "labelled"]
)
def test_a_plain_product_with_even_margins_is_no_framed_picture(product: Image, surround: str) -> None:
    assert find_content(compressed(SURROUNDS[surround](product))) == WHOLE


@pytest.mark.parametrize("surround", SURROUNDS)
@pytest.mark.parametrize("axes_px", [(3, 2), (30, 14)], ids=["a fly", "a bird"])
def test_an_object_before_a_plain_ground_is_a_picture(axes_px: tuple[int, int], surround: str) -> None:
    sky = np.full((HEIGHT, WIDTH, 3), (120, 160, 220), np.uint8)
    cv2.ellipse(sky, (110, 60), axes_px, 20, 0, 360, (40, 30, 20), cv2.FILLED)
    assert find_content(compressed(SURROUNDS[surround](sky))) != WHOLE


def test_a_letterbox_is_cropped_from_a_plain_frame_too() -> None:
    assert find_content(padded(box(), (25, 25), (0, 0), 0)) != WHOLE


def test_any_image_keeps_a_picture_at_any_size() -> None:
    generator = np.random.default_rng(0)
    for _ in range(300):
        height, width = generator.integers(1, 120, 2).tolist()
        image = texture(height, width) * disc(height, width, generator.uniform(0, 90))[..., None]
        for _ in range(generator.integers(3)):
            image = padded(image, *generator.integers(0, 30, (2, 2)).tolist(), generator.choice([0, 255]))
        content = find_content(image)
        assert content.crop(image).size
        assert content.crop(np.zeros(generator.integers(1, 9, 2))).size


@pytest.fixture(scope="module")
def finder(dinov2_weights: str) -> ObjectFinder:
    return ObjectFinder(segmenter=general_segmenter(), refine=RefineConfig(crop_refinement=False))


def in_a_vignette(image: Image) -> Image:
    return image * disc(*image.shape[:2], 0.5 * max(image.shape[:2]))[..., None]


@pytest.mark.parametrize(
    "surround",
    [lambda image: padded(image, (0, 0), (250, 250), 0), in_a_vignette],
    ids=["bars", "vignette"],
)
def test_the_object_is_the_same_inside_bars(
    surround: Callable[[Image], Image], finder: ObjectFinder, test_data: Path
) -> None:
    image = read_image(test_data / "DAVIS2016/JPEGImages/480p/camel/00000.jpg")
    plain = finder.find(image)[..., None].numpy().astype(np.uint8)
    expected = surround(plain)[..., 0] > 0
    inside = torch.from_numpy(surround(image.permute(1, 2, 0).numpy())).permute(2, 0, 1)
    for found in (finder.find(inside).numpy(), finder.find_in_video(inside[None])[0].numpy()):
        assert (found & expected).sum() / (found | expected).sum() > 0.93


@pytest.mark.parametrize("background", [0, 1, 2])
def test_bars_join_the_region_of_the_background(background: int) -> None:
    labels = torch.full((8, 12), background)
    labels[2:6, 4:8] = (background + 1) % 3
    regions = torch.nn.functional.one_hot(labels, 3).permute(2, 0, 1).float()
    output = NetworkOutput(regions, None, 1 - regions[background])
    whole = uncropped(output, Content(top=0.25, bottom=0.75))
    expected = torch.nn.functional.pad(labels, (0, 0, 4, 4), value=background)
    assert whole.regions.argmax(0).equal(expected)
    torch.testing.assert_close(whole.regions.sum(0), torch.ones(16, 12))
