"""The round trip through a real Label Studio: gwm's objects go in, are corrected, and come back as ground truth."""

import io
import json
import re
import secrets
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from xml.sax.saxutils import quoteattr

import cv2
import pytest
import requests

from gwm.formats.dataset import Dataset
from gwm.formats.objects import ObjectList, with_objects
from gwm.labels.truth.datasets import read_object_truth
from tests.helpers import tour
from tests.helpers.classes import CLASSES, masks_with_classes, row_with_classes
from tests.helpers.guide_blocks import GUIDE
from tests.helpers.other_tools import environment, variables
from tests.helpers.servers import answers, free_port, running_server
from tests.helpers.stages import moving_texture
from tests.helpers.written_masks import FAR, NEAR, SIZE, drawn

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.usefixtures("without_ray")]

Api = Callable[..., requests.Response]
OBJECTS = {"north/a.jpg": [NEAR, FAR], "south/a.jpg": [FAR], "Kühe & 100%.jpg": [], "unlisted.jpg": [NEAR]}
MISSED = {"x": 10, "y": 50, "width": 20, "height": 25, "rotation": 0, "rectanglelabels": ["object"]}
"""A box that is drawn into the empty image, in per cent."""
SILENT = {
    "COLLECT_ANALYTICS": "false",
    "LATEST_VERSION_CHECK": "false",
    "SENTRY_DSN": "",
    "FRONTEND_SENTRY_DSN": "",
}


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Api]:
    """Sends requests to a Label Studio on loopback, which serves the test's folder and reports to nobody."""
    program = environment(["label-studio"], is_isolated=True).with_name("label-studio")
    port, token, home = free_port(), secrets.token_hex(16), tmp_path / "studio"
    address = f"http://127.0.0.1:{port}"
    command = [
        *(
            str(program),
            "start",
            "--no-browser",
            "--internal-host=127.0.0.1",
            f"--port={port}",
            f"--data-dir={home}",
        ),
        *(
            "--username=test@example.com",
            f"--password={token}",
            f"--user-token={token}",
            "--enable-legacy-api-token",
        ),
    ]
    files = {"LOCAL_FILES_SERVING_ENABLED": "true", "LOCAL_FILES_DOCUMENT_ROOT": str(tmp_path)}
    own = variables(**SILENT, **files, XDG_CONFIG_HOME=str(home), XDG_DATA_HOME=str(home))

    def send(path: str, content: object = None) -> requests.Response:
        method, headers = "GET" if content is None else "POST", {"Authorization": f"Token {token}"}
        response = requests.request(method, address + path, json=content, headers=headers, timeout=120)
        assert response.ok, response.text
        return response

    monkeypatch.setattr("tests.helpers.servers.START_TIMEOUT_S", 900.0)  # it first migrates a new database
    with running_server(command, tmp_path / "studio.log", lambda: answers(f"{address}/health"), own):
        yield send


@pytest.fixture
def tasks(segment_stages: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Writes the output `masks` with the OBJECTS, and returns the exported tasks of three of its images."""
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(OBJECTS):
        Path("photos", name).parent.mkdir(parents=True, exist_ok=True)
        cv2.imwrite(f"photos/{name}", moving_texture(1, *SIZE, seed)[0])
    segment_stages.run(segment_stages.config(images="photos", write_objects=True))
    output = Dataset.read("masks", kind="masks")
    for entry in output.entries():
        boxes = (OBJECTS[name] for name in output.photographs_in(entry))
        objects = [ObjectList.of_masks(map(drawn, image_boxes)) for image_boxes in boxes]
        output.write_shard(entry.unit, with_objects(output.read_shard(entry.unit), objects, output))
    Path("masks/to_correct.txt").write_text("\n".join([*OBJECTS][:3]))
    answer = tour.answer(
        "export", "masks", "tasks.json", "format=label_studio", "images=masks/to_correct.txt"
    )
    assert answer.summary["images"] == 3
    return json.loads(Path("tasks.json").read_text())


def test_corrected_objects_come_back_as_ground_truth(tasks: list[Any], api: Api, tmp_path: Path) -> None:
    """One of three objects is deleted, and a missed one is drawn."""
    (labels,) = re.findall(r"^```xml\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    project = api("/api/projects/", {"title": "gwm", "label_config": labels}).json()["id"]
    api("/api/storages/localfiles/", {"project": project, "path": str(tmp_path / "photos")})
    assert api(f"/api/projects/{project}/import", tasks).json()["prediction_count"] == 3
    size = {"original_height": SIZE[0], "original_width": SIZE[1]}
    missed = {"type": "rectanglelabels", "from_name": "box", "to_name": "image", "value": MISSED, **size}
    for _ in tasks:
        task = api(f"/api/projects/{project}/next/").json()  # as its editor gets it
        assert api(task["data"]["image"]).content in map(Path.read_bytes, Path("photos").rglob("*.jpg"))
        (prediction,) = task["predictions"]
        api(f"/api/tasks/{task['id']}/annotations/", {"result": prediction["result"][:1] or [missed]})

    for kind in ("COCO", "COCO_WITH_IMAGES"):
        exported = api(f"/api/projects/{project}/export?exportType={kind}")
        zipfile.ZipFile(io.BytesIO(exported.content)).extractall(kind)
    truth = read_object_truth("COCO/result.json")
    assert [len(image.objects) for image in truth.images] == [1, 1, 1]
    for kind in ("COCO", "COCO_WITH_IMAGES"):
        answer = tour.answer("evaluate", "masks", f"{kind}/result.json", "report.num_samples=0")
        assert answer.code == 0, answer.err
        assert [answer.summary[f"{each}_objects"] for each in ("true", "found", "matched")] == [3, 3, 2]


def test_objects_come_back_with_their_classes(api: Api, tmp_path: Path) -> None:
    objects = [(NEAR, CLASSES[2], 0.9), ((30, 5, 5, 5), CLASSES[0], 0.8), (FAR, CLASSES[1], 0.7)]
    masks = masks_with_classes(tmp_path, [row_with_classes("a.jpg", objects)])
    tasks = json.loads(masks.exported("label_studio", images=str(masks.images)).read_text())
    (config,) = re.findall(r"^```xml\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    labels = "".join(f"<Label value={quoteattr(category.name)}/>" for category in CLASSES)
    config = config.replace('<Label value="object"/>', labels)
    project = api("/api/projects/", {"title": "gwm", "label_config": config}).json()["id"]
    api("/api/storages/localfiles/", {"project": project, "path": str(masks.images)})
    assert api(f"/api/projects/{project}/import", tasks).json()["prediction_count"] == 1
    task = api(f"/api/projects/{project}/next/").json()
    api(f"/api/tasks/{task['id']}/annotations/", {"result": task["predictions"][0]["result"]})
    exported = api(f"/api/projects/{project}/export?exportType=COCO")
    file = zipfile.ZipFile(io.BytesIO(exported.content)).extract("result.json", tmp_path / "corrected")

    (image,) = read_object_truth(file).images
    assert [found.category for found in image.objects] == [category.name for _, category, _ in objects]
    answer = tour.answer(
        "evaluate", f"{tmp_path}/masks", file, f"output={tmp_path}/scores", "report.num_samples=0"
    )
    assert answer.code == 0, answer.err
    assert [scores["ap50"] for scores in answer.summary["classes"].values()] == pytest.approx([1, 1, 1])
