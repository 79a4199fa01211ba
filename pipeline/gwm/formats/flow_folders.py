"""Locates the files of `estimate_flow.files`, stamps their versions, and knows those that gwm has exported."""

import hashlib
import json
import posixpath
from contextlib import suppress
from functools import cached_property

from gwm.common.errors import UnitError
from gwm.config import EstimateFlowConfig
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import FOLDER, name_digest
from gwm.formats.names import video_folder
from gwm.formats.output_kinds import EXPORT_LIST
from gwm.inputs.files import present
from gwm.inputs.kinds import Source
from gwm.io import storage

STAMPS_FOLDER = "checked-flow-files"
"""The manifest's folder with the stamp of each input's flow files, named by the digest of the input's name."""


def flow_folders(config: EstimateFlowConfig, video: str = "") -> dict[int, str]:
    """Returns the folder of `estimate_flow.files` for each gap, or that of a video's files in it."""
    folders = {gap: str(config.files).replace("{gap}", str(gap)) for gap in config.gaps}
    return {gap: storage.join(url, video_folder(video)) if video else url for gap, url in folders.items()}


def has_flow_folder(config: EstimateFlowConfig, video: str) -> bool:
    """Whether `estimate_flow.files` is given, and has a folder for a video of this name."""
    return config.files is not None and any(map(storage.is_folder, flow_folders(config, video).values()))


def files_stamp(config: EstimateFlowConfig, source: Source) -> bytes:
    """Returns a hash of the names, sizes and versions of an input's flow files; for an archive, of all its videos'."""
    stamp = hashlib.sha256()
    for folder in flow_folders(config, source.name).values():
        with suppress(UnitError), present(folder):  # the stage that reads the files says why
            for file in storage.list_details(folder, is_deep=source.kind == "archive"):
                stamp.update(ascii((file.url, file.size_bytes, file.version)).encode())
    return stamp.hexdigest().encode()


def record_stamp(output: Dataset, source: Source, stamp: bytes) -> None:
    """Records that an output holds no other flow of an input than that of the files with this stamp."""
    ownership.write_bytes(_stamp_url(output, source), stamp, ownership.proven)


def recorded_stamp(output: Dataset, source: Source) -> bytes | None:
    """Returns the stamp that was last recorded for an input, if any."""
    return storage.read_if_present(_stamp_url(output, source))


def _stamp_url(output: Dataset, source: Source) -> str:
    return storage.join(output.url, FOLDER, STAMPS_FOLDER, name_digest(source.name).hex())


class ExportedFlow:
    """The flow files that an export lists. Its frames may be far apart, so they do not show which of them have flow."""

    def __init__(self, config: EstimateFlowConfig) -> None:
        self._config = config

    def has_video(self, video: str) -> bool:
        """Whether a video's flow files were exported by gwm."""
        return any(self.stems(video, gap) for gap in self._config.gaps)

    def stems(self, video: str, gap: int) -> set[str]:
        """Returns the names, without their suffix, of the files that were exported for a video and a gap."""
        return self._stems_by_gap[gap].get(video_folder(video), set())

    @cached_property
    def _stems_by_gap(self) -> dict[int, dict[str, set[str]]]:
        if self._config.files is None:
            return {gap: {} for gap in self._config.gaps}
        return {gap: _exported_stems(folder) for gap, folder in flow_folders(self._config).items()}


def _exported_stems(gap_folder: str) -> dict[str, set[str]]:
    """Returns the stems of the files in each video's folder, by the list of the export that holds a gap's folder."""
    export, name = posixpath.split(storage.absolute(gap_folder).rstrip("/"))
    stems: dict[str, set[str]] = {}
    with suppress(ValueError, TypeError, RecursionError):  # a damaged list counts as none
        for path in {**json.loads(storage.read_if_present(storage.join(export, EXPORT_LIST)) or b"{}")}:
            if path.startswith(f"{name}/"):
                folder, file = posixpath.split(path.removeprefix(f"{name}/"))
                stems.setdefault(folder, set()).add(posixpath.splitext(file)[0])
    return stems
