"""gwm review: its guards, and in a real browser the whole way from a wrong mask to a better model."""

import asyncio
import io
import json
import os
import shlex
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import requests
from aiohttp.test_utils import TestClient, TestServer

import gwm
from gwm.cli.main import main
from gwm.common.limits import MAX_REVIEW_CLICKS, MAX_REVIEW_REQUEST_BYTES
from gwm.extras.render.cutouts import encode_cutout
from gwm.extras.review.review import ReviewConfig, make_app, open_session
from tests.helpers.servers import free_port
from tests.helpers.spotted import spotted

NAME = "<img src=x onerror=document.title='x'>.jpg"


@pytest.mark.smoke
def test_only_the_page_itself_writes_examples(spotted_masks: Path, tmp_path: Path) -> None:
    session = open_session(ReviewConfig(masks=str(spotted_masks), examples=str(tmp_path / "examples")))
    session.get_ready = lambda: None  # nothing is learned here
    name, spot = session.listed[0], spotted(0)[1]
    png = encode_cutout(np.dstack([spot * np.uint8(255)] * 4), ".png")

    async def ask() -> None:
        async with TestClient(TestServer(make_app(session, "127.0.0.1", "t"))) as client:
            path, own = f"/pictures/{name}/mask?token=t", {"Origin": f"http://127.0.0.1:{client.port}"}
            rebound = {
                "Host": f"other.example:{client.port}",
                "Origin": f"http://other.example:{client.port}",
            }
            other = {"Origin": "https://other.example", "Sec-Fetch-Site": "same-site"}
            same_origin = {"Sec-Fetch-Site": "same-origin"}
            for headers in (
                {},
                {"Origin": "http://other.example"},
                {"Origin": "null"},
                other,
                rebound,
                rebound | same_origin,
            ):
                assert (await client.put(path, data=png, headers=headers)).status == 403
                assert (await client.post("/learn?token=t", headers=headers)).status == 403
            assert (await client.get(path, headers=rebound)).status == 403
            for wrong in (b"", b"no picture", encode_cutout(np.zeros((4, 4, 4), np.uint8), ".png")):
                assert (await client.put(path, data=wrong, headers=own)).status == 400
            assert (await client.put("/pictures/..%2Fx/mask?token=t", data=png, headers=own)).status == 404
            for headers in (own, {"Origin": f"https://127.0.0.1:{client.port}"}, other | same_origin):
                assert "no example yet" in await (await client.post("/learn?token=t", headers=headers)).text()
            assert not (tmp_path / "examples").exists()
            assert (await client.put(path, data=png, headers=own)).status == 204

    asyncio.run(ask())
    (saved,) = (tmp_path / "examples").iterdir()
    assert saved.stem == Path(session.pictures[name].title).stem
    assert np.array_equal(cv2.imread(str(saved), cv2.IMREAD_GRAYSCALE) > 0, spot)


@pytest.mark.smoke
def test_a_request_without_the_token_or_past_a_limit_is_refused(spotted_masks: Path, tmp_path: Path) -> None:
    session = open_session(ReviewConfig(masks=str(spotted_masks), examples=str(tmp_path / "examples")))
    session.get_ready = lambda: None
    picture, app = f"/pictures/{session.listed[0]}", make_app(session, "127.0.0.1", "t")
    png = encode_cutout(np.zeros((160, 224, 4), np.uint8), ".png")
    huge_png = png[:16] + struct.pack(">II", 60_000, 60_000) + png[24:]
    prompts = [
        "[" * 200_000,
        json.dumps({"box": None, "clicks": [[0.5, 0.5, True]] * (MAX_REVIEW_CLICKS + 1)}),
        json.dumps({"box": [0, 0, 1, 10**400], "clicks": []}),
        json.dumps({"box": None, "clicks": [[float("nan"), 0.5, True]]}),
    ]

    async def ask() -> None:
        async with TestClient(TestServer(app), headers={"Sec-Fetch-Site": "same-origin"}) as client:

            async def answer(method: str, path: str, body: bytes) -> str:
                response = await client.request(method, path, data=io.BytesIO(body))
                return f"{response.status} {await response.text()}"

            paths = (
                "/",
                "/pictures",
                "/learn",
                *(f"{picture}/{end}" for end in ("image", "mask", "after", "prompt")),
            )
            for method, path, query in product(
                ("GET", "PUT", "POST", "DELETE"), paths, ("", "?token=", "?token=ä")
            ):
                assert (await answer(method, path + query, png)).startswith("403 Open the address")
            mask = f"{picture}/mask?token=t"
            assert (await answer("PUT", mask, huge_png)).startswith("400 The mask must be a PNG of 224 x 160")
            too_long = bytes(MAX_REVIEW_REQUEST_BYTES + 1)
            assert await answer("PUT", mask, too_long) == "413 A request may have at most 8 MiB."
            for prompt in prompts:
                refusal = await answer("POST", f"{picture}/prompt?token=t", prompt.encode())
                assert refusal.startswith("400 A prompt is JSON with a box and at most 256 clicks")

    asyncio.run(ask())
    assert not (tmp_path / "examples").exists()


