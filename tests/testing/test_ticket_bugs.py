"""The table in docs/performance.md says truly which method of testing finds which bug."""

from __future__ import annotations

import pytest

from tests.support.tools import require
from tests.testing.ticket_bugs import BUGS, COMMANDS, MAX_RUN_S, NO_BUG, ROOT, plant, verdict_of


def documented_verdicts(bug: str) -> dict[str, str]:
    lines = (ROOT / "docs/performance.md").read_text(encoding="utf-8").splitlines()
    rows = {title: cells for title, *cells in (line.strip("| ").split(" | ") for line in lines if line[:1] == "|")}
    return {method: cell.partition(",")[0] for method, cell in zip(rows["Bug"], rows[bug], strict=True)}


@pytest.mark.parametrize("bug", BUGS)
def test_each_bug_can_be_planted_and_has_a_row(bug, tmp_path):
    plant(BUGS[bug], tmp_path)
    assert list(documented_verdicts(bug)) == list(COMMANDS)


@pytest.mark.long
@pytest.mark.timeout(MAX_RUN_S + 100)
@pytest.mark.parametrize("method", COMMANDS)
@pytest.mark.parametrize("bug", [*BUGS, NO_BUG])
def test_the_method_reports_what_the_table_says(bug, method, tmp_path):
    require("postgres")
    assert verdict_of(method, BUGS.get(bug), tmp_path) == documented_verdicts(bug)[method]
