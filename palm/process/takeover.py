"""Restarts a `palm run` process that has no supervisor, while keeping its process ID.

The shell, systemd or the container runtime is waiting for this process, so the process must not exit. The old server
process starts its replacement as a child and finishes its own messages. The old process then uses `exec` to become the
replacement's supervisor, which also frees the memory of the old code.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import signal
import sys
import threading
from contextlib import suppress
from typing import Callable, NoReturn

import msgspec

from palm.net.children.fork_server import environment_with_palm
from palm.net.system import forks
from palm.process.channel import Channel, Replace
from palm.process.dev_registry import DevRegistry
from palm.process.launch import Launch
from palm.process.options import ServerOptions
from palm.process.supervisor import SupervisorSettings, supervise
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


class Takeover:
    """Starts a replacement for this process. Once this process has finished its remaining messages, it becomes the
    replacement's supervisor.
    """

    def __init__(self, options: ServerOptions, dev_registry: DevRegistry) -> None:
        self._options = options
        self._dev_registry = dev_registry
        self._successor: Worker | None = None
        self._is_stopping = False
        self._exiting = threading.Lock()

    async def replace(self, request: Replace) -> str:
        """Start the replacement process and wait until it is serving. Returns "" on success, or the reason for the
        failure.
        """
        options = self._options
        if options.launch is None:
            return "its program is not in a file, so it cannot be started again"
        say(f"palm: replacing {options.name} (pid {os.getpid()}): {request.reason}")
        try:
            # Do not ask the kernel to signal the child when its parent dies. The kernel would send that signal as soon
            # as this thread ends.
            successor = self._successor = Worker.start(options.launch, dies_with_thread=False)
        except OSError as error:
            return f"the new worker cannot be started: {error}"
        atexit.register(self._at_exit)
        if error_text := await successor.try_as_replacement(request, options.name, options.drain_s):
            atexit.unregister(self._at_exit)
            self._successor = None
            await successor.orphans_reported.wait()
            return error_text
        successor.channel.stop_listening()  # leave further messages for the supervisor to read
        self._dev_registry.detach()
        # Become the supervisor after a timeout, even if threads of the old code keep this process from exiting
        # normally.
        deadline = threading.Timer(options.drain_s + EXIT_TIMEOUT_S, self.exit, [0])
        deadline.daemon = True
        deadline.start()
        return ""

    def stop(self) -> None:
        """Stop the replacement process, if there is one, because the whole `palm run` is shutting down."""
        self._is_stopping = True
        if self._successor is not None:
            self._successor.send_signal(signal.SIGTERM)

    def exit(self, code: int) -> NoReturn:
        """Exit immediately, like `os._exit`. If a replacement process is running, this process becomes its supervisor
        instead of exiting.
        """
        self._exiting.acquire()
        if self._successor is None or forks.is_child:
            os._exit(code)
        self._become_supervisor(self._successor)

    def _at_exit(self) -> None:
        """Run the remaining `atexit` functions and flush open files, and then become the supervisor. Python does that
        cleanup on a normal exit, but `exec` skips it.
        """
        atexit.unregister(self._at_exit)
        if self._successor is None or forks.is_child:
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

    def _become_supervisor(self, successor: Worker) -> NoReturn:
        options, launch = self._options, self._options.launch
        assert launch is not None
        state = _State(
            options.name,
            successor.pid,
            -1 if successor.has_exited else successor.channel.fd,
            launch.command,
            launch.folder,
            launch.environment.get("PYTHONPATH"),
            options.etcd,
            options.drain_s,
            options.json_logs,
        )
        if not successor.has_exited:
            os.set_inheritable(state.fd, True)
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


def _supervise_successor() -> int:
    state = msgspec.json.decode(os.environ.pop(VARIABLE), type=_State)
    if state.json_logs:
        print_json()
        identify(state.server)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    if state.python_path is not None:
        environment["PYTHONPATH"] = state.python_path

    def adopt(on_change: Callable[[], None]) -> Worker:
        worker = Worker(state.pid, Channel(state.fd), lambda: wait_for_child(state.pid), on_change)
        worker.server, worker.is_ready, worker.is_healthy = state.server, True, True
        return worker

    launches = {f"the worker of {state.server}": Launch(state.command, state.folder, environment)}
    with DevRegistry(state.etcd) as dev_registry:
        settings = SupervisorSettings(drain_s=state.drain_s)
        return supervise(launches, settings, dev_registry, adopt if state.fd >= 0 else None)


if __name__ == "__main__":
    sys.exit(_supervise_successor())
