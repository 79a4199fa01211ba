"""The fenced blocks of the manual's pages."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.helpers.paths import PROJECT

PAGES = (
    PROJECT / "README.md",
    PROJECT / "conf/README.md",
    PROJECT / "pipeline/README.md",
    *sorted((PROJECT / "infra" / "guides").glob("*.md")),
)
EXAMPLES = PROJECT / "infra" / "examples"
BLOCK = re.compile(r"^```([^\n`]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
NEED = re.compile(r"^<!-- needs (.+) -->\n(?=```\w)", re.MULTILINE)
SECTION = re.compile(r"^## (.+)$", re.MULTILINE)
RUNS = ("bash", "python", "sql")


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """One fenced block of a page."""

    page: str
    section: str
    """The heading of the second level above it, or empty before the first."""
    language: str
    text: str
    """Padded with the lines above it, so that an error names the page's line."""
    need: str | None
    """What it says it needs."""

    @property
    def runs(self) -> bool:
        """Whether a test runs it."""
        return self.language in RUNS and self.need is None


def blocks(page: Path) -> Iterator[Block]:
    """All blocks of a page."""
    text = page.read_text()
    needs = {found.end(): found[1] for found in NEED.finditer(text)}
    for found in BLOCK.finditer(text):
        headings = SECTION.findall(text[: found.start()])
        yield Block(
            page=page.name,
            section=headings[-1] if headings else "",
            language=found[1].strip(),
            text="\n" * text[: found.start(2)].count("\n") + found[2],
            need=needs.get(found.start()),
        )


BLOCKS = [block for page in PAGES for block in blocks(page)]
GUIDE = PROJECT / "infra" / "guides" / "export.md"
