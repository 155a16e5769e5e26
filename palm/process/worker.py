"""A worker process as its supervisor sees it: start it, wait until it serves, and stop it."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress

from palm.net.children.process import cause
from palm.process import notify
from palm.process.channel import VARIABLE, Channel, Failed, Healthy, Message, Ready, Replace, channel_pair
from palm.process.launch import Launch
from palm.process.parent import PARENT
from palm.process.terminal import say

EXIT_TIMEOUT_S = 30.0
"""How long a replaced worker may take to exit, in addition to its drain time, before it is killed."""


class Worker:
    """One child process. It belongs to the event loop on which it was created.

    `wait` blocks until the process has exited, and returns its exit code.
    """

    def __init__(self, pid: int, channel: Channel, wait: Callable[[], int]) -> None:
        self._loop = asyncio.get_running_loop()
        self.pid = pid
        self.channel = channel
        self.started_at = self._loop.time()
        self.server = ""
        """The server name under which the worker is registered, once it is ready."""
        self.is_ready = False
        self.is_healthy = False
        self.request: Replace | None = None
        """The pending request to replace this worker, or None if there is none."""
        self.exit_code: int | None = None
        self.on_change: Callable[[], None] = lambda: None
        """Called when the worker's state has changed, for example when it becomes ready or asks for a replacement."""
        self._error = ""
        self._changed = asyncio.Event()
        channel.listen(self._on_message)
        threading.Thread(target=self._wait_for_exit, args=(wait,), name="palm-worker", daemon=True).start()

    @classmethod
    def start(cls, launch: Launch, *, role: str = "worker", is_tethered: bool = True) -> Worker:
        """Start a process. Raises OSError.

        A worker drains when its channel closes. With `is_tethered`, the kernel also sends it SIGTERM when the calling
        thread ends, which stops a worker that is still loading.
        """
        channel, theirs = channel_pair()
        environment = {name: value for name, value in launch.environment.items() if name != notify.SOCKET}
        environment |= {VARIABLE: f"{role}:{theirs.fileno()}", PARENT: str(os.getpid()) if is_tethered else ""}
        with theirs:
            try:
                # In its own session, so that Ctrl-C reaches only the supervisor, which passes it on once.
                process = subprocess.Popen(
                    launch.command,
                    cwd=launch.folder or None,
                    env=environment,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,
                )
            except OSError:
                channel.close()
                raise
        return cls(process.pid, channel, process.wait)

    @property
    def has_exited(self) -> bool:
        return self.exit_code is not None

    def ask_for_replacement(self, request: Replace) -> None:
        self.request = request
        self._notify()

    def send_signal(self, number: signal.Signals) -> None:
        if not self.has_exited:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def wait_until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until a condition on this worker holds or the worker has exited. Returns False after `timeout_s`."""
        try:
            async with asyncio.timeout(timeout_s):
                while not condition() and not self.has_exited:
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return False
        return True

    async def wait_for_exit(self, drain_s: float | None = None) -> int:
        """Return the exit code. With `drain_s`, the worker is draining, and is killed if it takes too long."""
        if drain_s is not None and not await self.wait_until(lambda: False, drain_s + EXIT_TIMEOUT_S):
            say(f"palm: killing pid {self.pid}: no exit after {drain_s + EXIT_TIMEOUT_S:g} s", logging.WARNING)
            self.send_signal(signal.SIGKILL)
        await self.wait_until(lambda: False)
        assert self.exit_code is not None
        return self.exit_code

    async def try_as_replacement(self, request: Replace, server: str, drain_s: float) -> str:
        """Wait until this new worker can take over `server`, and return "". Otherwise stop it and return the reason."""
        is_in_time = await self.wait_until(
            lambda: self.is_healthy if request.is_strict else self.is_ready, request.timeout_s
        )
        if self.exit_code is not None:
            return f"the new worker {cause(self.exit_code)}" + (f": {self._error}" if self._error else "")
        if not is_in_time:
            what = "pass its health checks" if self.is_ready else "start"
            error = f"the new worker did not {what} within {request.timeout_s:g} s"
        elif request.is_strict and self.server != server:
            error = f"the new worker is named {self.server!r}, not {server!r} (start it with its own `palm run`)"
        else:
            return ""
        self.send_signal(signal.SIGTERM)
        await self.wait_for_exit(drain_s)
        return error

    def _on_message(self, message: Message) -> None:
        match message:
            case Ready():
                self.is_ready, self.server = True, message.server
            case Healthy():
                self.is_healthy = True
            case Failed():
                self._error = message.error
            case Replace():
                self.request = message
        self._notify()

    def _wait_for_exit(self, wait: Callable[[], int]) -> None:
        code = wait()
        with suppress(RuntimeError):  # the loop is closed, so there is no waiter
            self._loop.call_soon_threadsafe(self._on_exit, code)

    def _on_exit(self, code: int) -> None:
        self.channel.close()
        self.exit_code = code
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self.on_change()
