"""Runs `gwm review`: a local web page on which users accept or correct masks, which then become examples.

The server shows images and writes files, and every account on the machine and every page in the browser can send it
requests. It therefore demands a random token, which it prints as part of its address. The token is no cookie, since a
browser would send that to the machine's other ports too. The server also answers only to its own host names, which
blocks DNS rebinding, and refuses changes that come from another origin.
"""

import asyncio
import ipaddress
import secrets
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import BaseModel, Field, ValidationError

from gwm.adaptation.examples.files import OF_OBJECTS, has_only_masks, read_example_masks
from gwm.adaptation.examples.images import ExampleSearch
from gwm.adaptation.plan import chosen_inputs
from gwm.common.console import printable, without_secrets
from gwm.common.errors import GwmError, UnitError
from gwm.common.limits import MAX_REVIEW_CLICKS, MAX_REVIEW_REQUEST_BYTES, size_in_words
from gwm.common.torch_setup import usable_gpus
from gwm.config import AdaptConfig, DecodeLimits, Device, FrameSelection
from gwm.engine.resolve import with_original_decoding
from gwm.extras.render.cutouts import encode_cutout, opaque_part
from gwm.extras.review.session import ReviewSession
from gwm.extras.serve.listening import listen
from gwm.formats.dataset import Dataset
from gwm.formats.model import sam_obstacle
from gwm.formats.validation import GUIDE
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import find_images
from gwm.io import storage
from gwm.media.images import Mask
from gwm.media.pictures import encode_jpeg, overlay
from gwm.resume.moves import nearby, with_inputs_nearby
from gwm_model.config import require
from gwm_model.images import encode_image

FILES = Path(__file__).parent
EVERYWHERE = ("0.0.0.0", "::")  # noqa: S104
POLICY = "default-src 'self'; img-src 'self' blob: data:; style-src 'unsafe-inline'; frame-ancestors 'none'"
COLOUR = (0, 200, 255)
SCRIPT = "/review.js"
"""The only path without a token. The script is the same for everyone, and adds the token to all later requests."""
PNG_START = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR"
"""The bytes of every PNG before its width and height."""

Share = Annotated[float, Field(ge=0, le=1)]
"""A coordinate, as a share of the image's width or height."""


class _Prompt(BaseModel):
    """What the page sends for SAM 2: a box, and clicks on or beside the object."""

    box: tuple[Share, Share, Share, Share] | None
    clicks: Annotated[list[tuple[Share, Share, bool]], Field(max_length=MAX_REVIEW_CLICKS)]


@dataclass(frozen=True, slots=True, kw_only=True)
class ReviewConfig:
    """gwm review: masks -> a page on which some of them become examples."""

    masks: str
    """A mask dataset written by gwm segment."""
    examples: str | None = None
    """The folder of the examples. The default is the folder that the masks were made with, or else MASKS-examples."""
    images: str | None = None
    """The images or videos that the masks were made from, if they have moved since gwm segment read them."""
    host: str = "127.0.0.1"
    """The address that the server listens on."""
    port: int = 8001
    device: Device = "auto"
    decode: DecodeLimits = DecodeLimits()  # noqa: RUF009  it is frozen

    def __post_init__(self) -> None:
        require(0 < self.port < 2**16, f"port must be 1 to 65535, not {self.port}")


def review(config: ReviewConfig) -> None:
    """Serves the review page for a mask dataset until the process is stopped."""
    session = open_session(config)
    token = secrets.token_hex(24)
    address = f"http://{config.host}:{config.port}/?token={token}"
    sentence = f"open {address} to correct masks, which are saved in {without_secrets(session.folder)}."
    listen(make_app(session, config.host, token), config.host, config.port, sentence)


