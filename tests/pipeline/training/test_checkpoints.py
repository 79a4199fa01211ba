"""Checkpoints: whole ones are restored bit for bit, damaged ones passed over, foreign ones refused."""

import hashlib
import pickle
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import pytest
import torch

from gwm.config import TrainConfig
from gwm.formats.checkpoints import Checkpoints, TrainingState, from_bytes, step_of
from gwm.io import storage
from gwm_model.config import SegmenterConfig
from gwm_model.networks.segmenter import Segmenter, build_segmenter


def trained() -> tuple[Segmenter, torch.optim.Optimizer]:
    """A small segmenter and its optimiser after two steps."""
    config = SegmenterConfig(architecture="unet", height_px=32, width_px=32, hidden_channels=8)
    segmenter = build_segmenter(config)
    optimizer = torch.optim.AdamW(segmenter.parameters(), lr=0.01)
    for _ in range(2):
        optimizer.zero_grad()
        segmenter(torch.rand(1, 3, 32, 32)).square().mean().backward()
        optimizer.step()
    return segmenter, optimizer


def test_a_checkpoint_brings_everything_back(tmp_path: Path) -> None:
    (segmenter, optimizer), checkpoints = trained(), Checkpoints(str(tmp_path))
    entry = {"loss": 1 / 3, "step": 1.0}
    state = TrainingState(step=2, bad_batches=1, history=[entry], recent=[entry], fallbacks=["a sentence"])
    checkpoints.write(segmenter, optimizer, state)
    found, damaged = Checkpoints(str(tmp_path)).newest()
    assert found is not None
    assert damaged == []
    other, other_optimizer = trained()
    assert asdict(from_bytes(found.content, other, other_optimizer)) == asdict(state)
    torch.testing.assert_close(other.state_dict(), segmenter.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(other_optimizer.state_dict(), optimizer.state_dict(), rtol=0, atol=0)


def test_of_checkpoints_in_a_bucket_the_newest_two_are_kept_and_a_damaged_one_is_passed_over(s3) -> None:
    (segmenter, optimizer), checkpoints = trained(), Checkpoints(f"{s3.url}/training")
    storage.write_bytes(f"{checkpoints.url}/notes.txt", b"mine")
    for step in (1, 2, 3):
        checkpoints.write(segmenter, optimizer, TrainingState(step=step))
    notes, older, newest = sorted(storage.list_files(checkpoints.url))
    assert notes.endswith("notes.txt")
    storage.write_bytes(newest, storage.read_bytes(newest)[:1000])
    found, damaged = Checkpoints(checkpoints.url).newest()
    assert found is not None
    assert older.endswith(found.name)
    assert [step_of(name) for name in (found.name, *damaged)] == [2, 3]


def cut(content: bytes) -> bytes:
    return content[: len(content) // 2]


def flip_a_bit(content: bytes) -> bytes:
    return content[:-5] + bytes([content[-5] ^ 1]) + content[-4:]


@pytest.mark.slow
@pytest.mark.parametrize("damage", [cut, flip_a_bit])
def test_a_run_falls_back_to_the_checkpoint_before_and_says_so(
    damage: Callable[[bytes], bytes], train_config: TrainConfig, one_process
) -> None:
    one_process.interrupt(train_config, in_step=8)
    newest = max(Path(train_config.output, "training").iterdir())
    newest.write_bytes(damage(newest.read_bytes()))
    state = one_process.train(train_config)[-1]["state"]
    assert state.fallbacks == [f"the checkpoint of step 6 ({newest.name}) is damaged: fell back to step 3"]
    assert [entry["step"] for entry in state.history] == list(range(1, 13))
    left = sorted(path.name[:14] for path in Path(train_config.output, "training").iterdir())
    assert left == ["step_000000009", "step_000000012"]


@pytest.mark.slow
def test_without_a_whole_checkpoint_a_run_starts_anew_and_says_so(
    train_config: TrainConfig, one_process
) -> None:
    one_process.interrupt(train_config, in_step=8)
    for path in Path(train_config.output, "training").iterdir():
        path.write_bytes(b"")
    events = one_process.train(train_config)
    assert next(event for event in events if "values" in event)["values"]["step"] == 1
    sentences = events[-1]["state"].fallbacks
    assert len(sentences) == 2
    assert all(
        sentence.endswith("no other checkpoint is intact, so training starts at step 0")
        for sentence in sentences
    )


class Exploit:
    """Pickled, it creates a file as soon as it is unpickled."""

    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return Path.touch, (self.marker,)


def test_a_checkpoint_with_code_in_it_is_not_loaded(
    train_config: TrainConfig, one_process, tmp_path: Path
) -> None:
    """Named by its own content, as a forger would name it; with torch's archive around the pickle, and without."""
    marker = tmp_path / "executed"
    one_process.interrupt(train_config, in_step=8)
    torch.save({"state": Exploit(marker)}, tmp_path / "exploit.pt")
    exploits = [pickle.dumps(Exploit(marker)), (tmp_path / "exploit.pt").read_bytes()]
    for step, content in enumerate(exploits, 7):
        name = f"step_{step:09d}-{hashlib.sha256(content).hexdigest()}.safetensors"
        Path(train_config.output, "training", name).write_bytes(content)
    state = one_process.train(train_config)[-1]["state"]
    assert len(state.fallbacks) == 2
    assert all(sentence.endswith("fell back to step 6") for sentence in state.fallbacks)
    assert not marker.exists()
    pickle.loads(exploits[0])
    assert marker.exists()  # the exploit is a real one
