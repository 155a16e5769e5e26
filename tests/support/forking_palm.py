"""The `palm` command, with forks instead of new interpreters as its workers and its `process=True` children.

Before the command loads anything, it forks a template process. For each new process, the template forks twice and the
command adopts the orphan. The new process is therefore the command's own child, as in production, and loads the user's
program from disk. Tests start this script through `tests.support.forking_cluster`.
"""

from __future__ import annotations

import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
import time

from tests.support.forked_main import renumber, reopen_streams, run_program
from tests.support.unused_grpc import keep_inherited_grpc

PALM = [sys.executable, "-P", "-m", "palm"]
CHILD = [sys.executable, "-P", "-m", "palm.cli.child"]
PR_SET_CHILD_SUBREAPER = 36
LIBC = ctypes.cdll.LoadLibrary(None)  # tests/support/mac hides `prctl` only from `ctypes.CDLL`, which PALM uses


class Popen(subprocess.Popen):
    """Gets PALM's own processes from the template, and starts other programs as usual."""

    template: socket.socket
    lock = threading.Lock()

    def _execute_child(self, args, executable, preexec_fn, close_fds, pass_fds, cwd, env, *others):
        if list(args[:4]) not in (PALM, CHILD):
            return super()._execute_child(args, executable, preexec_fn, close_fds, pass_fds, cwd, env, *others)
        pipes = stdin, _, _, stdout, _, stderr = others[3:9]
        fds = {number: number if fd == -1 else fd for number, fd in enumerate((stdin, stdout, stderr))}
        fds |= {fd: fd for fd in pass_fds}
        request = json.dumps([args, list(fds), os.path.abspath(cwd or "."), dict(env or os.environ)])
        with self.lock:
            LIBC.prctl(PR_SET_CHILD_SUBREAPER, 1)
            socket.send_fds(self.template, [request.encode()], list(fds.values()))
            self.pid, self._child_created = int(self.template.recv(16)), True
            assert self.template.recv(16) == b"adopted"
            LIBC.prctl(PR_SET_CHILD_SUBREAPER, 0)
        self._close_pipe_fds(*pipes)


def run_template(requests: socket.socket) -> list[str]:
    """Fork a process for each request, until the command exits. Returns only in a new process, with its command."""
    os.closerange(3, requests.fileno())
    os.closerange(requests.fileno() + 1, 1024)
    while True:
        request, fds, _, _ = socket.recv_fds(requests, 1 << 18, 16)
        if not request:
            os._exit(0)
        if not os.fork():
            break
        os.wait()
        requests.send(b"adopted")
        for fd in fds:
            os.close(fd)
    first_parent = os.getpid()
    if pid := os.fork():
        requests.send(b"%d" % pid)
        os._exit(0)
    requests.close()
    os.setsid()
    while os.getppid() == first_parent:
        time.sleep(0.001)
    words, numbers, folder, variables = json.loads(request)
    renumber(fds, numbers)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    reopen_streams()
    keep_inherited_grpc()
    return words


def main() -> None:
    del sys.path[0]
    words = [*PALM, *sys.argv[1:]]
    can_adopt = hasattr(LIBC, "prctl")  # not on macOS
    while can_adopt and words[:4] == PALM:  # a worker needs a template of its own
        Popen.template, requests = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            requests.close()
            subprocess.Popen = Popen
            break
        Popen.template.close()
        words = run_template(requests)
    run_program(words)


if __name__ == "__main__":
    main()
