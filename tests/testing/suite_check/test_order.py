"""The order of the tests decides which request is replayed. The report says so, and accepted ids survive it."""

from __future__ import annotations

import tomllib

import pytest

from palm.testing.suite_check.report import SuiteReport
from palm.testing.suite_check.results import Result, SuiteFinding
from tests.testing.suite_check.projects import SHOP, check

GUARDED = SHOP.replace('    run("UPDATE', '    if not left:\n        return "", 409\n    run("UPDATE')
COMPUTED = GUARDED.replace('count = ? WHERE item = ?", left - 1,', 'count = count - 1 WHERE item = ?",')
"""Its only race is for the last item."""

TESTS = """
import pytest
from shop import app, run

@pytest.mark.parametrize("count", {counts})
def test_take(count):
    run("DROP TABLE IF EXISTS stock")
    run(f"CREATE TABLE stock AS SELECT 'rope' AS item, {{count}} AS count")
    assert app.test_client().post("/stock/rope/take").status_code == 204
"""


def test_later_request_of_a_kind_is_counted_and_replayed_only_on_request(tmp_path):
    usual = check(tmp_path, shop=COMPUTED, test_shop=TESTS.format(counts=[5, 1]))
    nightly = check(tmp_path, "--palm-every-request")

    assert usual.status == 0 and "1 of 2 writing requests was not replayed. --palm-every-request" in usual.output, usual
    assert (nightly.status, nightly.titles) == (1, ["error: race in POST /stock/<item>/take"]), nightly
    assert "not replayed" not in nightly.output


def test_every_request_stays_within_the_budget_and_says_what_is_left(tmp_path):
    options = "--palm-every-request --palm-check-budget 0.001"

    found = check(tmp_path, options, shop=COMPUTED, test_shop=TESTS.format(counts=[5, 4, 1]))

    assert "partly checked: POST /stock/<item>/take: the budget was spent" in found.output, found
    assert "\n2 of 3 writing requests were not replayed.\n" in found.output


def test_every_request_says_that_one_test_has_exceeded_the_limit(tmp_path):
    conftest = "from palm.testing.suite_check import scheduler\nscheduler.MAX_REPEATS = 1"
    tests = TESTS.format(counts=[9]).replace("    assert", "    for _ in range(3):\n        assert")

    found = check(tmp_path, "--palm-every-request", conftest=conftest, shop=COMPUTED, test_shop=tests)

    assert "partly checked: POST /stock/<item>/take: only a test's last 1 are replayed" in found.output, found
    assert "\n1 of 3 writing requests was not replayed.\n" in found.output


def test_accepting_all_covers_the_outcome_that_another_order_shows(tmp_path):
    first = check(tmp_path, "--palm-accept-all", shop=GUARDED, test_shop=TESTS.format(counts=[5, 1]))
    moved_and_reversed = check(tmp_path, shop=f"\n\n{GUARDED}", test_shop=TESTS.format(counts=(1, 5, 6)))

    saved = tomllib.loads((tmp_path / "pyproject.toml").read_text())["tool"]["palm"]["check"]["accepted"]
    assert saved == ["shop.take:stock:all"] and "palm-check: error: race" in first.output
    assert moved_and_reversed.summary.startswith("0 errors, 0 questions, 1 accepted"), moved_and_reversed


@pytest.mark.parametrize(
    ("id", "remaining"),
    [
        ("shop.take:all", []),
        ("shop.take:questions", ["race", "double success"]),
        ("shop.take:race", ["double success", "new status"]),
        ("shop.other:all", ["race", "double success", "new status"]),
    ],
)
def test_id_accepts_only_its_own_outcomes(id, remaining):
    kinds = {"race": True, "double success": True, "new status": False}
    findings = [SuiteFinding("shop.take", kind, is_error, 0, [], []) for kind, is_error in kinds.items()]

    report = SuiteReport([Result("test_take", ["POST /take"], findings=findings)], [id])

    assert [finding.kind for finding, _ in report.findings] == remaining
