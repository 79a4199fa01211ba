"""Archives, lists, YAML, JSON, Parquet and weights that are not what they say: refused in one sentence."""

import json
import random
import struct
import zipfile
import zlib
from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from safetensors.torch import save_file
from torchvision.models.optical_flow import raft_small

from gwm.common.errors import GwmError
from gwm.common.fingerprint import result_values
from gwm.common.limits import MAX_ROW_CHARACTERS
from gwm.common.load_config import load_config
from gwm.config import DecodeLimits, EstimateFlowConfig, PrepareConfig
from gwm.extras.evaluate.layouts import AnnotatedSequence
from gwm.extras.evaluate.predictions import find_predictions, read_predictions
from gwm.flow.estimate_flow import load_estimator
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.flow_reader import open_flow_dataset
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.model import Model
from gwm.formats.rle import encode_mask
from gwm.inputs.sources import find_videos

LIMITS = DecodeLimits(max_bytes=2**28)
FLIPPED = "flipped"


def damaged(base: bytes) -> dict[str, bytes]:
    """Copies with flipped bits, of which some may be read, cut ends, and something else altogether."""
    rng, cases = random.Random(20240608), {}
    for number in range(8):
        data = bytearray(base)
        for _ in range(1 + number):
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        cases[f"{FLIPPED}{number}"] = bytes(data)
    cases |= {f"cut{share}": base[: int(share * len(base))] for share in (0.1, 0.5, 0.9)}
    return cases | {"nothing": b"", "text": b"this is text", "noise": rng.randbytes(1000)}


def check(path: Path, good: dict[str, bytes], bad: dict[str, bytes], take: Callable[[], object]) -> None:
    """Good files are taken, bad ones refused in one line; any other error fails the test."""
    for name, data in (good | bad).items():
        path.write_bytes(data)
        try:
            take()
            lines = []
        except GwmError as error:
            lines = str(error).splitlines()
        expected = (0, 1) if name.startswith(FLIPPED) else (int(name in bad),)
        assert len(lines) in expected, (name, lines)


def png() -> bytes:
    return cv2.imencode(".png", np.eye(8, dtype=np.uint8) * 255)[1].tobytes()


def first_mask(url: str) -> np.ndarray:
    names = {"frame_names": ("00000",), "frame_urls": ("00000",), "annotation_urls": {}}
    dog, predictions = AnnotatedSequence(name="dog", is_video=True, **names), find_predictions(url, LIMITS)
    (mask,) = read_predictions(url, predictions.kind, [predictions.find(dog, 0)], LIMITS)
    return mask


def test_archives_of_predictions(tmp_path: Path) -> None:
    """A path that leaves the archive finds its mask, and writes nothing."""
    path = tmp_path / "masks.zip"

    def zipped(name: str, data: bytes, compression: int = zipfile.ZIP_DEFLATED) -> bytes:
        with zipfile.ZipFile(path, "w", compression) as archive:
            archive.writestr(name, data)
        return path.read_bytes()

    slips = ("../dog/00000.png", "/dog/00000.png", "..\\dog\\00000.png", "C:\\dog\\00000.png")
    plain, bomb = zipped("dog/00000.png", png(), zipfile.ZIP_STORED), zipped("dog/00000.png", bytes(2**27))
    pixels = struct.pack(">IIBBBBB", 30_000, 30_000, 1, 0, 0, 0, 0)
    claims = b"\x89PNG\r\n\x1a\n" + struct.pack(">I", 13) + b"IHDR" + pixels
    claims += struct.pack(">I", zlib.crc32(b"IHDR" + pixels))
    central = plain.index(b"PK\x01\x02")
    bad = {
        "bomb": bomb,
        "bomb-that-lies": bomb.replace(struct.pack("<I", 2**27), struct.pack("<I", 2**20)),
        "claims-pixels": zipped("dog/00000.png", claims),
        "encrypted": plain[:6] + b"\x01" + plain[7 : central + 8] + b"\x01" + plain[central + 9 :],
        "unknown-method": plain[:8] + b"\x63" + plain[9 : central + 10] + b"\x63" + plain[central + 11 :],
        "no-mask": zipped("dog/00000.png", b"this is text"),
        "other": zipped("README.txt", b"x"),
    }
    good = {"plain": plain} | {name: zipped(name, png()) for name in slips}
    check(path, good, bad | damaged(plain), lambda: first_mask(str(path)))
    assert list(tmp_path.rglob("*")) == [path]


