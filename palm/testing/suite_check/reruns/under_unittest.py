"""Reruns the tests of `manage.py test`."""

from __future__ import annotations

import sys
import unittest
from collections.abc import Callable
from contextlib import AbstractContextManager
from copy import copy
from typing import Any

from palm.sim.user_code.patching.patches import patched
from palm.testing.isolation.module_state import ModuleState
from palm.testing.suite_check.reruns.planner import Planner


def watching_tests(planner: Planner) -> AbstractContextManager[None]:
    real_run = unittest.TestCase.run

    def run(case: unittest.TestCase, result: unittest.TestResult | None = None) -> Any:
        problems = _count_problems(result)
        with planner.watching(_UnittestTest(case)) as watched:
            returned = real_run(case, result)
            watched.has_passed = _count_problems(result) == problems
        return returned

    return patched(unittest.TestCase, "run", run)


class _UnittestTest:
    """Implements `RepeatableTest`. Each run includes the set-up of the test's class and module."""

    def __init__(self, case: unittest.TestCase) -> None:
        self.name = case.id()
        self._case = copy(case)  # before `setUp` adds to it

    def prepare(self) -> ModuleState:
        kind = type(self._case)
        return ModuleState(sys.modules.get(kind.__module__), test_code=[kind])

    def run(self, before_teardown: Callable[[], None]) -> BaseException | None:
        case, result = copy(self._case), _Result()
        own_teardown = case.tearDown

        def tear_down() -> None:
            before_teardown()
            own_teardown()

        vars(case)["tearDown"] = tear_down
        result.buffer = True
        unittest.TestSuite([case]).run(result)
        return result.error


class _Result(unittest.TestResult):
    error: BaseException | None = None

    def addError(self, test: unittest.TestCase, err: Any) -> None:
        self.error = self.error or err[1]

    addFailure = addError

    def addSubTest(self, test: unittest.TestCase, subtest: unittest.TestCase, err: Any) -> None:
        if err is not None:
            self.addError(test, err)


def _count_problems(result: unittest.TestResult | None) -> int:
    """Return how many tests have not passed so far."""
    return sum(len(getattr(result, name, ())) for name in ("errors", "failures", "skipped", "expectedFailures"))
