"""Gives Arrow and Ray a URL's file system, with gwm's retries."""

import pyarrow.fs

from gwm.io import storage


def arrow_filesystem(url: str) -> tuple[pyarrow.fs.FileSystem, str]:
    """Returns a URL's file system in the form that Arrow and Ray accept, and the path inside it."""
    filesystem, path = storage.open_filesystem(url)
    if storage.is_local(url):
        return pyarrow.fs.LocalFileSystem(), path
    return pyarrow.fs.PyFileSystem(_ArrowHandler(filesystem)), path


class _ArrowHandler(pyarrow.fs.FSSpecHandler):  # type: ignore[misc]
    """Makes Arrow read files through `open_read`, with its retries."""

    def open_input_file(self, path: str) -> pyarrow.PythonFile:
        return pyarrow.PythonFile(storage.open_read(self.fs.unstrip_protocol(path)), mode="r")

    open_input_stream = open_input_file
