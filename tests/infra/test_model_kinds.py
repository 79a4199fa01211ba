"""Only the modules that open models know which kinds there are. All others ask a model what it can do."""

import re
from pathlib import Path

import pytest

from gwm.formats.model_kinds import KINDS
from tests.helpers.sources import GWM, SOURCES, run_with_blocked

OPENERS = {GWM / "formats/model_kinds.py", GWM / "formats/model.py", GWM / "extras/distill/models.py"}
CLASS_OF_A_KIND = r"\b(Segmenter|ObjectFinder|RegionPredictor|VideoPredictor|Compact[A-Z]\w*)\b"
WAYS_TO_ASK = (
    r"is_(compact|segmenter)",
    rf"(isinstance|issubclass)\([^()]*(\([^()]*\))?[^()]*{CLASS_OF_A_KIND}",
    rf"type\(.*\) (is|==|!=|in) .*{CLASS_OF_A_KIND}",
    rf"case {CLASS_OF_A_KIND}",
    r"""(hasattr|getattr)\((?!config)[^,]*, "(segmenter|detector|pyramid)""",
    r"""(COMPACT_KEY|"compact_detector") (not )?in """,
    r"capabilities\.name (==|!=|in) ",
    r"formats\.model_kinds|gwm_model\.models\.segmenter|detector\.kind",
)
KIND_TEST = re.compile("|".join(WAYS_TO_ASK))
CALLERS = ("cli", "masks", "report", "tracking", "extras/export", "extras/serve", "extras/evaluate/objects")


def test_no_other_module_asks_for_the_kind_of_a_model() -> None:
    others = {*SOURCES} - OPENERS
    assert {path: found[0] for path in others if (found := KIND_TEST.search(path.read_text()))} == {}


@pytest.mark.parametrize(
    "source",
    [
        "model.is_compact",
        "isinstance(finder, ObjectFinder)",
        "isinstance(load(url), Segmenter | None)",
        "type(finder) is CompactPredictor",
        'hasattr(finder, "segmenter")',
        "COMPACT_KEY in description",
        "model.capabilities.name == 'a segmenter'",
        "from gwm.formats.model_kinds import kind_of",
        "match finder:\n case ObjectFinder(): pass",
    ],
)
def test_each_way_to_ask_is_noticed(source: str) -> None:
    assert KIND_TEST.search(source)


def test_commands_that_run_a_model_use_only_its_interface() -> None:
    paths = [path for folder in CALLERS for path in Path(GWM, folder).rglob("*.py")]
    paths += [
        *GWM.glob("commands/segment*.py"),
        GWM / "commands/export.py",
        GWM / "extras/evaluate/score_model.py",
    ]
    behind_it = re.compile(r"\.segmenter\(|\bdetector_of\(|\b(ObjectFinder|Compact[A-Z]\w*)\b")
    assert [path for path in paths if behind_it.search(path.read_text())] == []


def test_capabilities_are_known_without_torch() -> None:
    statements = "\n".join(f"import {module}" for module in KINDS.values())
    assert run_with_blocked({"torch"}, statements) == ""
