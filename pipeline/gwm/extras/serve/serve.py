"""Runs `gwm serve`: an HTTP server for a model, with a web page onto which users can drop photographs.

POST /mask, /cutout or /object takes an image, as the body or as a form's file, and answers with a PNG, a PNG with a
transparent background, or JSON. A request that fails gets an error status and a message.
"""

import asyncio
import warnings
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, fields
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
from aiohttp import BodyPartReader, web
from aiohttp.http import HttpProcessingError

from gwm.common.console import printable, without_secrets
from gwm.common.errors import GwmError
from gwm.common.limits import MAX_FORM_PARTS
from gwm.config import ExportConfig, SegmentConfig, ServeConfig
from gwm.extras.serve.finder import OPTIONS, Finder, Found, load
from gwm.extras.serve.listening import listen
from gwm.extras.serve.single_images import described_objects
from gwm.formats.masks import mask_columns
from gwm.formats.objects import ObjectList
from gwm.inputs.kinds import FIRST_BYTES, kind_by_content
from gwm.media.pictures import encode_mask_png
from gwm_model.errors import first_line

PAGE = Path(__file__).with_name("serve.html")
KEYS = {field.name for config in (ServeConfig, SegmentConfig, ExportConfig) for field in fields(config)}
"""The names of gwm's options. A form field with such a name is refused, because it would have no effect.

Other fields, such as those of buttons, are ignored.
"""
REASON_SHOWN = 100
AT_ONCE = 2
"""The number of images processed at once: while one passes through the network, another is decoded or encoded."""


def serve(config: ServeConfig) -> None:
    """Serves a model over HTTP until the process is stopped. Raises GwmError if it cannot listen on its port."""
    options = {name: value for name, value in asdict(config).items() if name in OPTIONS}
    find = load(config.model, config.device, allow_unfinished=config.allow_unfinished, **options)
    app = make_app(find, config)
    model = without_secrets(config.model or "the built-in model")
    address = f"http://{config.host}:{config.port}"
    sentence = f"serving {model} at {address}; open that address in a browser to try images. Ctrl-C stops the server."
    listen(app, config.host, config.port, sentence)


def make_app(find: Finder, config: ServeConfig) -> web.Application:
    """Returns the web application that serves a model's upload page and its routes."""
    # aiohttp would log each malformed header of a form, as its sender wrote it.
    warnings.filterwarnings("ignore", category=RuntimeWarning, module="aiohttp.multipart")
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
            encoded = await asyncio.wait_for(_upload(request, self._config.max_bytes), self._config.timeout_s)
            respond = ANSWERS[request.path.strip("/")]
            return await asyncio.wrap_future(self._threads.submit(lambda: respond(self._find(encoded))))
        except web.HTTPRequestEntityTooLarge:
            return web.Response(status=413, text=f"An upload has at most {self._config.max_bytes:,} bytes.")
        except TimeoutError:
            return web.Response(status=408, text=f"The upload took longer than {self._config.timeout_s:g} s.")
        except GwmError as error:
            return web.Response(status=400, text=str(error))
        finally:
            self._num_requests -= 1


async def _upload(request: web.Request, max_bytes: int) -> bytes:
    """Returns the uploaded image: the request's body, or the file in its form. Raises GwmError for a bad request."""
    _refuse_options([*request.query])
    try:
        if not request.content_type.startswith("multipart/"):
            return await request.read()
        parts = await _parts(request, max_bytes)
    except (
        ValueError,
        LookupError,
        AssertionError,
        RuntimeError,
        HttpProcessingError,
        web.RequestPayloadError,
    ) as error:
        reason = printable(first_line(error))[:REASON_SHOWN]
        raise GwmError(f"The upload is malformed: {reason}.") from error
    if not parts:
        raise GwmError("The form has no part: send the image as its file.")
    files = [part for part in parts if part.is_file or kind_by_content(part.content[:FIRST_BYTES])]
    files = files or parts[:1]
    _refuse_options(
        [part.name for part in parts if part not in files and part.name.partition(".")[0] in KEYS]
    )
    return files[0].content


class _Part(NamedTuple):
    name: str
    is_file: bool
    content: bytes


async def _parts(request: web.Request, max_bytes: int) -> list[_Part]:
    parts, form = list[_Part](), await request.multipart()
    while (part := await form.next()) is not None:
        if not isinstance(part, BodyPartReader):
            raise ValueError("it has a form in a form")  # noqa: TRY004  the sender's fault, and no bug
        if len(parts) == MAX_FORM_PARTS:
            raise GwmError(f"A form may have at most {MAX_FORM_PARTS} parts.")
        content = bytearray()
        while piece := await part.read_chunk():
            content += piece
            if request.content.total_bytes > max_bytes:
                raise web.HTTPRequestEntityTooLarge(max_bytes, request.content.total_bytes)
        parts.append(_Part(part.name or "", bool(part.filename), bytes(part.decode(bytes(content)))))
    return parts


def _refuse_options(names: Sequence[str]) -> None:
    if names:
        name = printable(names[0])[:REASON_SHOWN]
        raise GwmError(
            f"There is no option {name}: a request has only the image, and gwm serve takes the options."
        )


def _mask(found: Found) -> web.Response:
    return web.Response(body=encode_mask_png(found.mask), content_type="image/png")


def _cutout(found: Found) -> web.Response:
    return web.Response(body=found.cutout_png(), content_type="image/png")


def _object(found: Found) -> web.Response:
    """Returns a JSON response with the columns of a mask shard, the mask's `box`, and the separate `objects`.

    The box is left, top, width and height.
    """
    columns = mask_columns(found)
    described = columns | {
        "box": [*cv2.boundingRect(found.mask.astype(np.uint8))],
        "mask_rle": columns["mask_rle"].decode(),
        "objects": described_objects(ObjectList.of(found)),
    }
    return web.json_response(described)


ANSWERS = {"mask": _mask, "cutout": _cutout, "object": _object}
