"""gwm serve: a model behind HTTP, and a page on which photographs are dropped.

POST /mask, /cutout or /object takes an image, as the body or as a form's file, and answers with a PNG, a PNG with a
transparent background, or JSON. What cannot be answered gets a status and an error message.
"""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

import cv2
import numpy as np
from aiohttp import web

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import ServeConfig
from gwm.datasets.masks import encode_mask
from gwm.finder import OPTIONS, Finder, Found, load
from gwm.media.pictures import encode_cutout, encode_mask_png
from gwm_model.postprocessing.matting import cut_out

PAGE = Path(__file__).with_name("serve.html")
AT_ONCE = 2
"""Images that are worked on at a time: while one passes the network, another is decoded or encoded."""


def serve(config: ServeConfig) -> None:
    """Answers until it is stopped; GwmError where it cannot listen on its port."""
    options = {name: value for name, value in asdict(config).items() if name in OPTIONS}
    app = make_app(load(config.model, config.device, **options), config)
    address = f"http://{config.host}:{config.port}"

    def say_ready(_: object) -> None:
        model = config.model or "the built-in model"
        say(f"gwm: {model} answers at {address}, which is also a page for photographs. Ctrl-C ends it.")

    try:
        web.run_app(app, host=config.host, port=config.port, print=say_ready, access_log=None)
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        raise GwmError(
            f"Cannot listen on {config.host}:{config.port} ({reason}): choose another port, as port=8001."
        ) from error


def make_app(find: Finder, config: ServeConfig) -> web.Application:
    """The server of a model."""
    app = web.Application(client_max_size=config.max_bytes)
    service = _Service(find, config)
    app.add_routes([web.get("/", _page), *(web.post(f"/{name}", service.answer) for name in ANSWERS)])
    return app


async def _page(_: web.Request) -> web.FileResponse:
    return web.FileResponse(PAGE)


class _Service:
    def __init__(self, find: Finder, config: ServeConfig) -> None:
        self._find, self._config = find, config
        self._threads = ThreadPoolExecutor(AT_ONCE)
        self._num_requests = 0

    async def answer(self, request: web.Request) -> web.Response:
        """Segments an uploaded image."""
        if self._num_requests >= self._config.max_requests:
            return web.Response(
                status=503, text="Too many uploads at once: try again.", headers={"Retry-After": "5"}
            )
        self._num_requests += 1
        try:
            encoded = await asyncio.wait_for(_upload(request), self._config.timeout_s)
            work = asyncio.get_running_loop().run_in_executor(
                self._threads, self._work, request.path, encoded
            )
            return await work
        except web.HTTPRequestEntityTooLarge:
            return web.Response(status=413, text=f"An upload has at most {self._config.max_bytes:,} bytes.")
        except TimeoutError:
            return web.Response(status=408, text=f"The upload took longer than {self._config.timeout_s:g} s.")
        except GwmError as error:
            return web.Response(status=400, text=str(error))
        finally:
            self._num_requests -= 1

    def _work(self, path: str, encoded: bytes) -> web.Response:
        return ANSWERS[path.strip("/")](self._find(encoded))


async def _upload(request: web.Request) -> bytes:
    """The image: the body, or the first file of a form."""
    if not request.content_type.startswith("multipart/"):
        return await request.read()
    files = [field for field in (await request.post()).values() if isinstance(field, web.FileField)]
    return files[0].file.read() if files else b""


def _mask(found: Found) -> web.Response:
    return web.Response(body=encode_mask_png(found.mask), content_type="image/png")


def _cutout(found: Found) -> web.Response:
    png = encode_cutout(cut_out(found.image, found.mask), ".png")
    return web.Response(body=png, content_type="image/png")


def _object(found: Found) -> web.Response:
    """As in the shards, with the box around the object: left, top, width and height."""
    height_px, width_px = found.mask.shape
    described = {
        "height_px": height_px,
        "width_px": width_px,
        "quality": found.quality,
        "area_fraction": float(found.mask.mean()),
        "box": [*cv2.boundingRect(found.mask.astype(np.uint8))],
        "mask_rle": encode_mask(found.mask).decode(),
    }
    return web.json_response(described)


ANSWERS = {"mask": _mask, "cutout": _cutout, "object": _object}
