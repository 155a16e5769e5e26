"""Starts processes quickly: a fork server imports what they need, and each process begins as a copy of it.

A new Python process needs half a second of processor time to import PALM, which matters to tests that start many. The
fork server must not start threads, as a copy would not have them. So it is only for PALM's own processes.
"""

from __future__ import annotations

import gc
import os
import signal
import socket
import struct
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

from palm.net.system.parent_death import end_with

_NUMBER = struct.Struct("!i")


class Forked:
    """A child process, with the methods of `subprocess.Popen` that PALM uses."""

    def __init__(self, end: socket.socket) -> None:
        self._end = end
        """A pipe that gives the child's pid, and then its exit code. The code stays there for all who wait."""
        pid = end.recv(_NUMBER.size, socket.MSG_WAITALL)
        if not pid:
            raise ChildProcessError("the fork server has ended: what it printed says why")
        self.pid = _number(pid)

    @property
    def returncode(self) -> int | None:
        return self.poll()

    def poll(self) -> int | None:
        """The exit code, or None while it runs."""
        if not wait([self._end], 0):
            return None
        return _number(self._end.recv(_NUMBER.size, socket.MSG_WAITALL | socket.MSG_PEEK))

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code. Raises TimeoutError."""
        wait([self._end], timeout)
        code = self.poll()
        if code is None:
            raise TimeoutError(f"process {self.pid} has not ended within {timeout} s")
        return code

    def send_signal(self, number: int) -> None:
        """Does nothing if the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """`command` starts a program that calls `forked`; a descriptor is appended to its arguments. The fork server ends
    with `close`, or with the process that started it, and its children end with it."""

    def __init__(self, command: Sequence[str], inherited: Sequence[int] = ()) -> None:
        self._requests, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [*command, str(theirs.fileno())],
                env=importable(),
                pass_fds=[theirs.fileno(), *inherited],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self, fds: Sequence[int]) -> Forked:
        """Start a child, which gets copies of `fds`. The first start waits for the imports."""
        ours, theirs = socket.socketpair()
        with theirs, suppress(BrokenPipeError):
            socket.send_fds(self._requests, [b"."], [theirs.fileno(), *fds])
        return Forked(ours)

    def close(self) -> None:
        """End it with its children. May be repeated."""
        self._requests.close()
        self._process.wait()


def importable() -> dict[str, str]:
    """The environment for a child, with the path of the PALM that runs here, so that it need not be installed."""
    here = str(Path(__file__).resolve().parents[3])
    paths = [here, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    # One by one: another thread may change the environment meanwhile.
    known = {name: value for name in os.environ if (value := os.environ.get(name)) is not None}
    return {**known, "PYTHONPATH": os.pathsep.join(dict.fromkeys(paths))}


def forked(requests: int) -> list[int]:
    """Serve the ForkServer at the other end. Only returns in each child, with the child's descriptors."""
    asked, (woken, wakes), running = socket.socket(fileno=requests), socket.socketpair(), dict[int, socket.socket]()
    for one in (woken, wakes):
        one.setblocking(False)
    signal.signal(signal.SIGCHLD, lambda *_: None)  # without a handler it wakes nobody
    signal.set_wakeup_fd(wakes.fileno())
    us = os.getpid()
    gc.collect()
    gc.freeze()  # a collection in a child, the last one too, would copy every page that it shares with us
    while True:
        ready: list[Any] = wait([asked, woken])
        if woken in ready:
            woken.recv(4096)
            _bury(running)
        if asked in ready:
            _, fds, _, _ = socket.recv_fds(asked, 1, 16)
            if not fds:
                os._exit(0)
            asker = socket.socket(fileno=fds[0])
            pid = os.fork()
            if not pid:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for one in (asked, woken, wakes, asker, *running.values()):
                    one.close()
                os.setsid()
                end_with(us, signal.SIGKILL)  # also when it is stopped
                return fds[1:]
            for fd in fds[1:]:
                os.close(fd)
            running[pid] = asker
            _say(asker, pid)


def _bury(running: dict[int, socket.socket]) -> None:
    """Tell who asked for them how children have ended."""
    while running:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        with running.pop(pid) as asker:
            _say(asker, os.waitstatus_to_exitcode(status))


def _say(asker: socket.socket, number: int) -> None:
    with suppress(OSError):  # nobody wants to know any more
        asker.sendall(_NUMBER.pack(number))


def _number(data: bytes) -> int:
    """Read a number. If the fork server has ended, so have its children."""
    return int(_NUMBER.unpack(data)[0]) if data else -signal.SIGKILL
