"""The pytest plugin that `--palm-check` adds. Under pytest-xdist, the workers replay, and the controller reports."""

from __future__ import annotations

import os
import shlex
import shutil
import tempfile
from collections.abc import Generator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from palm.errors import BadRequest
from palm.testing.suite_check import junit
from palm.testing.suite_check.commands import SETTINGS_VARIABLE, kept_options, was_run_as_module
from palm.testing.suite_check.ledger import Ledger
from palm.testing.suite_check.report import SuiteReport
from palm.testing.suite_check.reporter import Reporter
from palm.testing.suite_check.reruns.planner import Planner
from palm.testing.suite_check.reruns.under_pytest import PytestReruns
from palm.testing.suite_check.scheduler import Scheduler

_LEDGER_KEY = "palm_check_ledger"


class PytestCheck:
    """Creating this plugin installs the recorder's hooks."""

    NAME = "palm-check"

    def __init__(self, *, checks_all: bool = False) -> None:
        self._checks_all = checks_all
        self._scheduler = Scheduler(checks_all=checks_all)
        self._report: SuiteReport | None = None
        self._settings_module = os.environ.get(SETTINGS_VARIABLE)  # before a plugin or a conftest sets it

    def pytest_configure(self, config: pytest.Config) -> None:
        self._config = config
        self._junit_file = Path(os.path.expandvars(config.getoption("xmlpath", None) or "")).expanduser().absolute()
        budget_s = config.getoption("--palm-check-budget")
        if budget_s is not None and not budget_s > 0:
            raise pytest.UsageError(f"--palm-check-budget must be a positive number of seconds, not {budget_s:g}")
        if (worker_input := getattr(config, "workerinput", None)) is not None:
            self._ledger = Ledger(worker_input[_LEDGER_KEY])
        else:
            try:
                ids, accepts_all = config.getoption("--palm-accept"), config.getoption("--palm-accept-all")
                self._reporter = Reporter(config.rootpath, ids, accepts_all=accepts_all, checks_all=self._checks_all)
            except BadRequest as error:
                raise pytest.UsageError(str(error)) from error
            self._ledger = Ledger(tempfile.mkdtemp(prefix="palm-check-"), self._show_progress)
            config.add_cleanup(partial(shutil.rmtree, self._ledger.folder, ignore_errors=True))
        self._scheduler.start(self._ledger, budget_s, replays_repeats=config.getoption("--palm-every-request"))
        if self._checks_all:
            config.pluginmanager.register(PytestReruns(Planner(self._ledger, budget_s), self._scheduler.stop))

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput[_LEDGER_KEY] = self._ledger.folder

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # outside pytest-timeout's limit for the test
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        # Relative to the working directory, so that the command in a report works there.
        path, separator, name = item.nodeid.partition("::")
        path = os.path.relpath(item.config.rootpath / path, item.config.invocation_params.dir)
        self._scheduler.begin_test(f"{path}{separator}{name}")
        result = yield
        self._scheduler.end_test()
        return result

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self) -> None:
        # A worker of pytest-xdist announces its next test right after the replays of the previous one.
        if self._config.pluginmanager.has_plugin("dsession"):
            self._show_progress()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self) -> None:
        self._show_progress()

    def _show_progress(self) -> None:
        terminal: Any = self._config.pluginmanager.get_plugin("terminalreporter")
        if terminal is not None:
            for line in self._reporter.progress(self._ledger):
                terminal.ensure_newline()
                if self._config.get_terminal_writer().width_of_current_line:  # the dots of `-q`
                    terminal.write("\n")
                terminal.write(f"{line}\n", flush=True)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workerinput") or session.config.getoption("--collect-only"):
            return
        self._report = self._reporter.finish(self._ledger)
        if self._report.has_failed and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    @pytest.hookimpl(tryfirst=True)
    def pytest_unconfigure(self, config: pytest.Config) -> None:
        """Print the report after pytest's own last line, which says "passed" even if the check fails the command."""
        terminal: Any = config.pluginmanager.get_plugin("terminalreporter")
        if self._report is not None and terminal is not None:
            for line in ["", *self._report.lines(self._command_for, shows_steps=config.getoption("--palm-steps"))]:
                terminal.write_line(line)
        if self._report is not None and self._junit_file.is_file():
            junit.add_findings(self._junit_file, self._report, self._command_for)

    def _command_for(self, test: str) -> str:
        program = ["python", "-m", "pytest"] if was_run_as_module("pytest") else ["pytest"]
        if self._settings_module:
            program = ["env", f"{SETTINGS_VARIABLE}={self._settings_module}", *program]
        arguments = list(map(str, self._config.invocation_params.args))
        options = kept_options(arguments, self._config.getoption("file_or_dir") or [])
        return shlex.join([*program, test, *options, "--palm-check-all" if self._checks_all else "--palm-check"])
