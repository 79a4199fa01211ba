"""Runs each command into an output that holds files of a user, and watches what it writes."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from gwm.cli.main import main
from gwm.common.torch_setup import keeping_torch_settings
from gwm.formats.ownership import receipts
from gwm.io import storage

UNET = "segmenter.architecture=unet segmenter.height_px=32 segmenter.width_px=48 segmenter.hidden_channels=8"
COMMANDS = {
    "prepare": "prepare {inputs}/videos {output} estimate_flow.estimator=dis decode.short_side_px=48",
    "train": f"train {{flow}} {{output}} {UNET} num_steps=2 batch_size=2 picture_every_steps=1",
    "segment": "segment {inputs}/mixed {output} model={model} write_files=true cutouts=true",
    "evaluate": "evaluate masks={inputs}/truth/masks data={inputs}/truth output={output}",
    "export": "export {inputs}/masks {output}/objects.json format=coco",
    "export folder": "export {inputs}/masks {output} format=png",
    "train default": "train {flow} {output} initial_model={inputs}/initial num_steps=2 instance_steps=2 batch_size=2",
    "adapt": "adapt {inputs}/videos {output} model={model} estimator=dis num_steps=2",
    "distill": "distill {inputs}/shapes {output} model={inputs}/initial examples={inputs}/boxes.json num_steps=3",
    "segment and train": "segment {inputs}/shapes {output} write_objects=true write_files=true",
}
QUICK = ("prepare", "train", "segment", "evaluate", "export", "export folder")
CASES = [
    pytest.param(command, place, marks=() if command in QUICK and place == "disk" else pytest.mark.slow)
    for command in COMMANDS
    for place in ("disk", "s3")
]


class Project:
    """Runs one command into outputs that hold files of a user."""

    def __init__(self, command: str, places: dict[str, str], root: str, capsys: pytest.CaptureFixture[str]):
        self._command, self._places, self.root, self._capsys = command, places, root, capsys
        self.users_files: dict[str, bytes] = {}

    def run(self, output: str, **places: str) -> tuple[int, str]:
        """Returns the command's exit code and messages."""
        words = COMMANDS[self._command].format(**self._places | places, output=output).split()
        self._capsys.readouterr()
        with keeping_torch_settings():
            code = main(words)
        return code, self._capsys.readouterr().err

    def put(self, url: str, content: bytes | None = None) -> None:
        self.users_files[url] = content or (b'{"mine": 1}' if url.endswith(".json") else b"mine\n")
        storage.write_bytes(url, self.users_files[url])

    def take_away(self, url: str) -> None:
        del self.users_files[url]
        storage.delete(url)

    def assert_nothing_lost(self) -> None:
        lost = [url for url, content in self.users_files.items() if storage.read_if_present(url) != content]
        assert not lost, "files of the user were lost"


@contextmanager
def watching_writes(see: Callable[[str], None]) -> Iterator[None]:
    """Calls `see` with the URL of each file that is about to be written."""

    def watched(write: Callable[..., Any]) -> Callable[..., Any]:
        def call(url: str, *arguments: Any, **options: Any) -> Any:
            see(url)
            return write(url, *arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("write_bytes", "open_write", "create_bytes"):
            patch.setattr(storage, name, watched(getattr(storage, name)))
        yield


def names_written(project: Project) -> list[str]:
    """Runs the command into an empty output, and returns the paths of all files that it writes, in order."""
    output, urls = f"{project.root}/empty", list[str]()
    with watching_writes(urls.append):
        code, messages = project.run(output)
    assert code == 0, messages
    own = [url for url in urls if url.startswith(f"{output}/") and f"/{receipts.FOLDER}/" not in url]
    return [*dict.fromkeys(storage.relative(url, output) for url in own)]
