"""A list or a Parquet file far past a limit is refused with little memory and time."""

import io
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.common.limits import MAX_PARQUET_PICTURES
from tests.helpers.caps import set_caps
from tests.helpers.input_files import put

LISTING = """
import sys
from gwm.common.errors import GwmError, UnitError
from gwm.inputs.contents import read_contents
from gwm.inputs.sources import find_images
from gwm.media.video import probe
try:
    for source in find_images(sys.argv[1], archives=True, keep_columns=["caption"]):
        print(source.name)
        if source.kind != "image":
            (read_contents if source.kind == "archive" else probe)(source)
except (GwmError, UnitError) as error:
    print(error)
"""
"""Prints the names of a file's inputs, and why it or one of them is refused."""


def many_pictures() -> bytes:
    pq.write_table(pa.table({"image": pa.nulls(MAX_PARQUET_PICTURES + 1, pa.binary())}), file := io.BytesIO())
    return file.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "content", "limit"),
    [
        ("a.txt", lambda: "x" * 10**8, "line 1 has over 16,777,216 characters"),
        ("a.csv", lambda: 'url,caption\na.jpg,"' + ("x" * 99 + "\n") * 10**6, "over 16,777,216 characters"),
        ("a.csv", lambda: "url" + ",x" * 10**6, "over 10,000 columns"),
        ("a.csv", lambda: "x," * 8 * 10**6, "over 10,000 columns"),
        ("a.csv", lambda: "url\n" + "a.b " * 10**6, "over 16,384 characters"),
        ("a.jsonl", lambda: '{"caption": ' * 10**6, "nested over 100 deep"),
        ("a.csv", lambda: "url,clips\na.mp4," + "[0 1]" * 10**6, "over 100,000 clips"),
        ("a.parquet", many_pictures, "over 2,000,000 rows"),
    ],
)
def test_the_refusal_names_the_limit(
    name: str, content: Callable[[], str | bytes], limit: str, tmp_path: Path
) -> None:
    put(tmp_path, {name: content()})
    command = [sys.executable, "-c", LISTING, tmp_path / name]
    assert limit in subprocess.check_output(command, preexec_fn=set_caps, text=True)
