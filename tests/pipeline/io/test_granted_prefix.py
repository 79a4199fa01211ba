"""Every command works where a bucket's policy grants exactly the prefixes of its inputs and of its output."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from gwm.cli.main import main
from gwm.common.errors import GwmError
from gwm.io import storage
from tests.helpers.fault_proxy import Faults, fault_proxy
from tests.helpers.tour import render_inputs

DENIED = 403, "AccessDenied"


@pytest.fixture
def granting(s3_server: str, use_server: Callable[..., None]) -> Any:
    """A context in which only the keys and listings below some prefixes are allowed, except for some keys."""

    @contextmanager
    def grant(*prefixes: str, but: tuple[str, ...] = ()) -> Iterator[None]:
        def refuse(_method: str, target: str) -> tuple[int, str] | None:
            address = urlsplit(target)
            key = unquote(address.path[1:].partition("/")[2])
            listed = parse_qs(address.query).get("prefix", [""])[0]
            return None if (key or listed).startswith(prefixes) and key not in but else DENIED

        with fault_proxy(s3_server, Faults(refuse=refuse)) as proxy:
            use_server(AWS_ENDPOINT_URL=proxy.endpoint)
            yield
        use_server(AWS_ENDPOINT_URL=s3_server)

    return grant


def test_a_listing_tells_what_a_server_refuses_to_describe(granting: Any, s3: Any) -> None:
    for key in ("full/a", "full/private", "other/a"):
        storage.write_bytes(f"{s3.url}/{key}", b"content")
    with granting("full/", "empty/", but=("full/private", "full/missing")):
        assert storage.exists(f"{s3.url}/full")
        assert not storage.exists(f"{s3.url}/empty")
        assert not storage.exists(f"{s3.url}/full/missing")
        assert storage.read_if_present(f"{s3.url}/full/missing") is None
        for key in ("full/private", "other/a", "other"):
            for ask in (storage.exists, storage.read_if_present):
                with pytest.raises(GwmError, match=f"Access denied to {s3.url}/{key}"):
                    ask(f"{s3.url}/{key}")


@pytest.mark.variant
def test_each_command_needs_only_the_prefixes_that_it_names(
    granting: Any, s3: Any, tmp_path: Path, without_ray: None
) -> None:
    for path in render_inputs(tmp_path).rglob("*.*"):
        if path.name != "broken.mp4":
            storage.write_bytes(f"{s3.url}/lab/{path.relative_to(tmp_path)}", path.read_bytes())
    unet = (
        "segmenter.architecture=unet segmenter.height_px=32 segmenter.width_px=48 segmenter.hidden_channels=8"
    )
    commands = {
        "prepare {}videos {}flow estimate_flow.estimator=dis max_frames=8": "videos flow",
        f"train {{}}flow {{}}model {unet} num_steps=2 batch_size=2": "flow model videos",
        "segment {}videos {}masks model={}model write_files=true": "videos model masks",
        "evaluate {}masks {}DAVIS output={}scores": "masks DAVIS videos scores",
        "export {}masks {}davis format=davis": "masks videos davis",
    }
    for command, folders in commands.items():
        words = command.replace("{}", f"{s3.url}/lab/").split()
        with granting(*(f"lab/{folder}/" for folder in folders.split())):
            for _run in range(2):
                assert main(words) == 0, command
