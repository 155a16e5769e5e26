"""The pages that everyone is expected to read are as short as the index says."""

from __future__ import annotations

import re

from tests.support.pages import DOCS

LAST_HEADING = "## Details to look up"
MAX_WORDS = 20_000


def test_required_reading_is_as_short_as_the_index_says() -> None:
    index = (DOCS / "index.md").read_text(encoding="utf-8")
    numbered = re.findall(r"^\d+\. \[[^\]]+\]\(([^)]+)\)", index, re.MULTILINE)
    texts = [(DOCS / name).read_text(encoding="utf-8") for name in ["../README.md", "upgrading.md", *numbered]]
    words = sum(len(text.partition(f"\n{LAST_HEADING}\n")[0].split()) for text in texts)
    assert numbered
    assert f"{MAX_WORDS:,}" in index
    assert words < MAX_WORDS


def test_details_are_the_last_section_of_their_page() -> None:
    """A section after them would be left out of the count."""
    for page in DOCS.glob("*.md"):
        sections = re.findall(r"^## .*", page.read_text(encoding="utf-8"), re.MULTILINE)
        assert LAST_HEADING not in sections[:-1], page.name
