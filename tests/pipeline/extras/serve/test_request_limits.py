"""A small process of `gwm serve` or `gwm review` refuses a request past a limit, and goes on serving."""

import json
from itertools import repeat
from pathlib import Path

import pytest
import requests

from gwm.common import limits
from tests.helpers.caps import capped_server
from tests.helpers.input_files import FRAMES

pytestmark = pytest.mark.slow

TIMEOUT_S = 600


def answer(method: str, url: str, **request: object) -> str:
    response = requests.request(
        method, url, headers={"Sec-Fetch-Site": "same-origin"}, timeout=TIMEOUT_S, **request
    )
    return f"{response.status_code} {response.text}"


def test_requests_to_gwm_serve(tiny_model: str, tmp_path: Path) -> None:
    parts = {str(number): b"x" for number in range(limits.MAX_FORM_PARTS + 1)}
    with capped_server(tmp_path, "serve", tiny_model) as address:
        url = f"{address}/mask"
        assert (
            answer("POST", url, data=repeat(bytes(limits.MIB), 200))
            == "413 An upload has at most 67,108,864 bytes."
        )
        assert answer("POST", url, files=parts) == "400 A form may have at most 16 parts."
        assert answer("POST", url, data=FRAMES[0]).startswith("200")


def test_requests_to_gwm_review(spotted_masks: Path, tmp_path: Path) -> None:
    clicks = json.dumps({"box": None, "clicks": [[0, 0, True]] * 500_000})
    with capped_server(tmp_path, "review", str(spotted_masks), "examples=examples") as address:
        pictures = address.replace("/?", "/pictures?")
        name = requests.get(pictures, timeout=TIMEOUT_S).json()["pictures"][0]["id"]
        mask, prompt = (pictures.replace("?", f"/{name}/{end}?") for end in ("mask", "prompt"))
        assert (
            answer("PUT", mask, data=repeat(bytes(limits.MIB), 200))
            == "413 A request may have at most 8 MiB."
        )
        assert answer("POST", prompt, data=clicks).startswith(
            "400 A prompt is JSON with a box and at most 256 clicks"
        )
        assert answer("GET", mask).startswith("200")
