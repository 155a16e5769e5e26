"""The supervisor's side of `--preload`: starts templates, and chooses the one that forks each worker.

A template is started from the command line, so it loads the code that is on disk. Each `palm restart` gets a new one,
which replaces the current template only once its first worker is healthy.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import psutil

from palm.process.channel import Channel, Loaded, Needed, Replace
from palm.process.launch import Launch
from palm.process.options import EXIT_USAGE_ERROR
from palm.process.preload.startup import with_early_seed_watch
from palm.process.preload.template import NUMBER, SPENT
from palm.process.preload.temporary import remove_paths
from palm.process.terminal import say
from palm.process.worker import Worker, wait_for_child

FORK_TIMEOUT_S = 10.0
"""How long the supervisor blocks for a fork, which takes milliseconds, before it kills the template as frozen."""

_PR_SET_CHILD_SUBREAPER = 36


@dataclass(slots=True, eq=False)
class _Template:
    process: Worker
    restart: int
    """The id of the latest `palm restart` before the code was loaded, or 0."""
    workers: list[Worker] = field(default_factory=list)
    """The forks that may still be running."""
    is_spent: bool = False
    """Whether the template has refused to fork again."""

    @property
    def has_declined(self) -> bool:
        """Whether the program needs workers that load it themselves. The template then exits."""
        return self.process.loaded is not None and not self.process.loaded.can_fork

    async def clean_up(self) -> None:
        """Remove the program's temporary files once the template and all its workers have exited."""
        await self.process.wait_for_exit()
        for worker in self.workers:
            await worker.wait_for_exit()
        if self.process.loaded is not None and self.process.loaded.temporary_paths:
            await asyncio.to_thread(remove_paths, self.process.loaded.temporary_paths)
        await self.process.orphans_reported.wait()


class Templates:
    """The templates of one supervisor. Creating this object, on the event loop, starts the first."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._clean_ups: dict[_Template, asyncio.Task[None]] = {}
        self.is_stopped = False
        self._current = self._start(0)
        self._candidate: _Template | None = None

    async def wait_for_first(self) -> Loaded | int:
        """Return the first template's description of the server, or an exit code if it fails."""
        process = self._current.process
        await process.wait_until(lambda: process.loaded)
        if process.loaded is not None:
            return process.loaded
        code = await process.wait_for_exit()
        if not process.error and not self.is_stopped:  # otherwise it has printed its own error
            say(f"palm: the template {process.describe_failure()} while loading the program", logging.ERROR)
        return max(code, 1)

    async def fork(self, request: Replace | None, on_change: Callable[[], None]) -> Worker:
        """Start a worker, or raise OSError. If it is for a `request`, call `end_trial` once its outcome is known."""
        loop = asyncio.get_running_loop()
        started_at, worker = loop.time(), None
        while worker is None:  # a template is never spent before its first fork, so each round serves some caller
            template = self._choose(request.restart if request else 0)
            process = template.process
            left_s = started_at + request.timeout_s - loop.time() if request else None
            if not await process.wait_until(partial(_can_fork, process), left_s):
                assert request is not None
                process.send_signal(signal.SIGKILL)
                raise TimeoutError(f"its template did not load the program within {request.timeout_s:g} s")
            self._check_not_stopped()
            worker = None if template.is_spent else self._start_worker(template, on_change)
        worker.loading_s = worker.started_at - started_at
        return worker

    def end_trial(self, *, is_healthy: bool) -> bool:
        """Keep or discard a restart's new template, if there is one. Returns whether the current one has changed."""
        unused, self._candidate = self._candidate, None
        if unused is None:
            return False
        if is_healthy:
            self._current, unused = unused, self._current
        unused.process.send_signal(signal.SIGKILL)
        return is_healthy

    def stop(self) -> None:
        self.is_stopped = True
        for template in self._clean_ups:
            template.process.send_signal(signal.SIGKILL)  # it has nothing to finish

    async def aclose(self) -> None:
        self.stop()
        for template, clean_up in self._clean_ups.items():
            if all(worker.has_exited for worker in template.workers):  # otherwise the supervisor is failing
                await clean_up

    def _choose(self, restart: int) -> _Template:
        if restart not in (0, self._current.restart):
            self._candidate = self._start(restart)
            return self._candidate
        if self._current.is_spent:
            self._current = self._start(self._current.restart)
        elif (lost := self._current.process).has_exited and not self._current.has_declined:
            self._current = self._start(self._current.restart)
            say(
                f"palm: the template (pid {lost.pid}) {lost.describe_failure()}; a new one loads the code on disk",
                logging.WARNING,
            )
        return self._current

    def _start(self, restart: int) -> _Template:
        self._check_not_stopped()
        template = _Template(Worker.start(with_early_seed_watch(self._launch), role="template"), restart)
        self._clean_ups = {other: task for other, task in self._clean_ups.items() if not task.done()}
        self._clean_ups[template] = asyncio.create_task(template.clean_up())
        return template

    def _start_worker(self, template: _Template, on_change: Callable[[], None]) -> Worker | None:
        """Start a worker for a template that has loaded or exited. Returns None if the template is spent."""
        process = template.process
        if not process.has_exited:
            return _fork_worker(template, on_change)
        if not template.has_declined:
            # A restart can fail and keep the old workers, but a worker that has died must return.
            if process.exit_code != EXIT_USAGE_ERROR or template is self._candidate:
                raise ChildProcessError(f"its template {process.describe_failure()}")
            say("palm: starting a worker without preloading, because its template has failed", logging.WARNING)
        return Worker.start(self._launch, on_change=on_change)

    def _check_not_stopped(self) -> None:
        if self.is_stopped:
            raise ChildProcessError("the supervisor is stopping")