def open_session(config: ReviewConfig) -> ReviewSession:
    """Opens a review session for a mask dataset. Raises GwmError if its model, images or examples are unavailable."""
    masks = with_inputs_nearby(Dataset.read(config.masks, kind="masks"))
    images = storage.absolute(config.images or masks.record.inputs)
    given = config.examples or masks.record.text("examples")
    if not config.examples and str(masks.record.text("examples_sha256")).startswith(OF_OBJECTS):
        raise GwmError(f"{config.masks} was fitted to objects, and gwm review draws only masks: see {GUIDE}.")
    used = nearby(storage.absolute(given), masks.url) if given else None
    learning = with_original_decoding(
        AdaptConfig(images=images, output=masks.url, decode=FrameSelection.of(config.decode)),
        (),
        masks.record,
    )
    is_foreign = used is not None and storage.exists(used) and not has_only_masks(used, learning.decode)
    folder = f"{masks.url}-examples" if used is None or is_foreign else used
    device = ("cuda" if usable_gpus() else "cpu") if config.device == "auto" else config.device
    session = ReviewSession(masks, images, folder, learning.decode, device)
    is_video = {entry.source for entry in masks.entries() if entry.is_video}

    def inputs(search: ExampleSearch) -> Any:
        def was_video(url: str, _: object) -> bool:
            return (
                storage.path_from(url, masks.root or images) in is_video or url.rpartition("/")[2] in is_video
            )

        sources = find_images(
            images,
            None if config.images else masks.root,
            frames=was_video,
            archives=True,
            limits=learning.decode,
        )
        return chosen_inputs(learning, search.watch(sources))

    has_classes = masks.record.text("classes") not in (None, "[]")  # the file then has other objects too
    if used is not None and is_foreign and not storage.exists(folder) and not has_classes:
        inputs(elsewhere := ExampleSearch(read_example_masks(used, learning.decode), learning.decode))
        session.take_over(elsewhere)
    search = session.search()
    session.see(search, *inputs(search))
    return session


def make_app(session: ReviewSession, host: str, token: str) -> web.Application:
    """Returns the web application that serves a review session's page and routes to those who have the token."""
    routes = _Routes(session)
    app = web.Application(middlewares=[_guard(host, token)], client_max_size=MAX_REVIEW_REQUEST_BYTES)
    app.add_routes(
        [
            web.get("/", partial(_file, "review.html")),
            web.get(SCRIPT, partial(_file, "review.js")),
            web.get("/pictures", routes.pictures),
            web.get("/pictures/{id}/image", routes.image),
            web.get("/pictures/{id}/mask", routes.mask),
            web.get("/pictures/{id}/{when:before|after}", routes.compared),
            web.put("/pictures/{id}/mask", routes.save),
            web.delete("/pictures/{id}/mask", routes.forget),
            web.post("/pictures/{id}/prompt", routes.prompt),
            web.post("/learn", routes.learn),
        ]
    )
    return app


async def _file(name: str, _: web.Request) -> web.FileResponse:
    return web.FileResponse(FILES / name)


def _guard(host: str, token: str) -> Any:
    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path != SCRIPT and not _has_token(request, token):
            return web.Response(
                status=403, text="Open the address that gwm review printed when it last started."
            )
        if not _is_own_name(request.host, host):
            return web.Response(status=403, text="This page answers only under its own address.")
        if request.method not in ("GET", "HEAD") and not _is_from_the_page(request):
            return web.Response(status=403, text="Only this page itself may change examples.")
        try:
            response = await handler(request)
        except web.HTTPRequestEntityTooLarge:
            limit = size_in_words(MAX_REVIEW_REQUEST_BYTES)
            return web.Response(status=413, text=f"A request may have at most {limit}.")
        except (GwmError, UnitError, ValueError) as error:
            return web.Response(status=400, text=printable(without_secrets(str(error))))
        response.headers["Content-Security-Policy"] = POLICY
        response.headers["Cross-Origin-Resource-Policy"] = "same-origin"
        response.headers["Cache-Control"] = "no-store"
        return response

    return guard


def _has_token(request: web.Request, token: str) -> bool:
    given = request.query.get("token", "")
    return given.isascii() and secrets.compare_digest(given, token)


def _is_from_the_page(request: web.Request) -> bool:
    """Returns whether a request comes from the review page itself, and not from another origin.

    Behind a proxy, the page may use https and another host name. The browser's `Sec-Fetch-Site` header, which no page
    can set, covers that case.
    """
    own = (f"http://{request.host}", f"https://{request.host}")
    return request.headers.get("Origin") in own or request.headers.get("Sec-Fetch-Site") == "same-origin"


