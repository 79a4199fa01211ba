"""An output owns what it has written: no other output in its folder, and nothing that its user has edited."""

import json
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from threading import current_thread
from typing import Any
from urllib.parse import unquote

import cv2
import numpy as np
import pytest
from PIL import Image, PngImagePlugin

from gwm.cli.main import main
from gwm.common.torch_setup import keeping_torch_settings
from gwm.extras.export.single_file import open_single_file
from gwm.formats import ownership
from gwm.formats.ownership import receipts
from gwm.io import storage
from gwm.io.s3_listing import S3Listing
from tests.helpers.fault_proxy import Faults, fault_proxy
from tests.helpers.paths import TESTS
from tests.helpers.users_files import (
    CASES,
    Project,
    names_written,
    watching_writes,
)

pytestmark = pytest.mark.usefixtures("without_ray")

PHOTOS = TESTS / "released/55b0ec29/photos"
ALSO_LISTED = {"quarantine", "skipped", "labels", "instances", "models/initial", "report", "tracks"}
"""Folders that commands look into, even if a run writes nothing there."""


def gwm(*words: object) -> int:
    with keeping_torch_settings():
        return main([*map(str, words)])


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def put_outputs(project: Project, output: str, folders: set[str], other: Path) -> None:
    """Copies another output into each of these folders, unless it would overwrite something there."""
    files = files_in(other)
    for folder in sorted(folders):
        if not storage.existing(f"{output}/{folder}/{path}" for path in files):
            for path, content in files.items():
                project.put(f"{output}/{folder}/{path}", content)


@pytest.mark.parametrize(("command", "place"), CASES)
def test_other_outputs_in_its_folders_stay(
    command: str, place: str, project_of: Callable[..., Project], inputs: Path
) -> None:
    project = project_of(command, place)
    names = names_written(project)
    folders = ALSO_LISTED | {str(folder) for name in names for folder in PurePosixPath(name).parents[:-1]}
    of_models = {folder for folder in folders if folder.endswith(("initial", "trained", "interim", "model"))}

    def put_others(output: str) -> None:
        put_outputs(project, output, of_models, TESTS / "released/fb2ae98/model")
        put_outputs(project, output, folders - of_models, inputs / "masks")

    put_others(finished := f"{project.root}/empty")
    code, messages = project.run(finished)
    project.assert_nothing_lost()
    assert code == 0, messages

    killed = f"{project.root}/killed"
    written = []

    def kill_halfway(url: str) -> None:
        if url.startswith(killed) and receipts.FOLDER not in url:
            written.append(url)
            if len(set(written)) > len(names) // 2 and current_thread().name != "gwm-state":
                raise KeyboardInterrupt

    with watching_writes(kill_halfway):
        assert project.run(killed)[0] == 130
    put_others(killed)
    while True:
        code, messages = project.run(killed)
        project.assert_nothing_lost()
        if code == 0:
            break
        (named,) = [url for url in project.users_files if f"{url} is in the way" in messages] or [""]
        assert named, messages
        project.take_away(named)


def with_opencv(file: Path) -> None:
    pixels = cv2.imread(str(file), cv2.IMREAD_UNCHANGED)
    pixels.flat[0] ^= 255
    cv2.imwrite(str(file), pixels)


def with_pillow(file: Path) -> None:
    """Keeps the file's texts, and compresses it as gwm does."""
    texts = PngImagePlugin.PngInfo()
    with Image.open(file) as image:
        pixels = np.array(image)
        for keyword, text in image.text.items():
            texts.add_itxt(keyword, text)
    pixels.flat[0] ^= 255
    Image.fromarray(pixels).save(file, pnginfo=texts, compress_level=1)


def with_imagemagick(file: Path) -> None:
    if not shutil.which("mogrify"):
        pytest.skip("ImageMagick is not installed")
    subprocess.run(["mogrify", "-fill", "gray", "-draw", "point 0,0", file], check=True)


@pytest.fixture
def segment_again(tmp_path: Path) -> Callable[..., int]:
    """Reruns a finished job from `photos` into `masks`, with cut-outs and objects."""
    shutil.copytree(PHOTOS, tmp_path / "photos")
    options = f"model={TESTS}/released/fb2ae98/model", "cutouts=true", "write_objects=true"

    def run(*more: str) -> int:
        return gwm("segment", tmp_path / "photos", tmp_path / "masks", *options, *more)

    assert run() == 0
    return run


@pytest.mark.parametrize("edit", [with_opencv, with_pillow, with_imagemagick])
def test_an_edited_png_outlives_a_prune(
    edit: Callable[[Path], None], segment_again: Callable[..., int], tmp_path: Path
) -> None:
    masks = tmp_path / "masks"
    edited = [masks / "a.png", masks / "cutouts/a.png"]
    for file in edited:
        edit(file)
    contents = [file.read_bytes() for file in edited]
    for name in ("a.jpg", "b.jpg"):
        (tmp_path / "photos" / name).unlink()
    assert segment_again("prune=true") == 0
    assert [file.read_bytes() for file in edited] == contents
    assert not (masks / "b.png").exists()
    assert not (masks / "cutouts/b.png").exists()


