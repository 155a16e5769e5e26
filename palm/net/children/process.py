"""Starts, monitors and kills a child process that runs a server's functions. This code runs on the server instance's
event loop.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from palm.net.children.connection import ChildConnection, LanguageAdapter, Process
from palm.net.children.driver import WorkerDriver
from palm.ports.child import CallEnded, CancelCall, ChildMessages, Notice, Parent
from palm.runtime.user_code.envelope import Work
from palm.wire import worker
from palm.wire.worker_messages import AdapterMessage

EXIT_TIMEOUT_S = 5.0
"""How long a process may take to exit after it has closed its socket or reported that it cannot start."""


class ChildProcess:
    """A child process that runs a server's functions. This class implements `palm.ports.child.Child`, and must be used
    only on the event loop on which it was created.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], adapter: LanguageAdapter, parent: Parent
    ) -> None:
        self.name = "process"
        self._loop = asyncio.get_running_loop()
        self._adapter = adapter
        self._parent = parent
        self._exit_reason = ""
        """Why the process ended, if its exit code does not show the reason."""
        self._killed = False
        self._process: asyncio.subprocess.Process | _AdoptedProcess | None = None
        self._task = self._loop.create_task(self._run_and_report(command, environment))

    def submit(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        self._driver.submit(function, messages, sizes)

    def start_call(
        self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, ended: CallEnded
    ) -> CancelCall:
        return self._driver.start_call(function, messages, sizes, ended)

    def withdraw_unstarted(self) -> int:
        return self._driver.withdraw_unstarted(is_alive=not self._has_exited)

    def cancel(self, notice: Notice) -> None:
        self._driver.cancel(notice)

    def kill(self) -> None:
        self._killed = True
        if self._process is not None and not self._has_exited:
            self._process.kill()

    def end(self) -> None:
        self._driver.send(worker.encode_end())

    @property
    def _has_exited(self) -> bool:
        return self._process is not None and self._process.returncode is not None

    async def _run_and_report(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        try:
            connection = self._adapter.connect()
        except OSError as error:
            self._parent.on_died(f"cannot be started: {error}")
            return
        self._driver = WorkerDriver(self._loop, connection, self._adapter, self)
        with connection.resources, connection.startup_resources:
            self._parent.on_died(await self._run(command, environment, connection))

    async def _run(self, command: Sequence[str], environment: Mapping[str, str], connection: ChildConnection) -> str:
        """Run the process until it exits, and return a description of how it ended."""
        if connection.process is not None:
            self._process = _AdoptedProcess(connection.process)
        else:
            try:
                self._process = await _start_process(command, environment, connection)
            except OSError as error:
                return f"cannot be started: {error}"
        self.name = f"process {self._process.pid}"
        if self._killed:
            self._process.kill()
        self._driver.start()
        code = await self._process.wait()
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)  # kill any subprocesses that the child left running
        self._driver.finish()
        return self._exit_reason or describe_exit(code)

    # -- palm.net.children.driver.DriverEvents ------------------------------------------------------------------------

    def on_ready(self) -> None:
        self._parent.on_ready()

    def on_outcomes(self, outcomes: Sequence[Any], took_ns: int, is_done: bool) -> None:
        self._parent.on_ended(outcomes, took_ns, is_idle=is_done)

    def on_message(self, message: AdapterMessage, context: Work | None) -> None:
        self._adapter.handle_message(message, context, self._parent, self._driver.send)

    def on_exiting(self, error: str) -> None:
        if error:
            self._exit_reason = f"did not start: {error}"
        self._loop.call_later(EXIT_TIMEOUT_S, self.on_violation, "it had closed its socket")

    def on_violation(self, violation: str) -> None:
        self._exit_reason = self._exit_reason or f"was killed because {violation}"
        self.kill()


async def _start_process(
    command: Sequence[str], environment: Mapping[str, str], connection: ChildConnection
) -> asyncio.subprocess.Process | _AdoptedProcess:
    arguments = [*command, *connection.arguments]
    options: dict[str, Any] = {
        "pass_fds": connection.pass_fds,
        "env": {**environment, **connection.environment},
        "stdin": subprocess.DEVNULL,
        "start_new_session": True,  # Ctrl-C reaches only the parent, which then shuts down its children cleanly
    }
    try:
        return await asyncio.create_subprocess_exec(*arguments, **options)
    except NotImplementedError:  # user code has installed uvloop, whose policy has no child watcher for asyncio's loops
        return _AdoptedProcess(subprocess.Popen(arguments, **options))


class _AdoptedProcess:
    """Gives a process that was started elsewhere the interface of an asyncio subprocess."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self.pid = process.pid
        self.kill = process.kill

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    async def wait(self) -> int:
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def wait() -> None:
            self._process.wait()
            with suppress(RuntimeError):  # the loop is closed, so there is no waiter
                loop.call_soon_threadsafe(ended.set)

        threading.Thread(target=wait, name="palm-child", daemon=True).start()
        await ended.wait()
        return self._process.wait()


def describe_exit(code: int) -> str:
    """Describe an exit code, as in "exited with code 1" or "was killed by SIGKILL"."""
    if code < 0:
        names = {number.value: number.name for number in signal.Signals}  # real-time signals have no name
        return f"was killed by {names.get(-code, f'signal {-code}')}"
    return f"exited with code {code}"
