"""Restarts a `palm run` process that has no supervisor, while keeping its process ID.

The shell, systemd or the container runtime is waiting for this process, so the process must not exit. The old server
process starts its replacement as a child and finishes its own messages. The old process then uses `exec` to become the
replacement's supervisor, which also frees the memory of the old code.
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import io
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import NoReturn

import msgspec

from palm.net.background_tasks import BackgroundTasks
from palm.net.children.fork_server import environment_with_palm
from palm.net.system import forks
from palm.process.channel import Channel, Inheritance, Replace
from palm.process.dev_registry import DevRegistry
from palm.process.launch import Launch
from palm.process.lineage import Lineage
from palm.process.options import ServerOptions
from palm.process.supervisor import Slot, Supervisor, SupervisorSettings, run_supervisor
from palm.process.terminal import flush_output, identify, print_json, say
from palm.process.worker import EXIT_TIMEOUT_S, Worker, wait_for_child

VARIABLE = "PALM_TAKEOVER"
"""The name of the environment variable that preserves this process's state when the process calls `exec` to become a
supervisor.
"""


class _State(msgspec.Struct):
    server: str
    pid: int
    fd: int
    command: tuple[str, ...]
    folder: str
    python_path: str | None
    """The PYTHONPATH for worker processes. The supervisor itself runs with a different PYTHONPATH, which points to this
    installation of PALM.
    """
    etcd: tuple[str, ...]
    drain_s: float
    json_logs: bool
    request: Replace | None = None
    """The worker's unanswered request for a replacement."""
    draining: list[tuple[int, int]] = []
    """The `pid` and `fd` of each worker that has been replaced in turn."""
    inheritance: Inheritance = Inheritance(is_replacement=True)


