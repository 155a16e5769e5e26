"""Reruns pytest's tests. pytest has no public way to do that, so this uses the same internals as other plugins."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Literal

import pytest

from palm.sim.user_code.patching.patches import patched
from palm.testing.isolation.module_state import ModuleState
from palm.testing.pytest_items import fixture_code, node_argument
from palm.testing.recorder import Recording
from palm.testing.suite_check.reruns.planner import Planner, WatchedTest


class PytestReruns:
    """A pytest plugin. It calls `on_suite_end` before the first rerun."""

    def __init__(self, planner: Planner, on_suite_end: Callable[[], None]) -> None:
        self._planner, self._on_suite_end = planner, on_suite_end
        self._watched: WatchedTest | None = None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        if not isinstance(item, pytest.Function):
            return (yield)
        with self._planner.watching(_PytestTest(item)) as self._watched:
            if getattr(item.obj, "is_hypothesis_test", False) and {"sim", "palm_sim"} & set(item.fixturenames):
                self._watched.exclusion = "with Hypothesis"  # a fixture's simulation ends after the last example
            return (yield)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._watched is not None and not report.passed:
            self._watched.has_passed = False

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # outside pytest-cov's measurement
    def pytest_runtestloop(self, session: pytest.Session) -> Generator[None, object, object]:
        is_interrupted = True
        try:
            result = yield
            is_interrupted = bool(session.shouldfail or session.shouldstop)
            return result
        finally:
            self._on_suite_end()
            with warnings.catch_warnings(action="ignore"):
                self._planner.check(is_interrupted=is_interrupted)
                if not is_interrupted:
                    _tear_down_except(session, None)


class _PytestTest:
    """Implements `RepeatableTest`."""

    def __init__(self, item: pytest.Function) -> None:
        self.name = node_argument(item)
        self._item = item

    def prepare(self) -> ModuleState:
        item = self._item
        _tear_down_except(item.session, item)
        # Fixtures with a wider scope come first, or the end of the first run would undo what they have done.
        is_shared = {name: found[-1].scope != "function" for name, found in item._fixtureinfo.name2fixturedefs.items()}
        with patched(item, "fixturenames", list(filter(is_shared.get, item.fixturenames))):
            self._run(lambda: None, calls_test=False)
        return ModuleState(item.module, test_code=[item.function, *fixture_code(item)])

    def run(self, before_teardown: Callable[[], None]) -> BaseException | None:
        return self._run(before_teardown, calls_test=True)

    def _run(self, before_teardown: Callable[[], None], *, calls_test: bool) -> BaseException | None:
        item, errors = self._item, list[BaseException]()

        def on_subtest(report: pytest.TestReport) -> None:
            if report.failed:
                errors.append(AssertionError())

        def run_phase(when: Literal["setup", "call", "teardown"], **arguments: Any) -> None:
            hook = partial(getattr(item.ihook, f"pytest_runtest_{when}"), item=item, **arguments)
            call = pytest.CallInfo.from_call(hook, when, reraise=KeyboardInterrupt)
            Recording.latest = None  # or PALM's plugin would write a report on the failure
            item.ihook.pytest_runtest_makereport(item=item, call=call)  # `tmp_path` and unittest's failures need it
            if call.excinfo is not None:
                errors.append(call.excinfo.value)

        item._initrequest()
        with (
            patched(item.config.hook, "pytest_runtest_logreport", on_subtest),
            patched(item.config.option, "tbstyle", "native"),  # the cheapest
            patched(item, "_report_sections", []),
        ):
            run_phase("setup")
            if calls_test and not errors:
                run_phase("call")
            before_teardown()
            run_phase("teardown", nextitem=item.parent)
        item.funcargs.clear()
        item._initrequest()  # the old request would keep the simulation in memory
        return next(iter(errors), None)


def _tear_down_except(session: pytest.Session, item: pytest.Item | None) -> None:
    """Tear down the fixtures that `item` does not share. The suite itself has reported the errors of a teardown."""
    teardown = partial(session._setupstate.teardown_exact, item)
    pytest.CallInfo.from_call(teardown, "teardown", reraise=KeyboardInterrupt)
