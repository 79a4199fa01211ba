"""The project's pages and forms name what exists."""

import json
import re
from pathlib import Path

import pytest

from gwm.cli.schema import CONFIGS, SERVERS, config_class
from gwm.common.errors import GwmError
from gwm.common.load_config import config_yaml
from gwm.engine.progress import COUNTERS, GAUGES, LABELS
from tests.helpers.paths import PROJECT

FOLDERS = (".github", "conf", "gwm_model", "infra", "pipeline")
PAGES = sorted(
    [PROJECT / "README.md", *(page for name in FOLDERS for page in (PROJECT / name).rglob("*.md"))]
)
BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """The names under which GitHub knows a page's headings."""
    headings = re.findall(r"^#+ (.+)$", BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(PROJECT)))
def test_links_lead_to_files_and_headings_that_exist(page: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", BLOCK.sub("", page.read_text())):
        path, _, anchor = link.partition("#")
        if re.match(r"\w+:", path):
            continue
        target = page.parent / path if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_messages_and_comments_name_pages_and_headings_that_exist() -> None:
    """A page is named by the end of its path, which a template must not put together."""
    suffixes = ("", ".py", ".html", ".js", ".yaml", ".yml")
    files = [path for name in FOLDERS for path in (PROJECT / name).rglob("*") if path.suffix in suffixes]
    written_by_scripts = {"tables.md"}
    for file in filter(Path.is_file, [PROJECT / "NOTICE", *files]):
        lines = [line for line in file.read_text(errors="replace").splitlines() if ".md" in line]
        for name, anchor in re.findall(r"([\w./}-]+\.md)\b(?:#([\w-]+))?", "\n".join(lines)):
            if name in written_by_scripts:
                continue
            pages = [page for page in PAGES if page.match(name)]
            assert pages, f"{file}: {name}"
            assert not anchor or any(anchor in anchors(page) for page in pages), f"{file}: {name}#{anchor}"


def test_every_page_and_picture_is_shown_by_another_page() -> None:
    """People find pages by links alone; those of .github and of the folders have places where they are looked for."""
    texts = {page: BLOCK.sub("", page.read_text()) for page in PAGES}
    shown = {
        (page.parent / link.partition("#")[0]).resolve()
        for page, text in texts.items()
        for link in re.findall(r"\]\(([^)\s]+)\)", text)
        if not re.match(r"\w+:|#", link)
    }
    pictures = [path for path in (PROJECT / "infra/guides/pictures").iterdir() if path.is_file()]
    pages = [page for page in PAGES if page.parent.name != ".github" and page != PROJECT / "README.md"]
    assert not [str(path.relative_to(PROJECT)) for path in (*pages, *pictures) if path not in shown]


def takes(command: str, *words: str) -> bool:
    try:
        config_yaml(config_class(command), None, words)
    except GwmError:
        return False
    return True


def test_commands_take_the_values_that_the_page_on_values_shows() -> None:
    page = (PROJECT / "conf" / "README.md").read_text()
    tables = re.findall(r"^\| `gwm (\w+)` \| \|\n\|---\|---\|\n((?:\|.*\n)+)", page, re.MULTILINE)
    assert {command for command, _ in tables} == CONFIGS.keys() - {"export"}
    for command, rows in tables:
        for row in rows.splitlines():
            for word in re.findall(r"`(\S+=\S+)`", row.split("|")[1]):
                for each in (command, *re.findall(r"`gwm (\w+)`", row.partition("also for")[2])):
                    assert takes(each, word, *["model=m"] * ("with a model" in row and each == "segment")), (
                        row
                    )


def test_shared_options_are_taken_by_the_commands_that_the_page_names_and_no_others() -> None:
    page = (PROJECT / "conf" / "README.md").read_text()
    rows = re.findall(r"^\| `(\S+=\S+)` \| (segment, [\w, ]+) \|", page, re.MULTILINE)
    stages = re.findall(r"`(\w+)`", page.partition("\nSTAGE is")[2].partition("\n")[0])
    assert len(rows) >= 4
    for option, named in rows:
        words = {option.replace("STAGE", stage) for stage in stages}
        taking = {command for command in (*CONFIGS, *SERVERS) if any(takes(command, word) for word in words)}
        assert taking == set(named.split(", ")), option


def test_the_dashboard_and_the_guide_know_all_metrics_and_no_others() -> None:
    panels = json.loads((PROJECT / "infra" / "grafana" / "gwm.json").read_text())["panels"]
    expressions = " ".join(target["expr"] for panel in panels for target in panel["targets"])
    guide = (PROJECT / "infra" / "guides" / "cluster.md").read_text()
    exported = {f"ray_{name}_total" for name in COUNTERS} | {f"ray_{name}" for name in GAUGES}
    assert set(re.findall(r"\bray_gwm_\w+", expressions)) == exported
    assert set(re.findall(r"\bray_gwm_\w+", guide)) - {"ray_gwm_"} == exported
    grouped = re.findall(r"by \(([\w, ]+)\) \(?(?:rate\()?ray_(gwm_\w+?)(?:_total)?\{", expressions)
    for labels, metric in grouped:
        assert set(labels.split(", ")) <= set(LABELS.get(metric, ("command",))), metric


def test_the_tests_that_guarantees_name_exist() -> None:
    named = set(
        re.findall(r"`(test_\w+\.py)::(test_\w+)`", (PROJECT / "infra/guides/guarantees.md").read_text())
    )
    sources = {path.name: path.read_text() for path in (PROJECT / "tests").rglob("test_*.py")}
    assert len(named) > 30
    assert not [name for name in named if f"\ndef {name[1]}(" not in sources.get(name[0], "")]