class Takeover:
    """Starts a replacement for this process and supervises it, first on a thread and then through `exec`.

    This process may need hours to finish its messages, during which the replacement can crash or be restarted in turn.
    The thread has its own event loop, which the old code cannot block. The methods are called from other threads.
    """

    def __init__(self, options: ServerOptions, dev_registry: DevRegistry, lineage: Lineage) -> None:
        self._options = options
        self._lineage = lineage
        self._dev_registry = dev_registry
        self._loop: asyncio.AbstractEventLoop | None = None
        self._slot: Slot | None = None
        """The workers of this process, unless it has none."""
        self._supervisor: Supervisor | None = None
        self._tasks = BackgroundTasks()
        self._is_stopping = False
        self._busy_at = 0.0

    async def replace(self, request: Replace) -> str:
        """Start the replacement process and wait until it is serving. Returns "" on success, or the reason for the
        failure.
        """
        if self._options.launch is None:
            return "its program is not in a file, so it cannot be started again"
        say(f"palm: replacing {self._options.name} (pid {os.getpid()}): {request.reason}")
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            threading.Thread(target=self._loop.run_forever, name="palm-takeover", daemon=True).start()
        atexit.register(self._at_exit)
        starting = asyncio.run_coroutine_threadsafe(self._start_successor(self._options.launch, request), self._loop)
        if error := await asyncio.wrap_future(starting):
            atexit.unregister(self._at_exit)
        else:
            self._dev_registry.detach()
        return error

    def note_busy(self) -> None:
        """Restart the time that this process has left to finish its messages and to exit."""
        self._busy_at = time.monotonic()

    def stop(self) -> None:
        """Stop the replacement process, if there is one, because the whole `palm run` is shutting down."""
        self._is_stopping = True
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._stop_workers)

    def exit(self, code: int) -> NoReturn:
        """Exit immediately, like `os._exit`. If a replacement process is running, this process becomes its supervisor
        instead of exiting.
        """
        if self._loop is None or forks.is_child:
            os._exit(code)
        self._loop.call_soon_threadsafe(self._exit_now, code)  # there, no worker can start or end meanwhile
        while True:
            threading.Event().wait()

    async def _start_successor(self, launch: Launch, request: Replace) -> str:
        options = self._options
        # The kernel must not signal a worker when the thread that has started it ends, as threads do in `exec`.
        settings = SupervisorSettings(drain_s=options.drain_s, dies_with_thread=False)
        try:
            successor = Worker.start(launch, dies_with_thread=settings.dies_with_thread)
        except OSError as error:
            return f"the new worker cannot be started: {error}"
        successor.lineage, successor.is_replacement = self._lineage, True
        slot = self._slot = Slot(f"the worker of {options.name}", launch, successor)
        if error_text := await successor.try_as_replacement(request, options.name, options.drain_s):
            self._slot = None
            await successor.orphans_reported.wait()
            return error_text
        if not self._is_stopping:
            self._supervisor = Supervisor([slot], settings, self._dev_registry, self._lineage)
            self._supervisor.adopt(successor)
            self._tasks.add(asyncio.create_task(self._supervisor.keep_alive(slot)))
        self._tasks.add(asyncio.create_task(self._exit_when_overdue()))
        return ""

    async def _exit_when_overdue(self) -> None:
        """Become the supervisor even if threads of the old code keep this process from exiting normally."""
        self.note_busy()
        while (left_s := self._busy_at + self._options.drain_s + EXIT_TIMEOUT_S - time.monotonic()) > 0:
            await asyncio.sleep(left_s)
        self._exit_now(0)

    def _stop_workers(self) -> None:
        if self._supervisor is not None:
            self._supervisor.stop()
        elif self._slot is not None and self._slot.worker is not None:
            self._slot.worker.send_signal(signal.SIGTERM)

    def _exit_now(self, code: int) -> NoReturn:
        if self._slot is None:
            os._exit(code)
        self._become_supervisor(self._slot)

    def _at_exit(self) -> None:
        """Run the remaining `atexit` functions and flush open files, and then become the supervisor. Python does that
        cleanup on a normal exit, but `exec` skips it.
        """
        atexit.unregister(self._at_exit)
        if self._slot is None or forks.is_child:
            return
        atexit._run_exitfuncs()
        gc.unfreeze()
        for file in [
            candidate
            for candidate in gc.get_objects()
            if issubclass(type(candidate), io.BufferedIOBase | io.TextIOBase)
        ]:
            with suppress(Exception):  # closed, or a user's class that raises
                file.flush()
        self.exit(0)

    def _become_supervisor(self, slot: Slot) -> NoReturn:
        options, launch = self._options, slot.launch
        if slot.replacement is not None:  # the next supervisor starts another
            slot.replacement.send_signal(signal.SIGTERM)
        pid, fd = _hand_over(slot.worker)
        state = _State(
            options.name,
            pid,
            fd,
            launch.command,
            launch.folder,
            launch.environment.get("PYTHONPATH"),
            options.etcd,
            options.drain_s,
            options.json_logs,
            slot.request or (slot.worker.request if slot.worker else None),
            [_hand_over(worker) for worker in (slot.replacement, *slot.draining)],
            self._lineage.inheritance(is_replacement=True),
        )
        flush_output()
        # Blocked signals stay pending across the exec, until the supervisor has installed its handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        if self._is_stopping:
            signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
        environment = {
            **launch.environment,
            "PYTHONPATH": environment_with_palm()["PYTHONPATH"],
            VARIABLE: msgspec.json.encode(state).decode(),
        }
        os.execve(sys.executable, [sys.executable, "-P", "-m", "palm.process.takeover", options.name], environment)


def _hand_over(worker: Worker | None) -> tuple[int, int]:
    """Keep a worker's channel open across `exec`. Returns its pid and that file descriptor, or -1 if it has exited."""
    if worker is None or worker.has_exited:
        return 0, -1
    os.set_inheritable(worker.channel.fd, True)
    return worker.pid, worker.channel.fd


def _take_over(pid: int, fd: int) -> Worker:
    return Worker(pid, Channel(fd), lambda: wait_for_child(pid), lambda: None)


def _supervise_successor() -> int:
    state = msgspec.json.decode(os.environ.pop(VARIABLE), type=_State)
    if state.json_logs:
        print_json()
        identify(state.server)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    if state.python_path is not None:
        environment["PYTHONPATH"] = state.python_path

    async def supervise(dev_registry: DevRegistry) -> int:
        slot = Slot(f"the worker of {state.server}", Launch(state.command, state.folder, environment))
        supervisor = Supervisor(
            [slot], SupervisorSettings(drain_s=state.drain_s), dev_registry, Lineage(state.inheritance)
        )
        if state.fd >= 0:
            worker = _take_over(state.pid, state.fd)
            worker.server, worker.is_ready, worker.is_healthy, worker.request = state.server, True, True, state.request
            supervisor.adopt(worker)
        for pid, fd in state.draining:
            if fd >= 0:
                supervisor.adopt(_take_over(pid, fd), is_draining=True)
        return await supervisor.run()

    with DevRegistry(state.etcd) as dev_registry:
        return run_supervisor(lambda: supervise(dev_registry))


if __name__ == "__main__":
    sys.exit(_supervise_successor())
