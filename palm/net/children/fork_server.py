"""A fork server, which imports PALM once so that new processes start quickly.

Importing PALM takes half a second of CPU time, which adds up in tests that start many processes. The fork server must
not start threads, because a forked child does not inherit its parent's threads. Since user code might start threads,
the fork server is used only for PALM's own processes.
"""

from __future__ import annotations

import gc
import os
import signal
import site
import socket
import struct
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any
from weakref import finalize

from palm.net.system.parent_death import signal_on_parent_exit

_NUMBER = struct.Struct("!i")


class ForkedProcess:
    """A child process, with the methods of `subprocess.Popen` that PALM uses."""

    def __init__(self, status_socket: socket.socket) -> None:
        self._socket = status_socket
        """A socket on which the fork server sends the child's PID and later its exit code. The exit code is read with
        `MSG_PEEK`, so that it can be read more than once.
        """
        finalize(self, status_socket.close).atexit = False
        pid = status_socket.recv(_NUMBER.size, socket.MSG_WAITALL)
        if not pid:
            raise ChildProcessError("the fork server has exited: see its output for the reason")
        self.pid = _decode_number(pid)

    @property
    def returncode(self) -> int | None:
        return self.poll()

    def poll(self) -> int | None:
        """Return the exit code, or None while the process is running."""
        if not wait([self._socket], 0):
            return None
        return _decode_number(self._socket.recv(_NUMBER.size, socket.MSG_WAITALL | socket.MSG_PEEK))

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code. Raises TimeoutError."""
        wait([self._socket], timeout)
        code = self.poll()
        if code is None:
            raise TimeoutError(f"process {self.pid} has not ended within {timeout} s")
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless the process has already exited."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """A handle on a fork server process.

    `command` must start a program that reads a file descriptor number from its last argument and passes it to
    `run_fork_server`. The fork server and its children exit when `close` is called or when this process exits.
    """

    def __init__(self, command: Sequence[str], inherited: Sequence[int] = ()) -> None:
        self._requests, server_end = socket.socketpair()
        with server_end:
            self._process = subprocess.Popen(
                [*command, str(server_end.fileno())],
                env=environment_with_palm(),
                pass_fds=[server_end.fileno(), *inherited],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self, fds: Sequence[int]) -> ForkedProcess:
        """Fork a new child process, which receives copies of the descriptors `fds`. The first call blocks until the
        fork server has finished importing PALM.
        """
        status_socket, server_end = socket.socketpair()
        with server_end, suppress(BrokenPipeError):
            socket.send_fds(self._requests, [b"."], [server_end.fileno(), *fds])
        return ForkedProcess(status_socket)

    def close(self) -> None:
        """Stop the fork server and its children. Calling this method repeatedly is safe."""
        self._requests.close()
        self._process.wait()


def environment_with_palm() -> dict[str, str]:
    """Return environment variables that make a child process import the same copy of PALM as this process, even if that
    copy is not installed as a package.

    PALM's folder holds other packages too, so it is added to PYTHONPATH only if necessary, and as late as possible.
    """
    # Read the variables one at a time, because another thread may be changing the environment.
    variables = {name: value for name in os.environ if (value := os.environ.get(name)) is not None}
    paths = variables["PYTHONPATH"].split(os.pathsep) if variables.get("PYTHONPATH") else []
    root = Path(__file__).resolve().parents[3]
    searched = [*paths, *_site_folders()]
    first = next(
        (index for index, path in enumerate(searched) if os.path.isfile(os.path.join(path, "palm/__init__.py"))), None
    )
    # A relative entry means another folder to a child that starts elsewhere.
    if first is None or not os.path.isabs(searched[first]) or Path(searched[first]).resolve() != root:
        paths.insert(len(paths) if first is None else first, str(root))
    return {**variables, "PYTHONPATH": os.pathsep.join(paths)}


@cache
def _site_folders() -> list[str]:
    """Return the folders of installed packages that a new interpreter searches, including those in `.pth` files."""
    folders = []
    for folder in [site.getusersitepackages()] * bool(site.ENABLE_USER_SITE) + site.getsitepackages():
        folders.append(folder)
        for file in sorted(Path(folder).glob("*.pth")):
            with suppress(OSError):
                folders += filter(os.path.isabs, file.read_text(errors="replace").splitlines())
    return folders


def run_fork_server(requests: int) -> list[int]:
    """Run the fork server's loop, forking once for each request on the socket `requests`. This function returns only in
    a forked child. The return value is the file descriptors that were sent with the request for that child.
    """
    request_socket, (wakeup_reader, wakeup_writer), running = (
        socket.socket(fileno=requests),
        socket.socketpair(),
        dict[int, socket.socket](),
    )
    for sock in (wakeup_reader, wakeup_writer):
        sock.setblocking(False)
    signal.signal(signal.SIGCHLD, lambda *_: None)  # the wakeup fd needs a handler
    signal.set_wakeup_fd(wakeup_writer.fileno())
    server_pid = os.getpid()
    gc.collect()
    gc.freeze()  # otherwise a collection in a child would copy every shared page
    while True:
        ready: list[Any] = wait([request_socket, wakeup_reader])
        if wakeup_reader in ready:
            wakeup_reader.recv(4096)
            _reap_children(running)
        if request_socket in ready:
            _, fds, _, _ = socket.recv_fds(request_socket, 1, 16)
            if not fds:
                os._exit(0)
            requester = socket.socket(fileno=fds[0])
            pid = os.fork()
            if not pid:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for sock in (request_socket, wakeup_reader, wakeup_writer, requester, *running.values()):
                    sock.close()
                os.setsid()
                signal_on_parent_exit(server_pid, signal.SIGKILL)  # SIGKILL also ends a stopped process
                return fds[1:]
            for fd in fds[1:]:
                os.close(fd)
            running[pid] = requester
            _send_number(requester, pid)


def _reap_children(running: dict[int, socket.socket]) -> None:
    """Reap the children that have exited, and send each exit code to the process that requested that child."""
    while running:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        with running.pop(pid) as requester:
            _send_number(requester, os.waitstatus_to_exitcode(status))


def _send_number(requester: socket.socket, number: int) -> None:
    with suppress(OSError):  # the requester has gone
        requester.sendall(_NUMBER.pack(number))


def _decode_number(data: bytes) -> int:
    """Decode a PID or exit code sent by the fork server. Empty data means that the fork server has exited. Its children
    are killed when it exits, so this function returns `-SIGKILL` for empty data.
    """
    return int(_NUMBER.unpack(data)[0]) if data else -signal.SIGKILL
