"""Writes inputs of all kinds: images, tars, tables, and folders as datasets are published."""

import io
import json
import tarfile
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.inputs.kinds import Source
from tests.helpers.stages import moving_texture


def write_photograph(path: Path, side: int = 20) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    noise = np.random.default_rng(side).integers(0, 255, (side, side + 4, 3), np.uint8)
    assert cv2.imwrite(str(path), noise)


Rows = list[dict[str, Any]]


def encoded(name: str, rows: Rows) -> bytes:
    """A table in the format of this file name."""
    if name.endswith(".jsonl"):
        return "".join(f"{json.dumps(row)}\n" for row in rows).encode()
    if name.endswith(".csv"):
        return "".join(f"{','.join(line)}\n" for line in [rows[0], *(row.values() for row in rows)]).encode()
    pq.write_table(pa.Table.from_pylist(rows), file := io.BytesIO())
    return file.getvalue()


FRAMES = [cv2.imencode(".jpg", frame)[1].tobytes() for frame in moving_texture(4, 32, 48)]
Said = pytest.CaptureFixture[str]


def put(folder: Path, files: Mapping[str, bytes | str]) -> str:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return str(folder)


def pack(path: Path, members: Mapping[str, bytes]) -> Source:
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".zip":
        with zipfile.ZipFile(path, "w") as archive:
            for name, content in members.items():
                archive.writestr(name, content)
    else:
        with tarfile.open(path, "w:gz" if path.suffix == ".gz" else "w") as tar:
            for name, content in members.items():
                info = tarfile.TarInfo(name)
                info.size = len(content)
                tar.addfile(info, io.BytesIO(content))
    return Source(url=str(path), name=path.name, kind="archive")


def rows(output: str) -> list[dict[str, Any]]:
    table = pq.read_table(Path(output, "shards"))
    return sorted(
        table.to_pylist(), key=lambda row: (row.get("source") or row["video"], row["frame_index"] or 0)
    )


def write_tar(path: Path, files: Mapping[str, bytes]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w:gz" if path.suffix == ".gz" else "w") as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mtime = len(content), 0.5  # a fraction makes a pax header, as in WebDataset
            tar.addfile(member, io.BytesIO(content))
    return path


def remuxed(video: Path, path: Path) -> Path:
    """Copies a video's packets into the container that the suffix of `path` names."""
    with av.open(str(video)) as source, av.open(str(path), "w") as target:
        stream = target.add_stream_from_template(source.streams.video[0])
        for packet in source.demux(video=0):
            if packet.size:
                packet.stream = stream
                target.mux(packet)
    return path


def touch(root: Path, *names: str) -> None:
    for name in names:
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x")