def test_shards_of_masks(tmp_path: Path) -> None:
    dataset = Dataset.open(str(tmp_path), kind="masks", values={})
    path, rle = Path(dataset.shard_url(unit_id("dog"))), encode_mask(np.eye(8, dtype=np.bool_))

    def shard(height_px: int | None, width_px: int | None, counts: bytes) -> bytes:
        row = MaskRow(source="dog", frame_index=0, height_px=height_px, width_px=width_px, mask_rle=counts)
        dataset.write_shard(unit_id("dog"), mask_table([row], source="dog", segments=False))
        return path.read_bytes()

    pq.write_table(pa.table({"source": ["dog"], "frame_index": ["zero"]}), tmp_path / "other.parquet")
    good = shard(8, 8, rle)
    bad = {
        "too-small": shard(2, 2, rle),
        "huge": shard(2**30, 2**30, rle),
        "negative": shard(-8, -8, rle),
        "no-size": shard(None, None, rle),
        "noise": shard(8, 8, random.Random(0).randbytes(50)),
        "endless": shard(8, 8, b"o" * 1000),
        "other-columns": (tmp_path / "other.parquet").read_bytes(),
    }
    check(path, {"good": good}, bad | damaged(good), lambda: first_mask(str(tmp_path)))


def test_lists_of_inputs(tmp_path: Path) -> None:
    def parquet(columns: dict[str, object]) -> bytes:
        pq.write_table(pa.table(columns), tmp_path / "list.parquet")
        return (tmp_path / "list.parquet").read_bytes()

    bomb = pa.DictionaryArray.from_arrays(pa.array(np.zeros(2**13, np.int32)), ["a" * 2**20])
    whole = parquet({"url": ["a.mp4"]})
    cases = {
        "list.parquet": (
            {"good": whole},
            {"empty": parquet({}), "bomb": parquet({"url": bomb})} | damaged(whole),
        ),
        "list.txt": ({"good": b"a.mp4\n\n# no\n"}, {"binary": bytes(range(256))}),
        "list.csv": (
            {"good": b"id,url\n1,a.mp4\n", "short": b"id,url\n1\n2,a.mp4\n"},
            {"large-field": b"url\n" + b"a" * (MAX_ROW_CHARACTERS + 1), "binary": bytes(range(256))},
        ),
    }
    for name, (good, bad) in cases.items():
        check(tmp_path / name, good, bad, lambda name=name: list(find_videos(str(tmp_path / name))))


YAML = {
    "laughs": "a: &a [l, l]\n"
    + "".join(f"{b}: &{b} [*{a}, *{a}]\n" for a, b in zip("abcdefgh", "bcdefghi", strict=True)),
    "itself": "videos: &v [*v]\n",
    "deep": "videos: " + "[" * 100_000,
    "deep-mapping": "a: {" * 5_000,
    "object": "videos: !!python/object/apply:os.system ['touch written']\n",
    "tag": "videos: !unknown x\n",
    "binary": "\x00\x01\x02",
    "tabs": "videos:\n\t- a\n",
    "list": "- videos\n- output\n",
    "text": "this is text",
    "twice": "videos: a\nvideos: b\n",
    "two-documents": "videos: a\n---\nvideos: b\n",
    "wrong-kind": "decode: [1, 2]\n",
    "number-too-long": "decode:\n  stride: " + "9" * 5_000 + "\n",
    "not-a-number": "decode:\n  timeout_s: .nan\n",
    "endless-time": "decode:\n  timeout_s: .inf\n",
    "null-key": "null: 1\n",
    "list-key": "? [a]\n: 1\n",
}


