"""The splits of a dataset: their names, and which of them gives the examples and which the scores."""

import re
from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath

TO_SCORE = ("val", "test", "train", "trainval")
"""The first of these splits that a dataset has is scored."""
TO_TRAIN = ("train", "trainval", "val", "test")
"""The first of these splits that a dataset has gives the examples."""


def split_named(name: str) -> str | None:
    """Returns `train`, `val`, `trainval` or `test` if a name such as `Validation` or `train2017` is that of a split."""
    if re.fullmatch(r"train[_-]?val(?:20\d\d)?", name.lower()):
        return "trainval"
    found = re.fullmatch(r"(train|val|test)(?:ing|id|idation)?(?:20\d\d)?", name.lower())
    return found[1] if found else None


def split_in_path(path: str, *, by_name: bool = False) -> str | None:
    """Returns the first folder of a path that is called like a split, or `by_name` also a word of the file's name."""
    file = PurePosixPath(path)
    words = [*file.parent.parts]
    if by_name:
        words += re.split(r"[_.-]", file.stem)
    return next(filter(split_named, words), None)


def choose_split(names: Iterable[str], preference: Sequence[str]) -> str | None:
    """Returns the name of the split to read, for `TO_SCORE` or `TO_TRAIN`; None if no name is that of a split."""
    splits = {name: split for name in names if (split := split_named(name))}
    if preference == TO_SCORE and "train" not in splits.values():
        preference = ("test", *preference)  # the examples then include the images of `val`
    return min(splits, key=lambda name: preference.index(splits[name]), default=None)


def are_disjoint(first: str, second: str) -> bool:
    """Whether two of the splits that `split_named` returns can have no image in common."""
    if "trainval" in (first, second):
        return "test" in (first, second)
    return first != second
