"""Every format is read back by the tool that it is for, or by gwm."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import onnxruntime
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import webdataset
from PIL import Image
from pycocotools.coco import COCO
from torchvision.datasets import CocoDetection

from gwm.commands.export import MASK_FORMATS, export
from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.config import DecodeLimits, ExportConfig, SegmentConfig
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.extras.evaluate.layouts import read_layout
from gwm.extras.evaluate.predictions import find_predictions, read_predictions
from gwm.flow.flow_files import read_flow_file
from gwm.formats.dataset import Dataset
from gwm.formats.flow_record import flow_column, has_flow_column
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.model import Model
from gwm.formats.rle import decode_mask, encode_mask
from gwm.inputs.sources import find_images
from gwm.io import storage
from gwm.labels.mask_files import read_mask_file, read_truth
from gwm_model import load_segmenter
from gwm_model.postprocessing.components import separate_objects
from tests.helpers.exports import Masks, exported

LIMITS = DecodeLimits()
FRAMES = [f"{5 * number:05d}" for number in range(9)]


def decoded(row: MaskRow) -> np.ndarray:
    """Decodes a row's mask [H, W]."""
    return decode_mask(row.mask_rle or b"", row.height_px or 0, row.width_px or 0)


def stem_of(source: str, frame: int) -> str:
    """Returns the file name that a frame has in the input, without its suffix."""
    return FRAMES[frame] if source.endswith("horse") else f"{frame:05d}"


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Writes videos/ (10 frames in a file, 9 in a folder) and photos/ (a JPEG, a rotated one, a PNG, a broken file)."""
    folder = tmp_path_factory.mktemp("inputs")
    (folder / "videos/clips").mkdir(parents=True)
    (folder / "videos/horse").mkdir()
    (folder / "photos").mkdir()
    write_video(
        folder / "videos/clips/v.mp4", render_scene(0, num_frames=10, height_px=48, width_px=64).frames
    )
    random = np.random.default_rng(0)
    for name in FRAMES:
        pixels = random.integers(0, 255, (40, 56, 3), np.uint8)
        cv2.imwrite(str(folder / f"videos/horse/{name}.jpg"), pixels)
    photo, exif = Image.fromarray(random.integers(0, 255, (30, 44, 3), np.uint8)), Image.Exif()
    exif[0x0112] = 6
    photo.save(folder / "photos/a.jpg")
    photo.save(folder / "photos/turned.jpg", exif=exif)
    photo.save(folder / "photos/b.png")
    (folder / "photos/bad.jpg").write_bytes(b"bad")
    return folder


@pytest.fixture(scope="module")
def masks(inputs: Path, tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> Masks:
    return Masks(inputs, tmp_path_factory.mktemp("masks"), tiny_model)


@pytest.fixture(scope="module")
def video_masks(inputs: Path, tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> Masks:
    return Masks(inputs / "videos", tmp_path_factory.mktemp("masks"), tiny_model)


def test_evaluation_reads_exported_pngs_as_predictions(masks: Masks, tmp_path: Path) -> None:
    assert exported("png", tmp_path, masks=masks.url)["images"] == 22
    assert {path.name for path in (tmp_path / "photos").iterdir()} == {"a.png", "b.png.png", "turned.png"}
    found = find_predictions(str(tmp_path), LIMITS)
    for (source, frame), row in masks.rows.items():
        if row.error is None:
            name = Path(source).stem
            key = (Path(source).parent.name, name) if frame is None else (name, stem_of(source, frame))
            (mask,) = read_predictions(found.url, found.kind, found.places[key], LIMITS)
            assert np.array_equal(mask, decoded(row))


@pytest.mark.smoke
def test_pycocotools_reads_the_same_masks(masks: Masks, tmp_path: Path) -> None:
    for name, values in (("one", {}), ("two", {}), ("named", {"images": masks.images})):
        summary = exported("coco", tmp_path / name, masks=masks.url, **values)
        assert (summary["images"], summary["errors"]) == (22, 1)
    assert (tmp_path / "one").read_bytes() == (tmp_path / "two").read_bytes()
    named = {image["file_name"] for image in json.loads((tmp_path / "named").read_text())["images"]}
    assert {f"videos/horse/{name}.jpg" for name in FRAMES} < named
    truth = COCO(str(tmp_path / "one"))
    images = {image["file_name"]: image for image in truth.loadImgs(truth.getImgIds())}
    assert images["videos/clips/v.mp4/00003.jpg"]["frame_index"] == 3
    for (source, frame), row in masks.rows.items():
        if row.error is None:
            image = images.pop(source if frame is None else f"{source}/{stem_of(source, frame)}.jpg")
            mask = decoded(row)
            found = truth.loadAnns(truth.getAnnIds(imgIds=image["id"]))
            components = separate_objects(mask)
            assert ((image["height"], image["width"]), len(found)) == (mask.shape, len(components))
            for annotation, component in zip(found, components, strict=True):
                assert np.array_equal(truth.annToMask(annotation), component)
                assert annotation["area"] == component.sum()
                assert annotation["bbox"] == [*cv2.boundingRect(component.view(np.uint8))]
    assert images == {}


def written_masks(output: Path, table: pa.Table, **values: Any) -> str:
    """Writes a table as a dataset of one shard, and returns its path."""
    config = SegmentConfig(images="i", model="m", output=str(output), **values)
    dataset = Dataset.open(config.output, kind="masks", values=result_values(config))
    dataset.write_shard("u", table)
    return config.output


def test_an_empty_mask_is_an_image_without_annotation(tmp_path: Path) -> None:
    rle = encode_mask(np.zeros((3, 4), bool))
    empty = MaskRow(source="a.jpg", height_px=3, width_px=4, mask_rle=rle, area_fraction=0.0)
    masks = written_masks(tmp_path / "masks", mask_table([empty], source="a.jpg", segments=False))
    exported("coco", tmp_path / "coco.json", masks=masks)
    truth = json.loads((tmp_path / "coco.json").read_text())
    assert (len(truth["images"]), truth["annotations"]) == (1, [])


def test_every_format_leaves_out_masks_of_a_low_quality_and_counts_them(
    video_masks: Masks, tmp_path: Path
) -> None:
    """The masks are nine frames with qualities from 0.1 to 0.9."""
    rows = [replace(video_masks.rows["horse", n], quality=(n + 1) / 10) for n in range(9)]
    rows = [replace(row, object_ids=[1], objects_rle=[row.mask_rle]) for row in rows]
    table = mask_table(rows, source="horse", segments=False, objects=True)
    masks = written_masks(tmp_path / "masks", table, write_objects=True)
    tables = {"videos", "events", "tracks", "objects", "mot", "cvat_mot"}  # these count rows, and no images
    for name in MASK_FORMATS.keys() - tables:
        summary = exported(name, tmp_path / name, masks=masks, images=video_masks.images, min_quality=0.3)
        assert (summary["images"], summary["low_quality"]) == (7, 2)
    assert {path.stem for path in (tmp_path / "davis").rglob("*.png")} == {*FRAMES[2:]}


def test_masks_of_an_earlier_version_have_no_quality(tmp_path: Path) -> None:
    rle = encode_mask(np.ones((3, 4), bool))
    row = MaskRow(source="a.jpg", height_px=3, width_px=4, mask_rle=rle, area_fraction=1.0, quality=0.9)
    table = mask_table([row], source="a.jpg", segments=False)
    names = [name.replace("quality", "foreground_score") for name in table.schema.names]
    renamed = table.rename_columns(names).replace_schema_metadata(table.schema.metadata)
    masks = written_masks(tmp_path / "masks", renamed)
    assert exported("png", tmp_path / "png", masks=masks)["images"] == 1
    with pytest.raises(GwmError, match=r"min_quality=0\.5 needs the column quality"):
        exported("png", tmp_path / "none", masks=masks, min_quality=0.5)
    assert not (tmp_path / "none").exists()


def test_webdataset_reads_images_masks_and_descriptions(masks: Masks, inputs: Path, tmp_path: Path) -> None:
    exported("webdataset", tmp_path, masks=masks.url, images=masks.images)
    tars = sorted(map(str, tmp_path.glob("*.tar")))
    samples = webdataset.WebDataset(tars, shardshuffle=False).decode("rgb8")
    found = {}
    for image, mask, description in samples.to_tuple("jpg", "mask.png", "json"):
        key = description["source"], description["frame_index"]
        found[key] = image
        assert image.shape == mask.shape
        assert np.array_equal(mask[..., 0] > 0, decoded(masks.rows[key]))
    assert found.keys() == {key for key, row in masks.rows.items() if row.error is None}
    plain, turned = found["photos/a.jpg", None], found["photos/turned.jpg", None]
    assert np.array_equal(plain, np.asarray(Image.open(inputs / "photos/a.jpg")))
    assert np.abs(turned.astype(int) - np.rot90(plain, -1)).mean() < 12


def test_a_davis_folder_is_read_back_as_its_layout(video_masks: Masks, tmp_path: Path) -> None:
    exported("davis", tmp_path, masks=video_masks.url, images=video_masks.images)
    sequences = {sequence.name: sequence for sequence in read_layout("davis2016", str(tmp_path)).sequences}
    assert sequences.keys() == {"horse", "v"}
    assert sequences["horse"].frame_names == tuple(FRAMES)
    for (source, frame), row in video_masks.rows.items():
        mask, _ = read_truth(sequences[Path(source).stem].annotation_urls[frame or 0], LIMITS)
        assert np.array_equal(mask, decoded(row))
    frames = tmp_path / "JPEGImages/480p"
    assert {source.kind for source in find_images(str(frames))} == {"frames"}
    for path in Path(video_masks.images, "horse").iterdir():
        assert (frames / "horse" / path.name).read_bytes() == path.read_bytes()


def test_a_youtube_vos_folder_numbers_objects_and_lists_their_frames(
    video_masks: Masks, tmp_path: Path
) -> None:
    exported("youtube_vos", tmp_path, masks=video_masks.url, images=video_masks.images)
    videos = json.loads((tmp_path / "meta.json").read_text())["videos"]
    for number, name in enumerate(FRAMES):
        row = video_masks.rows["horse", number]
        annotation = Image.open(tmp_path / "Annotations/horse" / f"{name}.png")
        assert annotation.mode == "P"
        assert np.array_equal(np.asarray(annotation), decoded(row).astype(np.uint8))
        listed = videos.get("horse", {"objects": {"1": {"frames": []}}})["objects"]["1"]["frames"]
        assert (name in listed) == (row.area_fraction > 0)


@pytest.mark.parametrize(("name", "suffix"), [("flo", "flo"), ("kitti", "png")])
def test_importing_exported_flow_gives_equal_shards(
    stages: Any, rendered_flow: str, tmp_path: Path, name: str, suffix: str
) -> None:
    summary = exported(name, tmp_path / "files", flow=rendered_flow)
    assert (summary["frames"], summary["flows"]) == (20, 36)
    table = flow_table(rendered_flow)
    first = read_flow_file(str(tmp_path / f"files/Flows_gap1/0/00000.{suffix}"))
    assert np.array_equal(first, np.reshape(table[flow_column(1)][0].as_py(), (2, 64, 96)) / 64)
    files = str(tmp_path / "files/Flows_gap{gap}")
    again = stages.config(videos=str(tmp_path / "files/JPEGImages"), estimate_flow={"files": files})
    stages.run(again)
    back = flow_table(again.output)
    for column in ("frame_index", *map(flow_column, (1, -1)), *map(has_flow_column, (1, -1))):
        assert back[column].combine_chunks().equals(table[column].combine_chunks())


def flow_table(url: str) -> pa.Table:
    """Reads all rows of a flow dataset, sorted by video and frame."""
    tables = [pq.read_table(shard).replace_schema_metadata() for shard in Dataset(url=url).shards()]
    return pa.concat_tables(tables).sort_by([("video", "ascending"), ("frame_index", "ascending")])


@pytest.mark.slow  # as export.md, which a test runs
def test_torch_and_onnx_runtime_reproduce_an_exported_model(tiny_model: str, tmp_path: Path) -> None:
    images = torch.randint(0, 256, (2, 3, 32, 48), dtype=torch.uint8)
    with torch.no_grad():
        expected = load_segmenter(tiny_model)(images).softmax(1)
    for name in ("torch_export", "onnx"):
        exported(name, tmp_path / name, model=tiny_model)
    extra_files = {"gwm_model_sha256": ""}
    program = torch.export.load(str(tmp_path / "torch_export"), extra_files=extra_files).module()
    assert (program(images)[0] - expected).abs().max() <= 1e-5
    session = onnxruntime.InferenceSession(str(tmp_path / "onnx"))
    for metadata in (extra_files, session.get_modelmeta().custom_metadata_map):
        assert metadata["gwm_model_sha256"] == Model.open(tiny_model).sha256
    regions, _ = session.run(None, {"images": images.numpy()})
    assert np.abs(regions - expected.numpy()).max() <= 1e-5


def test_exports_read_from_and_write_to_a_bucket(s3: Any, inputs: Path, tiny_model: str) -> None:
    for path in (inputs / "videos/horse").iterdir():
        storage.write_bytes(f"{s3.url}/videos/horse/{path.name}", path.read_bytes())
    masks = Masks(f"{s3.url}/videos", f"{s3.url}/masks", tiny_model)
    exported("davis", f"{s3.url}/davis", masks=masks.url)  # with the images of which they were made
    mask = read_mask_file(f"{s3.url}/davis/Annotations/480p/horse/{FRAMES[3]}.png").mask
    assert np.array_equal(mask, decoded(masks.rows["horse", 3]))


@pytest.mark.parametrize(
    ("values", "said"),
    [
        (
            {"format": "cocoa", "masks": "m"},
            r"format=cocoa is not known: it is one of cutouts, .* onnx, onnx_network\.",
        ),
        ({"format": "coco"}, r"format=coco is exported from masks: give masks= and no other source\."),
        ({"format": "flo", "masks": "m"}, r"format=flo is exported from flow"),
        ({"format": "coco", "masks": "/none"}, r"There is no mask in /none: gwm segment makes it"),
        ({"format": "onnx", "model": "/none"}, r"There is no folder /none"),
    ],
)
def test_a_missing_or_wrong_source_or_format_gets_a_clear_error(
    values: Any, said: str, tmp_path: Path
) -> None:
    with pytest.raises(GwmError, match=said):
        export(ExportConfig(output=str(tmp_path / "out"), **values))
    assert not (tmp_path / "out").exists()


def test_masks_that_do_not_fit_a_format_or_the_images_are_refused(
    masks: Masks, video_masks: Masks, make_frame_folder: Any, tiny_model: str, tmp_path: Path
) -> None:
    with pytest.raises(GwmError, match=r"format=davis has videos only, and photos/a\.jpg is a single image"):
        exported("davis", tmp_path / "davis", masks=masks.url, images=masks.images)
    make_frame_folder("horse", num_frames=9)
    with pytest.raises(GwmError, match=r"horse, was changed since.*videos, give their path with images="):
        exported("davis", tmp_path / "davis", masks=video_masks.url, images=str(tmp_path / "videos"))
    make_frame_folder("other/horse")
    twins = Masks(tmp_path / "videos", tmp_path / "masks", tiny_model)
    with pytest.raises(GwmError, match=r"horse and .*horse would both be exported to the folder horse"):
        exported("davis", tmp_path / "davis", masks=twins.url, images=twins.images)


def test_torchvision_finds_every_image_and_frame_of_coco_upright(masks: Masks, tmp_path: Path) -> None:
    for name in ("coco", "images"):
        exported(name, tmp_path / name, masks=masks.url)
    read = CocoDetection(tmp_path / "images", str(tmp_path / "coco"))
    sizes = [(each["width"], each["height"]) for each in read.coco.loadImgs(read.ids)]
    assert [read[number][0].size for number in range(22)] == sizes
