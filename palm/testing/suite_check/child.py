"""`Child`: a forked snapshot of a test, which can replay requests once the test has ended.

The replay waits for that, because it would otherwise count against the test's timeout, and let its tokens expire. Only
the parent is sure to survive, so it keeps the backups of the files that a replay changes.
"""

from __future__ import annotations

import os
import pickle
import posix  # a test may have mocked `os`
import signal
import tempfile
import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from select import POLLIN, poll  # before gevent or eventlet replaces it
from typing import Any, Generic, NoReturn, TypeVar

import psutil

from palm.sim.user_code.filesystem import file_backups
from palm.testing.suite_check.replay import confinement
from palm.testing.suite_check.results import NotChecked

MAX_RUN_CPU_S = 20
"""The CPU time after which one run counts as an endless loop. Unlike a timeout, it does not depend on the load."""
MAX_IDLE_S = 20
"""How long a child may use no CPU time. A thread of the test may have held a lock at the time of the fork."""
MAX_DETACH_MS = 5_000
"""How long a test waits for a child to drop its descriptors. A library's handler for forks may hang before that."""
_POLL_INTERVAL_S = 1

Value = TypeVar("Value")


class Child(Generic[Value]):
    """Forks at once. If `run` is called later, the child passes its argument to `work`.

    Attributes:
        cpu_s: The CPU time that the child has used, once it has ended.
    """

    def __init__(self, work: Callable[[Any, confinement.Parent], Value]) -> None:
        self.cpu_s = 0.0
        (from_parent, to_child), (from_child, to_parent) = posix.pipe(), posix.pipe()
        with warnings.catch_warnings(action="ignore"):  # Python warns if there are threads
            self._pid = posix.fork()
        if self._pid == 0:
            _wait_and_work(work, Connection(from_parent), Connection(to_parent))
        posix.close(from_parent)
        posix.close(to_parent)
        self._incoming, self._outgoing = Connection(from_child), Connection(to_child)
        # Until its first message, the child holds the test's file locks and ports. `Connection.poll` would read a clock
        # that the test may have mocked.
        first_message = poll()
        first_message.register(from_child, POLLIN)
        first_message.poll(MAX_DETACH_MS)

    def run(self, argument: object) -> Value:
        """Return the result of `work`, and end the child. Raises NotChecked if it raises that, hangs or crashes."""
        with tempfile.TemporaryDirectory(prefix="palm-replay-") as folder, ExitStack() as undo:
            try:
                self._outgoing.send((folder, pickle.dumps(argument)))
                result: Value | NotChecked = self._serve(undo)
            except (EOFError, BrokenPipeError):
                raise NotChecked("the replay crashed") from None
            finally:
                self.close()
        if isinstance(result, NotChecked):
            raise result
        return result

    def close(self) -> None:
        if self._incoming.closed:
            return
        self._incoming.close()
        self._outgoing.close()
        with suppress(ChildProcessError, ProcessLookupError):  # a test has waited for all its children
            posix.kill(self._pid, signal.SIGKILL)
            usage = posix.wait4(self._pid, 0)[2]
            self.cpu_s = usage.ru_utime + usage.ru_stime

    def _serve(self, undo: ExitStack) -> Any:
        """Answer the child's messages until it sends its result."""
        process = psutil.Process(self._pid)
        run_began_s = 0.0
        undo.enter_context(file_backups.files_restored())
        while True:
            self._wait_for_message(process, run_began_s)
            match self._incoming.recv():
                case confinement.Detached():
                    continue
                case confinement.FileChange(paths):
                    for path in paths:
                        file_backups.before_change(path)
                    if len(paths) == 2:
                        file_backups.before_rename(*paths)
                case confinement.NewRun():
                    undo.close()
                    undo.enter_context(file_backups.files_restored())
                    run_began_s = _cpu_s(process)
                case result:
                    return result
            self._outgoing.send(None)

    def _wait_for_message(self, process: psutil.Process, run_began_s: float) -> None:
        idle_s, last_cpu_s = 0, 0.0
        while not self._incoming.poll(_POLL_INTERVAL_S):
            cpu_s = _cpu_s(process)
            idle_s = idle_s + _POLL_INTERVAL_S if cpu_s - last_cpu_s < 0.015 else 0  # a clock tick is 10 ms
            last_cpu_s = cpu_s
            if cpu_s - run_began_s > MAX_RUN_CPU_S:
                raise NotChecked(f"a replay did not end within {MAX_RUN_CPU_S} s of CPU time")
            if idle_s > MAX_IDLE_S:
                raise NotChecked("the replay hung, perhaps waiting for a thread of the test")


def _cpu_s(process: psutil.Process) -> float:
    try:
        return sum(process.cpu_times()[:2])
    except psutil.NoSuchProcess:
        raise EOFError from None


def _wait_and_work(
    work: Callable[[Any, confinement.Parent], object], incoming: Connection, outgoing: Connection
) -> NoReturn:
    """The life of a child. It never returns into the test, and runs no finalizer at its end."""
    try:
        parent = confinement.Parent(incoming, outgoing)
        folder, argument = incoming.recv()
        outgoing.send(parent.confined(folder, lambda: work(pickle.loads(argument), parent)))
    finally:
        os._exit(0)