def _can_fork(process: Worker) -> bool:
    return process.loaded is not None and process.loaded.can_fork


def _fork_worker(template: _Template, on_change: Callable[[], None]) -> Worker | None:
    own_end, worker_end = socket.socketpair()
    with own_end, worker_end, _adopting_orphans() as expected:
        pid = _request_fork(template, own_end, worker_end)
        if pid == SPENT:
            template.is_spent = True
            return None
        expected.add(pid)
        channel = Channel(own_end.detach())
    channel.send(Needed())
    worker = Worker(pid, channel, partial(wait_for_child, pid), on_change)
    template.workers = [worker, *(other for other in template.workers if not other.has_exited)]
    return worker


def _request_fork(template: _Template, own_end: socket.socket, worker_end: socket.socket) -> int:
    with worker_end, socket.socket(fileno=os.dup(template.process.channel.fd)) as requests:
        socket.send_fds(requests, [NUMBER.pack(template.restart)], [worker_end.fileno()])
    own_end.settimeout(FORK_TIMEOUT_S)
    try:
        answer = own_end.recv(NUMBER.size)
    except TimeoutError:
        answer = b""
    if not answer:
        template.process.send_signal(signal.SIGKILL)
        raise ChildProcessError("its template does not answer")
    number: int = NUMBER.unpack(answer)[0]
    if number < 0 and number != SPENT:
        raise OSError(-number, os.strerror(-number))
    return number


@contextmanager
def _adopting_orphans() -> Iterator[set[int]]:
    """Become the parent of each descendant whose own parent exits during the block.

    The caller adds the pids for which it will wait to the set. Others, such as a daemon that a worker happens to start
    now, are reaped here. Adopting for longer would need a wait for any child, which takes the statuses of `subprocess`.
    """
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    expected = _child_pids()
    if prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)):
        raise OSError(ctypes.get_errno(), "this kernel refuses PR_SET_CHILD_SUBREAPER, so omit --preload")
    try:
        yield expected
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))
        for pid in _child_pids() - expected:
            threading.Thread(target=wait_for_child, args=(pid,), name="palm-orphan", daemon=True).start()


def _child_pids() -> set[int]:
    return {child.pid for child in psutil.Process().children()}
