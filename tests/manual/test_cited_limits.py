"""Every limit that a model cites is stated in the manual.

A clause that allows a wrong, repeated or lost result has a comment that begins with `Limit in`, and then gives a page
and, in double quotes, whole sentences or table cells of that page. The quotation may continue on the next lines.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MARKER = re.compile(r"# Limit in\b")
CITATION = re.compile(r'# Limit in (docs/[\w/-]+\.md): "((?:.*\n *# )*?.*)"$', re.MULTILINE)
LINK = re.compile(r"\[([^\]]*)\]\([^)\s]+\)")


def citations_in(source: str) -> list[tuple[str, str]]:
    """Return the page and the quotation of each citation."""
    found = [(page, re.sub(r"\n *# ", " ", quotation)) for page, quotation in CITATION.findall(source)]
    assert len(found) == len(MARKER.findall(source)), "a citation lacks its page or a quotation mark"
    return found


def is_stated(quotation: str, markdown: str) -> bool:
    """Whether a page has the quotation as whole sentences or cells. Line breaks, bold type and links do not count."""
    text = LINK.sub(r"\1", markdown).replace("**", "")
    blocks = [" ".join(block.split()) for block in re.split(r"\n+- |\n\n", text)]
    whole = re.compile(rf"(?:^|[.:|] ){re.escape(quotation)}(?:$|(?<=\.) | \|)")
    return any(map(whole.search, blocks))


def test_manual_states_every_cited_limit() -> None:
    files = sorted(set((ROOT / "tests").rglob("*.py")) - {Path(__file__)})
    cited = [(file, *citation) for file in files for citation in citations_in(file.read_text())]
    orphans = [
        f"{file.relative_to(ROOT)} cites {page}: {quotation}"
        for file, page, quotation in cited
        if not is_stated(quotation, (ROOT / page).read_text())
    ]
    assert cited
    assert not orphans, "\n".join(["quote the new wording, or remove the clause if the limit is gone:", *orphans])


def test_quotation_may_span_lines_and_contain_quotes() -> None:
    source = '    # Limit in docs/store.md: "A `"zip"` sink\n    # waits."\n    # Another comment.\n'
    assert citations_in(source) == [("docs/store.md", 'A `"zip"` sink waits.')]


def test_citation_without_its_last_quotation_mark_fails() -> None:
    with pytest.raises(AssertionError, match="quotation mark"):
        citations_in('# Limit in docs/store.md: "It waits.\nassert True\n')


@pytest.mark.parametrize(
    ("markdown", "expected"),
    [
        ("**Stops.** A call can\n[run twice](store.md). It is rare.", True),
        ("Limits:\n\n- A job can fail.\n- A call can run twice.\n", True),
        ("| crash | A call can run twice. | 5 s |", True),
        ("A call can run twice, but only in a test.", False),
        ("It is not true that A call can run twice.", False),
    ],
)
def test_quotation_must_be_whole(markdown: str, expected: bool) -> None:
    assert is_stated("A call can run twice.", markdown) == expected