def _is_own_name(asked: str, host: str) -> bool:
    """Returns whether a Host header names this machine.

    An IP address cannot be rebound to another machine. Any is accepted, except that a server on loopback accepts only
    loopback addresses.
    """
    name = (asked.partition("]")[0].lstrip("[") if asked.startswith("[") else asked.partition(":")[0]).lower()
    with suppress(ValueError):
        return ipaddress.ip_address(name).is_loopback or host not in ("127.0.0.1", "localhost", "::1")
    return name in ("localhost", host.lower()) or (
        host in EVERYWHERE and name == socket.gethostname().lower()
    )


class _Routes:
    def __init__(self, session: ReviewSession) -> None:
        self._session = session
        self._writer, self._learner = ThreadPoolExecutor(1), ThreadPoolExecutor(1)
        """One thread writes examples and another learns, so that writes keep their order and never wait for a model."""
        self._learner.submit(session.get_ready)

    def _name(self, request: web.Request) -> str:
        if request.match_info["id"] not in self._session.pictures:
            raise web.HTTPNotFound(text="This image is not among those to review: reload the page.")
        return request.match_info["id"]

    async def pictures(self, _: web.Request) -> web.Response:
        session = self._session
        listed = [
            {"id": name, "title": printable(session.pictures[name].title), "saved": name in session.examples}
            for name in session.listed
        ]
        return web.json_response(
            {"pictures": listed, "folder": session.folder, "without_sam": sam_obstacle()}
        )

    async def image(self, request: web.Request) -> web.Response:
        image, _ = await asyncio.to_thread(self._session.read, self._name(request))
        return web.Response(body=encode_image(image), content_type="image/jpeg")

    async def mask(self, request: web.Request) -> web.Response:
        return _coloured(await asyncio.to_thread(self._session.mask, self._name(request)))

    async def compared(self, request: web.Request) -> web.Response:
        name, is_after = self._name(request), request.match_info["when"] == "after"
        mask = await asyncio.to_thread(lambda: self._session.compared(name, is_after=is_after))
        picture = overlay(self._session.read(name)[0], mask.astype(np.float32))
        return web.Response(body=encode_jpeg(picture), content_type="image/jpeg")

    async def save(self, request: web.Request) -> web.Response:
        name, png = self._name(request), await request.read()

        def write() -> None:
            height, width = self._session.read(name)[0].shape[:2]
            if not png.startswith(PNG_START + struct.pack(">II", width, height)):
                raise GwmError(f"The mask must be a PNG of {width} x {height} pixels, like its image.")
            self._session.save(name, sandboxed(DecodeLimits(), opaque_part, png))

        await asyncio.wrap_future(self._writer.submit(write))
        self._learner.submit(self._session.get_ready)
        return web.Response(status=204)

    async def forget(self, request: web.Request) -> web.Response:
        await asyncio.wrap_future(self._writer.submit(self._session.forget, self._name(request)))
        return web.Response(status=204)

    async def prompt(self, request: web.Request) -> web.Response:
        try:
            given = _Prompt.model_validate_json(await request.read())
        except ValidationError as error:
            raise GwmError(
                f"A prompt is JSON with a box and at most {MAX_REVIEW_CLICKS} clicks, all within the image."
            ) from error
        if obstacle := sam_obstacle():
            raise GwmError(obstacle)
        mask = await asyncio.to_thread(self._session.prompted, self._name(request), given.box, given.clicks)
        return _coloured(mask)

    async def learn(self, _: web.Request) -> web.Response:
        if not self._session.examples:
            raise GwmError("There is no example yet: accept or correct some masks first.")
        return web.json_response(await asyncio.wrap_future(self._learner.submit(self._session.learn)))


def _coloured(mask: Mask) -> web.Response:
    """Returns a response with a mask as the page draws it: a PNG of one colour, transparent outside the mask."""
    pixels = np.multiply(mask[..., None], (*COLOUR, 255)).astype(np.uint8)
    return web.Response(body=encode_cutout(pixels, ".png"), content_type="image/png")
