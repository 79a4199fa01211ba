"""gwm serve answers over HTTP, also while others send what it cannot take."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import aiohttp
import cv2
import numpy as np
import pytest
from aiohttp.test_utils import TestClient, TestServer

import gwm
from gwm.cli.main import main
from gwm.common.errors import FAILED
from gwm.config import ServeConfig
from gwm.extras.serve.serve import make_app
from gwm.formats.rle import decode_mask

LIMITS = {"max_bytes": 100_000, "max_requests": 3, "timeout_s": 600}
Client = TestClient[Any, Any]


@pytest.fixture(scope="module")
def find(tiny_model: str) -> gwm.Finder:
    return gwm.load(tiny_model)


@pytest.fixture(scope="module")
def photograph() -> bytes:
    noise = np.random.default_rng(0).integers(0, 255, (40, 60, 3), np.uint8)
    return cv2.imencode(".png", noise)[1].tobytes()


def talk(find: gwm.Finder, talk_to: Callable[[Client], Awaitable[None]], **limits: Any) -> None:
    """Runs a server and what a client does with it."""

    async def run() -> None:
        app = make_app(find, ServeConfig(model="tiny", **(LIMITS | limits)))
        async with TestClient(TestServer(app)) as client:
            await talk_to(client)

    asyncio.run(run())


@pytest.mark.smoke
def test_an_image_is_answered_with_a_mask_a_cutout_or_json(find: gwm.Finder, photograph: bytes) -> None:
    found = find(photograph)

    async def ask(client: Client) -> None:
        async def post(path: str, data: object) -> bytes:
            answer = await client.post(path, data=data)
            assert answer.status == 200
            return await answer.read()

        def decoded(png: bytes) -> np.ndarray:
            return cv2.imdecode(np.frombuffer(png, np.uint8), cv2.IMREAD_UNCHANGED)

        assert np.array_equal(decoded(await post("/mask", photograph)), 255 * found.mask.astype(np.uint8))
        form = aiohttp.FormData({"note": "a text"})
        form.add_field("image", photograph, filename="a.png")
        cutout = cv2.cvtColor(np.array(found.cutout()), cv2.COLOR_RGBA2BGRA)
        assert np.array_equal(decoded(await post("/cutout", form)), cutout)
        answer = await (await client.post("/object", data=photograph)).json()
        assert np.array_equal(decode_mask(answer["mask_rle"].encode(), 40, 60), found.mask)
        assert answer["quality"] == pytest.approx(found.quality)
        page = await client.get("/")
        assert (page.content_type, "cutout" in await page.text()) == ("text/html", True)

    talk(find, ask)


def test_what_cannot_be_answered_gets_one_sentence_and_others_go_on(
    find: gwm.Finder, photograph: bytes
) -> None:
    async def ask(client: Client) -> None:
        has_begun, may_end = asyncio.Event(), asyncio.Event()

        async def stalled() -> AsyncIterator[bytes]:
            yield photograph[:900]
            has_begun.set()
            await may_end.wait()
            yield photograph[900:]

        async def said(data: object) -> tuple[int, str]:
            answer = await client.post("/mask", data=data)
            return answer.status, "" if answer.status == 200 else await answer.text()

        slow = asyncio.create_task(said(stalled()))
        await has_begun.wait()
        assert await asyncio.gather(said(photograph[:900]), said(photograph)) == [
            (400, "The image is not an image that can be read: it is cut off."),
            (200, ""),
        ]
        assert await said(bytes(100_001)) == (413, "An upload has at most 100,000 bytes.")
        may_end.set()
        assert await slow == (200, "")

    talk(find, ask)


def test_an_endless_upload_is_ended(find: gwm.Finder) -> None:
    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield b"x"
            await asyncio.sleep(0.05)

    async def ask(client: Client) -> None:
        answer = await client.post("/mask", data=endless())
        assert (answer.status, await answer.text()) == (408, "The upload took longer than 0.5 s.")

    talk(find, ask, timeout_s=0.5)


def test_too_many_uploads_at_once_are_told_to_come_again(find: gwm.Finder, photograph: bytes) -> None:
    async def ask(client: Client) -> None:
        answers = await asyncio.gather(*(client.post("/mask", data=photograph) for _ in range(8)))
        statuses = [answer.status for answer in answers]
        assert {*statuses} == {200, 503}
        assert answers[statuses.index(503)].headers["Retry-After"]

    talk(find, ask, max_requests=1)


def test_a_model_that_is_not_there_is_one_message(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["serve", "/nowhere"]) == FAILED
    assert capfd.readouterr().err.count("\n") == 1


def test_without_a_model_the_built_in_one_is_served(
    dinov2_weights: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aiohttp.web.run_app", lambda _, **options: options["print"](""))
    assert main(["serve"]) == 0
    assert "serving the built-in model at" in capfd.readouterr().err


def test_forms_that_are_made_by_hand(find: gwm.Finder, photograph: bytes) -> None:
    def part(content: bytes, name: str = "image", header: str = "") -> bytes:
        return (
            f'--b\r\nContent-Disposition: form-data; name="{name}"{header}\r\n\r\n'.encode()
            + content
            + b"\r\n"
        )

    form, end, image = "multipart/form-data; boundary=b", b"--b--\r\n", part(photograph)
    cases = [
        (form, part(b"Send", "button") + image + end, 200, ""),
        ("multipart/form-data", photograph, 400, "boundary"),
        (form, photograph, 400, "boundary"),
        (form, image[:-500], 400, "malformed"),
        (form, end, 400, "no part"),
        (form, b"--b\r\nno header\r\n\r\nx\r\n" + end, 400, "malformed"),
        (form, part(b"x", header="\r\nContent-Transfer-Encoding: rot13") + end, 400, "rot13"),
        (form, part(end, header=f"\r\nContent-Type: {form}") + end, 400, "malformed"),
        (form, part(b"white", "background") + image + end, 400, "no option background"),
        (form, part(bytes(100_001)) + end, 413, "at most"),
    ]

    async def ask(client: Client) -> None:
        for kind, body, status, cause in cases:
            answer = await client.post("/mask", data=body, headers={"Content-Type": kind})
            assert (answer.status, cause.encode() in await answer.read()) == (status, True), body[:80]
        answer = await client.post("/cutout?colour=red", data=photograph)
        assert (answer.status, "no option colour" in await answer.text()) == (400, True)
        rng, whole = np.random.default_rng(0), part(b"x", "a") + part(b"y", header='; filename="a.png"') + end
        for _ in range(150):
            damaged = np.frombuffer(whole, np.uint8).copy()
            damaged[rng.integers(len(whole), size=2)] = rng.integers(256, size=2)
            answer = await client.post("/mask", data=damaged.tobytes(), headers={"Content-Type": form})
            assert answer.status == 400, damaged.tobytes()

    talk(find, ask)
