"""Runs a real run's `setup` function, fakes or checks in a new process: `python -m palm.testbed.isolated FD PARENT`.

User code reads its settings when it is imported. In the scenario runner, it would keep the database of an earlier seed,
or that of the simulated half of `--compare`.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from multiprocessing.connection import Connection, Pipe
from typing import TypeVar, cast

from palm.errors import HarnessError, PalmError, ScenarioError
from palm.journal.urls import open_journal
from palm.net.children.fork_server import environment_with_palm
from palm.net.system.parent_death import signal_on_parent_exit
from palm.scenario.scenario import Scenario
from palm.sim.user_code.user_files import describe_error
from palm.testbed.child import load_code
from palm.testbed.config import RunSettings
from palm.testbed.environment import JOURNAL, enter_environment
from palm.testbed.scale import load_scaled

A = TypeVar("A")
R = TypeVar("R")


class IsolatedProcess:
    """A process with the run's environment variables, which keeps its modules and threads from one call to the next."""

    def __init__(self, settings: RunSettings, variables: Mapping[str, str]) -> None:
        self._connection, theirs = Pipe()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "palm.testbed.isolated", str(theirs.fileno()), str(settings.parent)],
                stdin=subprocess.DEVNULL,
                env=environment_with_palm(),
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # the scenario runner handles Ctrl-C
            )
        self._connection.send((settings, variables))
        self._caller = ThreadPoolExecutor(1)

    async def call(self, function: Callable[[Scenario, A], R], argument: A) -> R:
        """Return `function(scenario, argument)`, or raise its ScenarioError or HarnessError."""
        result = await asyncio.wrap_future(self._caller.submit(self._exchange, (function, argument)))
        if isinstance(result, Exception):
            raise result
        return cast(R, result)

    def exit(self) -> None:
        """End the process, which releases its connections and locks. Programs that it started run until `close`."""
        self._process.kill()

    def close(self) -> None:
        """Kill the process, and any that user code has started in it."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._caller.shutdown()
        self._connection.close()

    def _exchange(self, request: object) -> object:
        try:
            self._connection.send(request)
            return self._connection.recv()
        except (EOFError, OSError):
            status = self._process.wait()
            return HarnessError(f"the process for the scenario's set-up, fakes or checks exited with status {status}")


def prepare_database(scenario: Scenario, url: str) -> None:
    """Call the database's `setup` function, and create the journal's tables, as a deployment does."""
    for name, service in scenario.world.services.items():
        if (setup := service.setup) is None:
            continue
        function = load_code(setup)
        try:
            if inspect.iscoroutine(result := function(url)):
                asyncio.run(result)
        except (Exception, SystemExit) as error:  # the user's function may raise anything
            problem = f"setup: {setup.class_name}(url) raised {describe_error(error, setup.file)}"
            raise ScenarioError(f"{scenario.file}:{service.line}: world.services.{name}: {problem}") from error
    if scenario.world.env.get(JOURNAL):
        try:
            with closing(open_journal(os.environ[JOURNAL])) as journal, journal.transaction(read_only=True):
                pass
        except PalmError as error:
            raise ScenarioError(f"{scenario.file}: world.env.{JOURNAL}: {error}") from error


def _main(fd: int, parent: int) -> None:
    signal_on_parent_exit(parent, signal.SIGKILL)
    os.set_inheritable(fd, False)
    runner: Connection = Connection(fd)
    settings, variables = runner.recv()
    scenario = load_scaled(settings.file, settings.scale, settings.seed)
    enter_environment(scenario, variables)
    while True:  # until the runner kills this process
        function, argument = runner.recv()
        try:
            result = function(scenario, argument)
        except (ScenarioError, HarnessError) as error:
            result = error
        sys.stdout.flush()
        runner.send(result)


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))
