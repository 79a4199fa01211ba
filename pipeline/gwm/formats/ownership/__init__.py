"""Writes and deletes the files of outputs. No other module may, so that gwm never loses a file of its user.

An output owns a file in one of three ways:

- It has a receipt of the file's path and content (`receipts.py`). That is the usual way: use `write_file`.
- gwm computed the file's name, as of a shard. Such files are many, and cost no further request: use `write_bytes`.
- The file is a PNG that carries a checksum of its own path and content (`seals.py`).

Each command declares its files as a `Layout`.

A command looks for files in its way before any work. With more than 200,000 inputs, it names such a PNG only when the
job reaches it, and continues. On S3, one listing shows which names of a chunk are free, so a new PNG takes one
request. Names that are scattered over a large output, and those in other kinds of bucket, are looked up one by one.
"""

from gwm.formats.ownership.files import (
    HALF_WRITTEN,
    InTheWayError,
    check_replaceable,
    delete,
    delete_all,
    delete_empty_folders,
    never,
    open_write,
    proven,
    set_aside,
    write_bytes,
)
from gwm.formats.ownership.layout import (
    HASH,
    UUID,
    Layout,
    check_nested_outputs,
    check_output,
    delete_declared,
    delete_temporary_files,
    mark_nested,
)
from gwm.formats.ownership.receipts import (
    RECORD,
    create_file,
    delete_file,
    open_file,
    owns,
    write_by_product,
    write_file,
    write_json,
)

__all__ = [
    "HALF_WRITTEN",
    "HASH",
    "RECORD",
    "UUID",
    "InTheWayError",
    "Layout",
    "check_nested_outputs",
    "check_output",
    "check_replaceable",
    "create_file",
    "delete",
    "delete_all",
    "delete_declared",
    "delete_empty_folders",
    "delete_file",
    "delete_temporary_files",
    "mark_nested",
    "never",
    "open_file",
    "open_write",
    "owns",
    "proven",
    "set_aside",
    "write_by_product",
    "write_bytes",
    "write_file",
    "write_json",
]