def test_a_folder_of_a_labelling_tool_is_copied_from_and_never_changed(
    spotted_masks: Path, tmp_path: Path
) -> None:
    masks = shutil.copytree(spotted_masks, tmp_path / "masks")
    (tool := tmp_path / "tool").mkdir()
    shutil.copy(spotted_masks.with_name("photos") / "0.jpg", tool)
    (tool / "0.txt").write_text("0 0 0 0.5 0 0.5 1 0 1")
    session = open_session(ReviewConfig(masks=str(masks), examples=str(tool)))
    saved = cv2.imread(f"{masks}-examples/0.png", cv2.IMREAD_GRAYSCALE) > 0
    assert np.array_equal(saved, np.mgrid[:160, :224][1] < 112)
    session.forget(next(iter(session.examples)))
    assert sorted(path.name for path in tool.iterdir()) == ["0.jpg", "0.txt"]


def test_an_example_of_the_user_is_copied_aside_before_the_page_removes_it(
    spotted_masks: Path, tmp_path: Path
) -> None:
    (folder := tmp_path / "examples").mkdir()
    cv2.imwrite(str(folder / "0.png"), (np.mgrid[:160, :224][1] < 112) * np.uint8(255))
    mine = (folder / "0.png").read_bytes()
    session = open_session(ReviewConfig(masks=str(spotted_masks), examples=str(folder)))
    session.forget(next(iter(session.examples)))
    assert not (folder / "0.png").exists()
    assert [copy.read_bytes() for copy in (folder / ".gwm_replaced").iterdir()] == [mine]


@contextmanager
def review_server(masks: Path, port: int) -> Iterator[str]:
    """Yields the address that the command prints, and kills it in the end."""
    with subprocess.Popen(
        [sys.executable, "-m", "gwm", "review", str(masks), f"port={port}"], stderr=subprocess.PIPE
    ) as server:
        try:
            while b"open http" not in (line := server.stderr.readline()):
                assert line
            yield line.split()[2].decode()
        finally:
            server.kill()


@pytest.mark.slow
def test_another_process_is_refused_without_the_printed_token(spotted_masks: Path, tmp_path: Path) -> None:
    masks = shutil.copytree(spotted_masks, tmp_path / "masks")
    with review_server(masks, free_port()) as address:
        origin, token = address.split("/?token=")
        name = requests.get(f"{origin}/pictures?token={token}", timeout=600).json()["pictures"][0]["id"]
        for path in ("/", "/pictures", f"/pictures/{name}/image", f"/pictures/{name}/mask"):
            queries = ("", f"?token={token[:-1]}", f"?token={token}")
            assert [requests.get(origin + path + each, timeout=600).status_code for each in queries] == [
                403,
                403,
                200,
            ]
    assert len(token) >= 32
    assert not [
        path for path in tmp_path.rglob("*") if path.is_file() and token.encode() in path.read_bytes()
    ]


@pytest.fixture
def page() -> Iterator[Any]:
    """A page of the Chromium on the PATH."""
    from playwright.sync_api import sync_playwright

    if not (
        chromium := shutil.which("chromium")
        or shutil.which("chromium-browser")
        or shutil.which("google-chrome")
    ):
        pytest.skip("Chromium is not installed")
    quiet = [
        "--disable-gpu",
        "--disable-quic",
        "--disable-background-networking",
        "--disable-component-update",
    ]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=[*quiet, "--disable-sync"])
        page, errors = browser.new_context(viewport={"width": 1280, "height": 800}).new_page(), []
        page.on("pageerror", lambda error: errors.append(error))
        page.set_default_timeout(120_000)
        yield page
        browser.close()
    assert not errors


class Reviewer:
    """Somebody who knows that the spot is meant."""

    def __init__(self, page: Any, folder: Path) -> None:
        self.page, self.folder = page, folder

    def wait(self) -> None:
        """Until all actions are done and sent."""
        self.page.evaluate("async () => { await turn; await sending }")

    def press(self, *keys: str) -> None:
        for key in keys:
            self.page.keyboard.press(key)
        self.wait()

    @property
    def stem(self) -> str:
        return Path(self.page.inner_text("#title")).stem

    def truth(self) -> np.ndarray:
        return spotted(int(self.stem) if self.stem.isdigit() else 0)[1]

    def drag(self, *points: tuple[float, float]) -> None:
        box = self.page.locator("canvas").bounding_box()
        for number, (x, y) in enumerate(points):
            self.page.mouse.move(box["x"] + x * box["width"] / 224, box["y"] + y * box["height"] / 160)
            if not number:
                self.page.mouse.down()
        self.page.mouse.up()

    def paint_spot(self) -> None:
        left, top, width, height = cv2.boundingRect(self.truth().view(np.uint8))
        self.page.locator("#size").fill(str(width))
        self.page.locator("#size").blur()
        self.drag((left + width / 2, top + height / 2))

    def j_of_saved(self, stem: str = "", truth: np.ndarray | None = None) -> float:
        mask = cv2.imread(str(self.folder / f"{stem or self.stem}.png"), cv2.IMREAD_GRAYSCALE) > 0
        truth = self.truth() if truth is None else truth
        return (mask & truth).sum() / (mask | truth).sum()

    def screenshot(self, name: str) -> None:
        if folder := os.environ.get("GWM_TEST_SCREENSHOTS"):
            self.page.screenshot(path=f"{folder}/{name}.png", full_page=True)


