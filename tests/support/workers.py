"""Runs the tests in several processes (`--workers`), which are forked after pytest has collected the tests.

With pytest-xdist, every worker would repeat the collection, which takes ten seconds of CPU time. Forking requires that
test modules start no threads and open no connections when they are imported.
"""

from __future__ import annotations

import atexit
import os
import tempfile
import threading
import time
import traceback
import warnings
from collections import deque
from multiprocessing.connection import Connection, Pipe, wait
from typing import NoReturn

import pytest
import pytest_timeout

from palm.net.children.process import describe_exit
from palm.net.system.forks import flush_and_exit
from tests.support.forked import start_templates
from tests.support.time_slice import request_time_slice
from tests.support.unused_grpc import keep_inherited_grpc
from tests.support.work_queues import CPU_BOUND_WORKERS, WorkQueues

SLICE_S, CPU_BOUND_SLICE_S = 0.02, 0.1
"""Linux lets a process with a shorter time slice interrupt the others, so tests on real processes are not held up."""


def run_in_workers(session: pytest.Session, count: int) -> None:
    """Run all of the session's tests, and report them in this process. A worker that dies is replaced."""
    queues = WorkQueues(session.items)
    session.config._tmp_path_factory.getbasetemp()  # create it now, so that the workers share it
    request_time_slice(SLICE_S)
    start_templates()
    workers: dict[Connection, Worker] = {}

    def assign_tests(worker: Worker) -> None:
        worker.assign([] if session.shouldfail else queues.pop(worker.number))

    def start_worker(number: int) -> None:
        worker = Worker(session, number, list(workers))
        workers[worker.connection] = worker
        assign_tests(worker)

    for number in range(count):
        start_worker(number)
    while workers:
        for connection in wait(list(workers)):
            worker = workers[connection]
            if worker.receive():
                if not worker.pending:
                    assign_tests(worker)
                continue
            del workers[connection]
            worker.reap()
            if worker.pending or queues.has_work_for(worker.number):
                queues.put_back(list(worker.pending))
                if not session.shouldfail:
                    start_worker(worker.number)


class Worker:
    """The main process's handle on a worker. Tests are identified by their index in `session.items`."""

    def __init__(self, session: pytest.Session, number: int, others: list[Connection]) -> None:
        self.number = number
        self.pending: deque[int] = deque()
        """The assigned tests that have not finished. The first one is running."""
        self._session = session
        self._latest = 0
        self._output = tempfile.TemporaryFile()  # noqa: SIM115  # closed by `reap`
        self.connection, worker_end = Pipe()
        session.config.get_terminal_writer().flush()
        self._pid = os.fork()
        if not self._pid:
            for connection in (self.connection, *others):
                connection.close()
            if number < CPU_BOUND_WORKERS:
                request_time_slice(CPU_BOUND_SLICE_S)
            WorkerMain(session, worker_end).run_and_exit(self._output.fileno())
        worker_end.close()

    def assign(self, tests: list[int]) -> None:
        """Send tests to the worker. An empty list makes it exit."""
        self.pending += tests
        self.connection.send(tests)

    def receive(self) -> bool:
        """Report the next test. Return False if the worker has exited instead."""
        config = self._session.config
        try:
            reports, recorded = self.connection.recv()
        except (EOFError, ConnectionError):
            return False
        self._latest = self.pending.popleft()
        self._report([config.hook.pytest_report_from_serializable(config=config, data=data) for data in reports])
        for nodeid, *warning in recorded:
            config.hook.pytest_warning_recorded.call_historic(
                kwargs={
                    "warning_message": warnings.WarningMessage(*warning),
                    "when": "runtest",
                    "nodeid": nodeid,
                    "location": None,
                }
            )
        return True

    def reap(self) -> None:
        """Wait for the worker to exit. If it died, as it does after a timeout, fail its last test."""
        code = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        with self.connection, self._output:
            self._output.seek(0)
            output = self._output.read().decode(errors="replace")
        if code or self.pending:
            when = "call" if self.pending else "teardown"
            self._latest = self.pending.popleft() if self.pending else self._latest
            item = self._session.items[self._latest]
            reason = f"the worker process {describe_exit(code)}\n{output}"
            self._report([pytest.TestReport(item.nodeid, item.location, {}, "failed", reason, when)])

    def _report(self, reports: list[pytest.TestReport]) -> None:
        first, hook = reports[0], self._session.config.hook
        hook.pytest_runtest_logstart(nodeid=first.nodeid, location=first.location)
        for report in reports:
            hook.pytest_runtest_logreport(report=report)
        hook.pytest_runtest_logfinish(nodeid=first.nodeid, location=first.location)


class WorkerMain:
    """The loop of a worker process, and the pytest plugin that gathers each test's reports and warnings.

    It also enforces the timeouts with a single thread, because pytest-timeout's thread for each test takes as much time
    as a small test.
    """

    def __init__(self, session: pytest.Session, connection: Connection) -> None:
        self._session = session
        self._connection = connection
        self._reports: list[object] = []
        self._warnings: list[object] = []
        self._timer: tuple[float, pytest.Item, pytest_timeout.Settings] | None = None

    def run_and_exit(self, output_fd: int) -> NoReturn:
        code = 1
        try:
            keep_inherited_grpc()
            self._redirect_output(output_fd)
            self._session.config.pluginmanager.register(self)
            threading.Thread(target=self._enforce_timeouts, name="pytest_timeout", daemon=True).start()
            try:
                while tests := self._connection.recv():
                    self._run([self._session.items[index] for index in tests])
            finally:
                self._session._setupstate.teardown_exact(None)
                atexit._run_exitfuncs()
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            flush_and_exit(code)

    def _redirect_output(self, fd: int) -> None:
        """Write to `fd` instead of the terminal, and capture the tests' output in files of this process alone."""
        capture = self._session.config.pluginmanager.getplugin("capturemanager")
        capture.stop_global_capturing()
        os.dup2(fd, 1)
        os.dup2(fd, 2)
        capture.start_global_capturing()
        capture.suspend_global_capture()

    def _run(self, items: list[pytest.Item]) -> None:
        # Naming the session as the last test's successor tears down all fixtures except the session's.
        for item, successor in zip(items, [*items[1:], self._session], strict=True):
            item.ihook.pytest_runtest_protocol(item=item, nextitem=successor)
            self._connection.send((self._reports, self._warnings))
            self._reports, self._warnings = [], []

    def _enforce_timeouts(self) -> None:
        while True:
            time.sleep(1)
            if (timer := self._timer) and time.monotonic() > timer[0]:
                pytest_timeout.timeout_timer(*timer[1:])  # prints the stacks and exits

    @pytest.hookimpl(optionalhook=True)
    def pytest_timeout_set_timer(self, item: pytest.Item, settings: pytest_timeout.Settings) -> bool:
        self._timer = (time.monotonic() + settings.timeout, item, settings)
        return True

    @pytest.hookimpl(optionalhook=True)
    def pytest_timeout_cancel_timer(self) -> bool:
        self._timer = None
        return True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        config = self._session.config
        self._reports.append(config.hook.pytest_report_to_serializable(config=config, report=report))

    def pytest_warning_recorded(self, warning_message: warnings.WarningMessage, when: str, nodeid: str) -> None:
        if when == "runtest":
            # The main process may be unable to import the warning's own class.
            category = next(kind for kind in warning_message.category.__mro__ if kind.__module__ == "builtins")
            text = str(warning_message.message)
            self._warnings.append((nodeid, text, category, warning_message.filename, warning_message.lineno))
