"""The manual's table of limits states the limits of the code."""

import re

from gwm.common import limits
from tests.helpers.paths import PROJECT


def test_the_table_has_every_limit_of_the_code_in_its_order() -> None:
    page = (PROJECT / "infra/guides/results.md").read_text()
    section = page.partition("\n## Limits\n")[2].partition("\n## ")[0]
    stated = re.findall(r"\d+(?:,\d{3})*(?: [KMG]iB)?", section)
    in_code = [
        limits.size_in_words(value) if name.endswith("_BYTES") else f"{value:,}"
        for name, value in vars(limits).items()
        if name.startswith(("MAX_", "MIN_"))
    ]
    assert stated == in_code