def test_configurations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    cases = {name: text.encode() for name, text in YAML.items()}
    cases |= {"cyrillic": "videos: видео".encode("cp1251"), "large": b"# " + b"x" * 2**21 + b"\nvideos: a\n"}
    cases |= {"image": png()}
    check(Path("c.yaml"), {}, cases, lambda: load_config(PrepareConfig, "c.yaml", ["output=o"]))
    assert [path.name for path in tmp_path.iterdir()] == ["c.yaml"]  # nothing was executed
    for word in ("estimate_flow.gaps=" + "[" * 5_000, "estimate_flow.gaps=[&a [1], *a]"):
        with pytest.raises(GwmError):
            load_config(PrepareConfig, None, ["videos=v", "output=o", word])


def json_cases(whole: bytes) -> dict[str, bytes]:
    return damaged(whole) | {
        "deep": b"[" * 200_000,
        "list": b"[]",
        "no-keys": b"{}",
        "long-number": b'{"kind": ' + b"9" * 10_000 + b"}",
        "nan": b'{"kind": NaN, "config": {}}',
        "empty-config": b'{"kind": "flow", "config": {}}',
        "config-of-lists": b'{"kind": "flow", "config": {"estimate_flow.gaps": [1]}}',
    }


def test_descriptions_of_datasets(tmp_path: Path) -> None:
    values = result_values(PrepareConfig(videos="v", output=str(tmp_path)))
    path = tmp_path / "dataset.json"

    def open_it() -> None:
        Dataset.open(str(tmp_path), kind="flow", values=values)

    open_it()
    whole = path.read_bytes()
    check(path, {"good": whole}, json_cases(whole), open_it)
    check(path, {}, json_cases(whole), lambda: open_flow_dataset(str(tmp_path)))


def test_models(tmp_path: Path, tiny_model: str) -> None:
    names = ("segmenter.safetensors", "segmenter.json")
    weights, described = whole = [(Path(tiny_model) / name).read_bytes() for name in names]
    save_file({"weight": torch.zeros(3)}, tmp_path / "other")
    description = json.loads(described)

    def sized(**values: int) -> bytes:
        return json.dumps(description | {"segmenter": description["segmenter"] | values}).encode()

    bad_weights = {
        "other": (tmp_path / "other").read_bytes(),
        "header": struct.pack("<Q", 2**62) + weights[8:],
    }
    bad_json = {
        "masks": sized(num_masks=10**6),
        "channels": sized(hidden_channels=10**12),
        "no-size": sized(height_px=0),
    }
    for name, cases in zip(
        names, (bad_weights | damaged(weights), bad_json | json_cases(described)), strict=True
    ):
        for other, content in zip(names, whole, strict=True):
            (tmp_path / other).write_bytes(content)
        check(tmp_path / name, {}, cases, lambda: Model.open(str(tmp_path)))


def test_weights_of_flow_networks(tmp_path: Path) -> None:
    state, path = raft_small(weights=None).state_dict(), tmp_path / "weights.pth"

    def saved(value: object) -> bytes:
        torch.save(value, path)
        return path.read_bytes()

    first = next(iter(state))
    good = saved(state)
    bad = {
        "tensor": saved(state[first]),
        "nothing-in-it": saved({}),
        "one-missing": saved({name: value for name, value in state.items() if name != first}),
        "one-more": saved(state | {"module.more": state[first]}),
        "other-shape": saved(state | {first: torch.zeros(3)}),
        "not-tensors": saved(dict.fromkeys(state, 1)),
    }
    config = EstimateFlowConfig(estimator="raft_small", weights=str(path))
    check(path, {"good": good}, bad | damaged(good), lambda: load_estimator(config, "cpu"))