@pytest.mark.slow
def test_correct_undo_reload_restart_and_learn(
    page: Any, spotted_masks: Path, without_ray: None, tmp_path: Path
) -> None:
    photos, masks = (
        Path(shutil.copytree(spotted_masks.with_name("photos"), tmp_path / "photos")),
        tmp_path / "masks",
    )
    (photos / "0.jpg").rename(photos / NAME)
    gwm.segment(photos, masks, model=spotted_masks / "model", frames=False)
    port, user = free_port(), Reviewer(page, tmp_path / "masks-examples")
    with review_server(masks, port) as address:
        page.goto(address)
        user.wait()
        user.screenshot("opened")
        assert (page.get_by_role("button", name=NAME).count(), page.title()) == (1, "gwm: correct masks")
        user.press("n", "z")
        assert not [*user.folder.glob("*.png")]
        user.press("b", "n")
        user.paint_spot()
        user.drag((5, 5), (200, 10))
        user.wait()
        assert user.j_of_saved() < 0.5
        user.press("z")
        first = user.stem
        page.reload()
        user.wait()
        assert (user.stem, page.inner_text("#count")) == (first, "1 example")
        assert user.j_of_saved() > 0.85

        user.press("Enter", "x")
        left, top, width, height = cv2.boundingRect(user.truth().view(np.uint8))
        user.drag((left, top), (left + width, top + height))
        user.wait()
        assert user.j_of_saved() > 0.85
        user.press("Enter", "c")
        user.drag(np.argwhere(user.truth()).mean(0)[::-1])
        user.wait()
        assert user.j_of_saved() > 0.85
        user.screenshot("clicked")
        user.press("Enter", "b", "n")
    user.paint_spot()
    page.get_by_text("Not saved yet").wait_for()
    with review_server(masks, port) as new_address:
        assert new_address != address
        page.context.new_page().goto(new_address)
        page.bring_to_front()
        user.wait()
        assert user.j_of_saved() > 0.85
        page.goto(new_address)
        user.wait()
        assert page.inner_text("#count") == "4 examples"
        user.press("l")
        page.evaluate("filling")
        user.screenshot("learned")
        assert page.locator("#compared img").count() == 8
        assert page.inner_text("#expectation").startswith("With 4 examples, expect J")
        command = shlex.split(page.inner_text("#command"))
    assert main(command[1:]) == 0
    others = [seed for seed in range(1, 12) if not (user.folder / f"{seed}.png").exists()]
    before, after = (
        np.mean([Reviewer(page, output).j_of_saved(str(seed), spotted(seed)[1]) for seed in others])
        for output in (masks, Path(command[3]))
    )
    assert before < 0.3 < 0.7 < after


@pytest.mark.slow
def test_a_picture_says_that_it_is_being_computed_or_why_it_is_missing(
    page: Any, spotted_masks: Path, without_ray: None, tmp_path: Path
) -> None:
    photos = Path(shutil.copytree(spotted_masks.with_name("photos"), tmp_path / "photos"))
    gwm.segment(photos, tmp_path / "masks", model=spotted_masks / "model", frames=False)
    port, user, held = free_port(), Reviewer(page, tmp_path / "masks-examples"), list[Any]()
    note, notes, computing = page.locator("#note"), page.locator("#compared .note"), "Computing the mask …"

    def release(pattern: str) -> None:
        while not held:
            page.evaluate("new Promise(requestAnimationFrame)")
        held.pop().continue_()
        page.unroute(pattern)

    with review_server(tmp_path / "masks", port) as address:
        page.route("**/mask*", lambda route: held.append(route))
        page.goto(address)
        note.get_by_text(computing).wait_for()
        user.screenshot("computing")
        release("**/mask*")
        user.wait()
        assert note.is_hidden()

        page.route("**/before*", lambda route: held.append(route))
        user.press("Enter", "l")
        assert notes.all_inner_texts() == [computing] * 8
        user.screenshot("comparing")
        gone = photos / page.locator("#compared figcaption").last.inner_text()
        gone.rename(tmp_path / gone.name)
        release("**/before*")
        page.evaluate("filling")
        assert page.locator("#compared img").count() == 6
        assert ["cannot be shown" in text and gone.name in text for text in notes.all_inner_texts()] == [
            True
        ] * 2

        button = page.get_by_title(gone.name, exact=True)
        button.click()
        user.wait()
        user.screenshot("missing")
        assert note.is_visible()
        assert gone.name in note.inner_text()
        (tmp_path / gone.name).rename(gone)
        button.click()
        user.wait()
        assert note.is_hidden()
