"""A pytest plugin that names the tests that come close to their time limit, and has the option `--cpu-times`.

A test that needs more than a third of its limit would fail on a slower machine. It is only reported, because the
machine may be busy.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Generator

import psutil
import pytest
import pytest_timeout

from tests.support.few_examples import is_model
from tests.support.forked import fork_servers

MAX_SHARE_OF_LIMIT = 1 / 3
MODEL_LIMIT_S = 1200
"""The time limit of a model. All its examples are one test, so that their rare states add up."""
LISTED = 40
"""The number of files, and of tests, that `--cpu-times` lists."""

_CPU_S_AT_SETUP = pytest.StashKey[float]()
_LIMIT_S = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-times", action="store_true", help="list the files and tests that use the most CPU time")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give the models their time limit, unless they have their own, or `--timeout` is given."""
    if config.getoption("timeout", None) is not None:
        return
    for item in filter(is_model, items):
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(MODEL_LIMIT_S))


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> bool | None:
    """Abort a worker that hangs, so that faulthandler shows its stacks. pytest-xdist discards pytest-timeout's."""
    item.stash[_LIMIT_S] = settings.timeout
    if not hasattr(item.config, "workerinput"):
        return None
    timer = threading.Timer(settings.timeout, os.abort)
    timer.start()
    item.cancel_timeout = lambda: (timer.cancel(), timer.join())  # pytest-timeout calls this
    return True


def cpu_s() -> float:
    """Return the CPU time of this process, its finished children, and its fork server's children."""
    servers = [psutil.Process(server.pid) for server in fork_servers.values()]
    return sum(os.times()[:4]) + sum(sum(server.cpu_times()[:4]) for server in servers)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[_CPU_S_AT_SETUP] = cpu_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the test's CPU time to its last report. A file's last test also pays for the processes of its fixtures."""
    report = yield
    if report.when == "teardown":
        report.user_properties.append(("cpu_s", cpu_s() - item.stash[_CPU_S_AT_SETUP]))
        report.user_properties.append(("limit_s", item.stash.get(_LIMIT_S, 0)))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [report for reports in terminalreporter.stats.values() for report in reports]
    reports = [report for report in reports if isinstance(report, pytest.TestReport)]
    if terminalreporter.config.getoption("cpu_times"):
        report_cpu_time(terminalreporter, reports)
    report_tight_limits(terminalreporter, reports)


def report_cpu_time(terminalreporter: pytest.TerminalReporter, reports: list[pytest.TestReport]) -> None:
    """List the files and tests with the most CPU time, which limits a run on two cores more than waiting does."""
    tests, files = Counter[str](), Counter[str]()
    for report in reports:
        seconds = dict(report.user_properties).get("cpu_s", 0.0)
        tests[report.nodeid] += seconds
        files[report.nodeid.partition("::")[0]] += seconds
    terminalreporter.section(f"{tests.total():.0f} s of CPU time")
    for name, seconds in [*files.most_common(LISTED), *tests.most_common(LISTED)]:
        terminalreporter.write_line(f"{seconds:6.1f} s  {name}")


def report_tight_limits(terminalreporter: pytest.TerminalReporter, reports: list[pytest.TestReport]) -> None:
    durations, limits = Counter[str](), {}
    for report in reports:
        durations[report.nodeid] += report.duration
        if limit_s := dict(report.user_properties).get("limit_s"):
            limits[report.nodeid] = limit_s
    tight = [test for test, limit_s in limits.items() if durations[test] > limit_s * MAX_SHARE_OF_LIMIT]
    if tight:
        terminalreporter.section("tests that needed more than a third of their time limit")
    for test in tight:
        terminalreporter.write_line(f"{durations[test]:4.0f} of {limits[test]:.0f} s  {test}")