def test_by_products_never_stop_a_job(segment_again: Callable[..., int], tmp_path: Path, capsys: Any) -> None:
    masks = tmp_path / "masks"
    edited = {"to_correct.txt": b"a.jpg\nmine.jpg\n", "report.html": b"<p>mine", "progress.json": b"{}"}
    for name, content in edited.items():
        (masks / name).write_bytes(content)
    (masks / "summary.json").write_bytes((masks / "summary.json").read_bytes()[:40])
    shutil.copy(tmp_path / "photos/a.jpg", tmp_path / "photos/new.jpg")
    assert segment_again() == 0
    messages = capsys.readouterr().err
    assert edited.items() <= files_in(masks).items()
    assert [messages.count(f"{name} stays as it is") for name in edited] == [1, 1, 1]
    assert json.loads((masks / "summary.json").read_text())["images"] == 1
    assert gwm("verify", masks) == 0


def test_a_copy_in_a_bucket_owns_its_files(
    segment_again: Callable[..., int], tmp_path: Path, s3: Any
) -> None:
    for path, content in files_in(tmp_path / "masks").items():
        storage.write_bytes(f"{s3.url}/masks/{path}", content)
    (tmp_path / "photos/b.jpg").unlink()
    options = f"model={TESTS}/released/fb2ae98/model", "write_objects=true", "prune=true"
    assert gwm("segment", tmp_path / "photos", f"{s3.url}/masks", *options) == 0
    assert not storage.exists(f"{s3.url}/masks/b.png")
    assert storage.read_json(f"{s3.url}/masks/summary.json")["dataset"]["num_rows"] == 2


@pytest.mark.parametrize("naming", ["null", "stem"])
def test_a_new_png_takes_one_request_and_a_finished_overlay_is_not_read(
    naming: str, inputs: Path, tiny_model: str, tmp_path: Path, s3: Any, s3_server: str, use_server: Any
) -> None:
    shutil.copytree(inputs / "videos", tmp_path, dirs_exist_ok=True)
    for name in "abcd":
        shutil.copy(inputs / "mixed/photo.jpg", tmp_path / f"{name}.jpg")
    requests = []
    faults = Faults(
        ignores_conditions=True, refuse=lambda method, target: requests.append((method, unquote(target)))
    )
    words = "segment", tmp_path, f"{s3.url}/masks", f"model={tiny_model}", "write_files=true", "cutouts=true"
    with fault_proxy(s3_server, faults) as proxy:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        assert gwm(*words, f"names={naming}") == 0
        assert [method for method, target in requests if ".png" in target] == ["PUT"] * 8
        requests.clear()
        assert gwm(*words, f"names={naming}") == 0
    use_server(AWS_ENDPOINT_URL=s3_server)
    assert {method for method, target in requests if target.endswith((".mp4", ".mov"))} == {"HEAD"}


def test_few_listings_find_the_taken_names_in_a_large_folder() -> None:
    keys = [f"masks/{number:06d}.png" for number in range(0, 100_000, 2)]
    prefixes = []

    def request(Bucket: str, Prefix: str) -> dict[str, Any]:
        prefixes.append(Prefix)
        found = [{"Key": key, "Size": 1} for key in keys if key.startswith(Prefix)]
        return {"Contents": found[:1000], "IsTruncated": len(found) > 1000}

    wanted = [f"masks/{number:06d}.png" for number in range(49_900, 50_156)]
    assert S3Listing("bucket", request).versions(wanted).keys() == set(wanted[::2])
    assert len(prefixes) == 3


def test_simultaneous_jobs_never_take_each_others_file_for_the_users(tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda number: ownership.write_json(str(tmp_path), "a.json", number), range(200)))
    assert ownership.owns(str(tmp_path), "a.json")


def test_a_file_of_another_output_is_not_owned(inputs: Path, tmp_path: Path) -> None:
    shutil.copy(inputs / "masks/summary.json", tmp_path)
    assert not ownership.owns(str(tmp_path), "summary.json")


def test_files_from_before_the_record_are_in_the_way_only_of_a_first_run(tmp_path: Path) -> None:
    layout = ownership.Layout(files=(ownership.RECORD,), folders={"networks": ownership.HASH})
    storage.write_bytes(f"{tmp_path}/networks/{'a' * 12}", b"weights")
    ownership.check_output(str(tmp_path), layout, has_begun=True)
    with pytest.raises(ownership.InTheWayError):
        ownership.check_output(str(tmp_path), layout)


def test_exports_whose_long_names_end_alike_are_both_replaced(tmp_path: Path) -> None:
    urls = [f"{tmp_path}/{start}{'x' * 60}.csv" for start in "ab"]
    for number, url in enumerate(urls * 2):
        with open_single_file(url) as file:
            file.write(b"%d" % number)
    assert [*map(storage.read_bytes, urls)] == [b"2", b"3"]
