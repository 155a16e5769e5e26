"""A pytest plugin that fails a model if its generator never reaches a state that it is meant to test.

An invariant finds nothing in a state that no example reaches. A model lists its rare states in a mark, and calls
`reach` when it is in one. `--rare-states` prints the counts.

    @pytest.mark.reaches("replay while the key's owner waits")
    @given(...)
    def test_...():
        if ...:
            reach("replay while the key's owner waits")

For a state machine, set `Machine.TestCase.pytestmark = [pytest.mark.reaches(...)]`.

CI's fixed examples must reach every state, and so must the many examples of `nox -s whole`. The few examples of a new
seed often miss one by chance, so with `--hypothesis-seed` alone a miss is only reported. With `--few-examples`, misses
are expected, and are ignored.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator

import pytest

from tests.support.examples import ALL

_counts = Counter[str]()


def reach(state: str) -> None:
    """Count one visit to a rare state in the running test."""
    _counts[state] += 1


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rare-states", action="store_true", help="print how often each model reached its rare states")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    _counts.clear()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    counts = {state: _counts[state] for mark in item.iter_markers("reaches") for state in mark.args}
    if counts and report.when == "call" and report.passed:
        report.user_properties.append(("reached", counts))
        missed = [state for state, count in counts.items() if not count]
        has_new_seed = item.config.getoption("hypothesis_seed", None) is not None
        is_small_sample = item.config.getoption("few_examples", False) or (has_new_seed and not ALL)
        if missed and not is_small_sample:
            report.outcome = "failed"
            report.longrepr = f"no example reached: {'; '.join(missed)}"
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    properties = {report.nodeid: dict(getattr(report, "user_properties", ())) for report in reports}
    reached = {test: found["reached"] for test, found in properties.items() if "reached" in found}
    if not terminalreporter.config.getoption("rare_states"):
        if terminalreporter.config.getoption("few_examples", False):
            return
        reached = {test: counts for test, counts in reached.items() if not all(counts.values())}
    if reached:
        terminalreporter.section("rare states reached")
    for test, counts in sorted(reached.items()):
        terminalreporter.write_line(test)
        for state, count in counts.items():
            terminalreporter.write_line(f"{count:8}  {state}")
