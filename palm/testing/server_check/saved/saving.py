"""`CallSaver`: the pytest plugin that writes the calls of passing tests to a file."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from palm.payloads.codecs import encode_value
from palm.private_files import private_opener
from palm.sim.timeline.call_log import CallLog, LoggedCall
from palm.testing.findings.facts import parse
from palm.testing.server_check.saved.records import Record

_SPAN_HEADERS = ("traceparent", "tracestate")
"""These differ in every call and every run of the tests."""


class CallSaver:
    """Collects each test's calls in its last report, which pytest-xdist sends to the process that writes the file."""

    def __init__(self, file: Path, *, saves_headers: bool) -> None:
        if file.is_dir() or not file.parent.is_dir():
            raise pytest.UsageError(f"--palm-save-calls needs a file in an existing folder, not {file}")
        self._file = file
        self._saves_headers = saves_headers
        self._lines_by_test: dict[str, list[str]] = {}
        self._not_passed: set[str] = set()
        self._logs: list[CallLog] = []
        CallLog.collected = self._logs

    def pytest_unconfigure(self) -> None:
        CallLog.collected = None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            vars(report)["palm_calls"] = self._take_lines(report.nodeid)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)
        lines = getattr(report, "palm_calls", None)
        if lines and report.nodeid not in self._not_passed:
            self._lines_by_test[report.nodeid] = lines

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_xdist_worker = hasattr(session.config, "workerinput")
        if is_xdist_worker or session.config.getoption("collectonly"):
            return
        with open(self._file, "w", encoding="utf-8", opener=private_opener) as file:
            for test in sorted(self._lines_by_test):  # the order in which tests end may vary
                file.writelines(self._lines_by_test[test])

    def pytest_terminal_summary(self, terminalreporter: Any, config: pytest.Config) -> None:
        if not config.getoption("collectonly"):
            count = sum(map(len, self._lines_by_test.values()))
            terminalreporter.write_line(f"palm: calls of passing tests saved in {self._file}: {count}")

    def _take_lines(self, test: str) -> list[str]:
        simulations = [calls for log in self._logs if (calls := log.take_calls())]
        self._logs[:] = [log for log in self._logs if not log.is_closed]  # a fixture's may serve further tests
        lines: list[str] = []
        for number, calls in enumerate(simulations):
            for call in calls:
                with suppress(TypeError, UnicodeError):  # `palm check` can send only text and JSON
                    lines.append(_record_of(call, test, number, self._saves_headers).as_line())
        return lines


def _record_of(call: LoggedCall, test: str, simulation: int, saves_headers: bool) -> Record:
    headers = {name: value for name, value in call.message.headers.items() if name not in _SPAN_HEADERS}
    target = call.message.header.target
    return Record(
        test=test,
        simulation=simulation,
        server=target.server,
        function=target.function,
        payload=str(call.message.payload, "utf-8"),
        result=_as_json(call.result),
        failed=not call.has_returned,
        headers=headers if saves_headers else msgspec.UNSET,
    )


def _as_json(result: object) -> Any:
    """Return a result as `palm check` will see it, or None if it has no such form."""
    if isinstance(result, list):
        return [_as_json(item) for item in result]
    try:
        return parse(bytes(encode_value(result)).decode() or "null")
    except (TypeError, ValueError):
        return None
