"""Finds the column of a table that names its images or videos."""

import re
from collections.abc import Collection, Sequence

from gwm.common.console import printable, say_once
from gwm.common.errors import UnitError
from gwm.inputs.headings import heading_for, headings_for
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, KINDS, suffix_of

LIST_COLUMNS = ("url", "path", "file", "video", "image", "file_name", "file_path", "image_path", "video_path")
"""The names of columns that hold file paths, in order of preference."""
FILE_NAMES = re.compile(r"\s*(?:\w*[ _])?file[ _]names?\s*", re.IGNORECASE)
"""Matches the columns by which the rows of a Hugging Face metadata file name their files."""
LIKE_PICTURES = re.compile(r"image|img|photo|picture|video|thumb|frame|camera", re.IGNORECASE)
"""Matches the headings under which any URL is taken for that of a picture."""

Sample = Sequence[Sequence[object]]
"""The first rows of a table."""


def chosen_column(names: Sequence[str], rows: Sample, wanted: str | None) -> int:
    """Returns the index of the `wanted` column, or else of the likeliest one, and then names any second one.

    A table without a header has no `names`. A metadata file wants the pattern of FILE_NAMES. Raises UnitError if there
    is no such column as decode.url_column says.
    """
    if wanted == FILE_NAMES.pattern:
        naming = (place for place, name in enumerate(names) if FILE_NAMES.fullmatch(name))
        return next(naming, likeliest_column(names, rows))
    if wanted is not None:
        if (heading := heading_for(wanted, names)) is None:
            raise UnitError(
                f"decode.url_column={wanted}, but the list's columns are {printable(', '.join(names))}"
            )
        return names.index(heading)
    column = likeliest_column(names, rows)
    if is_table_of_masks(names):
        return column
    labels = names or [str(number + 1) for number in range(max(map(len, rows), default=0))]
    others = [
        label for place, label in enumerate(labels) if place != column and _has_pictures(label, rows, place)
    ]
    if others and names:
        say_once(
            f"gwm: the inputs are read from the list's column {names[column]}, and not from "
            f"{' or '.join(others)}; decode.url_column chooses another column."
        )
    elif others:
        say_once(
            f"gwm: the inputs are read from the list's column {column + 1}, and not from column "
            f"{others[0]}; if the list has a header, decode.url_column chooses another column."
        )
    return column


def is_table_of_masks(names: Collection[str]) -> bool:
    """Whether a table has rows of gwm's masks, whose `source` names their input whatever else they have kept."""
    return all(name in names for name in ("source", "mask_rle"))


def naming_columns(names: Sequence[str]) -> list[str]:
    """Returns the headings that are known to hold file paths, in order of preference."""
    return ["source"] if is_table_of_masks(names) else headings_for(LIST_COLUMNS, names)


def likeliest_column(names: Sequence[str], rows: Sample) -> int:
    """Returns the index of one of the `naming_columns`, else of the first column with many file names, else 0."""
    if named := naming_columns(names):
        return names.index(named[0])
    counts = [0] * (len(names) or max(map(len, rows), default=0))
    for row in rows:
        for column, cell in enumerate(row[: len(counts)]):
            counts[column] += names_a_file(cell)
    most = max(counts, default=0)
    return next((column for column, each in enumerate(counts) if 2 * each > most), 0)


def names_a_file(cell: object) -> bool:
    """Whether a cell is a URL, or the path of an image, a video or an archive."""
    if not isinstance(cell, str):
        return False
    suffix = suffix_of(cell.strip(" \t\n\"'"))
    return suffix in KINDS or suffix in ARCHIVE_SUFFIXES or re.match(r"[\s\"']*+\w++://", cell) is not None


def first_text(cell: object) -> str | None:
    """Returns a cell's text, or the first text of the list in it; None for any other cell."""
    cell = cell[0] if isinstance(cell, list) and cell else cell
    return cell if isinstance(cell, str) else None


def _has_pictures(heading: str, rows: Sample, column: int) -> bool:
    """Whether most of a column's cells that are not empty name images or videos."""
    texts = [text.strip() for row in rows if len(row) > column and (text := first_text(row[column]))]
    if LIKE_PICTURES.search(heading):
        return 2 * sum(map(names_a_file, texts)) > len(texts)
    return 2 * sum(suffix_of(text) in KINDS for text in texts) > len(texts)
