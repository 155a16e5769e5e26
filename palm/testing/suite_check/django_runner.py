"""The check for `manage.py test`: `python manage.py test --testrunner palm.testing.DjangoCheckRunner`.

The class extends the project's own `TEST_RUNNER`, so importing this module needs Django's settings.
"""

from __future__ import annotations

import os
import shlex
import sys
import tempfile
import unittest
from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management import CommandError
from django.test.runner import DiscoverRunner
from django.test.utils import get_runner

from palm.errors import BadRequest
from palm.pytest_plugin import add_suite_check_options
from palm.sim.user_code.patching.patches import patched
from palm.testing.suite_check.commands import SETTINGS_VARIABLE, kept_options, was_run_as_module
from palm.testing.suite_check.ledger import Ledger
from palm.testing.suite_check.reporter import Reporter
from palm.testing.suite_check.reruns.planner import Planner
from palm.testing.suite_check.reruns.under_unittest import watching_tests
from palm.testing.suite_check.scheduler import Scheduler

_NAME = "palm.testing.DjangoCheckRunner"
_ProjectsRunner: Any = DiscoverRunner if settings.TEST_RUNNER == _NAME else get_runner(settings)


class DjangoCheckRunner(_ProjectsRunner):  # type: ignore[misc]  # the base is known only at run time
    """A test runner for Django that does what `pytest --palm-check` does. It ignores `--parallel`."""

    def __init__(
        self,
        *args: Any,
        palm_check_all: bool = False,
        palm_check_budget: float | None = None,
        palm_steps: bool = False,
        palm_accept: list[str] | None = None,
        palm_accept_all: bool = False,
        palm_every_request: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(*args, **options | {"parallel": 0})
        if palm_check_budget is not None and not palm_check_budget > 0:
            raise CommandError(f"--palm-check-budget must be a positive number of seconds, not {palm_check_budget:g}")
        try:
            self._palm_reporter = Reporter(
                Path.cwd(), palm_accept or [], accepts_all=palm_accept_all, checks_all=palm_check_all
            )
        except BadRequest as error:
            raise CommandError(str(error)) from error
        self._palm_budget_s, self._palm_shows_steps = palm_check_budget, palm_steps
        self._palm_checks_all, self._palm_replays_repeats = palm_check_all, palm_every_request

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        getattr(super(), "add_arguments", lambda parser: None)(parser)
        add_suite_check_options(parser.add_argument)

    def run_tests(self, *args: Any, **options: Any) -> int:
        """Run the tests and the check. Returns the number of failed tests, plus one if the check has failed."""
        self._palm_labels = (args[0] if args else options.get("test_labels")) or []
        scheduler, real_run = Scheduler(checks_all=self._palm_checks_all), unittest.TestCase.run

        def run(test: unittest.TestCase, *args: Any, **options: Any) -> Any:
            scheduler.begin_test(test.id())
            result = real_run(test, *args, **options)
            scheduler.end_test()
            return result

        def show_progress() -> None:
            if lines := list(self._palm_reporter.progress(ledger)):
                sys.stderr.write("\n".join(["", *lines, ""]))  # among the dots of unittest

        with tempfile.TemporaryDirectory(prefix="palm-check-") as folder, patched(unittest.TestCase, "run", run):
            ledger = Ledger(folder, show_progress)
            scheduler.start(ledger, self._palm_budget_s, replays_repeats=self._palm_replays_repeats)
            self._palm_scheduler, self._palm_planner = scheduler, Planner(ledger, self._palm_budget_s)
            failures = super().run_tests(*args, **options)
            report = self._palm_reporter.finish(ledger)
        sys.stdout.writelines(
            f"{line}\n" for line in ["", *report.lines(self._palm_command_for, shows_steps=self._palm_shows_steps)]
        )
        return int(failures) + report.has_failed

    def run_suite(self, *args: Any, **options: Any) -> Any:
        """Run the tests and, with `--palm-check-all`, rerun those in the simulator while the test databases exist."""
        if not self._palm_checks_all:
            return super().run_suite(*args, **options)
        with watching_tests(self._palm_planner):
            result = super().run_suite(*args, **options)
        self._palm_scheduler.stop()
        self._palm_planner.check(is_interrupted=result.shouldStop)
        return result

    def _palm_command_for(self, test: str) -> str:
        options = ["--palm-check-all"] if self._palm_checks_all else []
        if sys.argv[1:2] == ["test"]:
            options += kept_options(sys.argv[2:], self._palm_labels)
        if SETTINGS_VARIABLE in os.environ and not any(option.startswith("--settings") for option in options):
            options.append(f"--settings={os.environ[SETTINGS_VARIABLE]}")
        program = ["-m", "django"] if was_run_as_module("django") else sys.argv[:1]
        return shlex.join(["python", *program, "test", test, "--testrunner", _NAME, *options])
