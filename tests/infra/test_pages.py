"""The project's pages and forms name what exists."""

import json
import re
from collections.abc import Iterator
from dataclasses import is_dataclass
from pathlib import Path
from typing import get_type_hints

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


def field_names(config: type) -> Iterator[str]:
    """The dotted names of a config's options, with those of its sections."""
    for name, kind in get_type_hints(config).items():
        yield name
        if is_dataclass(kind):
            yield from (f"{name}.{inner}" for inner in field_names(kind))


def test_the_options_that_pages_show_exist() -> None:
    """The changelog names former options too."""
    options = {name for command in (*CONFIGS, *SERVERS) for name in field_names(config_class(command))}
    # One is a placeholder, and the others are keywords in Python.
    no_options = {"key", "arrays", "class_id", "confidence", "mask", "revision"}
    text = "".join(BLOCK.sub("", page.read_text()) for page in PAGES if page.name != "CHANGELOG.md")
    shown = set(re.findall(r"[` ]([a-z_.]+)=", " ".join(re.findall(r"`[^`\n]+`", text))))
    assert len(shown) > 50
    assert not sorted(shown - options - no_options)


def test_shared_options_are_taken_by_the_commands_that_the_page_names_and_no_others() -> None:
    page = (PROJECT / "conf" / "README.md").read_text()
    rows = re.findall(r"^\| `(\S+=\S+)` \| (segment, [\w, ]+) \|", page, re.MULTILINE)
    stages = re.findall(r"`(\w+)`", page.partition("\nSTAGE is")[2].partition("\n\n")[0])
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
