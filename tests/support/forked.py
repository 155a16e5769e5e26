"""`subprocess.run` and `Popen` for Python programs, which start in a fork of a process that has already imported PALM.

A fork takes a tenth of the CPU time of a new interpreter. The command must be `sys.executable`, optionally `-P`, and a
script, `-c` or `-m`. The program always gets a session of its own, and is killed when the tests exit. Use `subprocess`
to test imports, interpreter shutdown, or variables that Python reads at startup, such as `PYTHONHASHSEED`.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress

from palm.net.children.fork_server import ForkedProcess, ForkServer

HostNamespace = tuple[str, str]
"""A network namespace and the name of the host that it represents."""

_SIMULATES = re.compile(r"-m pytest|import pytest|palm simulate|palm\.(testing|lab|scenario|sim)\b|planted")

fork_servers: dict[str, ForkServer] = {}
"""The key says what each one imports. `functools.cache` would lose them, because `explore` clears caches."""


def fork(
    command: Sequence[object],
    fds: Mapping[int, int],
    cwd: object = None,
    env: Mapping[str, str] | None = None,
    host: HostNamespace | None = None,
) -> ForkedProcess:
    """Start a Python program. `fds` maps each of its descriptor numbers to a descriptor of this process."""
    words = [str(word) for word in command]
    assert words[0] == sys.executable, f"{words[0]} is not this Python"
    kind = "simulator" if _SIMULATES.search(" ".join(words)) else "cluster"
    if kind not in fork_servers:
        fork_servers[kind] = ForkServer([sys.executable, "-P", "-m", "tests.support.forked_main", kind])
    with tempfile.TemporaryFile("w+") as request:
        variables = dict(os.environ if env is None else env)
        folder = os.path.abspath(str(cwd or "."))
        json.dump([words, list(fds), folder, variables, host, os.getpid()], request, default=str)
        request.seek(0)
        return fork_servers[kind].start([request.fileno(), *fds.values()])


class Popen(subprocess.Popen):
    def _execute_child(self, args, executable, preexec_fn, close_fds, pass_fds, cwd, env, *others):
        assert preexec_fn is None, "a forked program cannot run a function of this process"
        pipes = stdin, _, _, stdout, _, stderr = others[3:9]
        streams = {number: number if fd == -1 else fd for number, fd in enumerate((stdin, stdout, stderr))}
        self._forked = fork(args, streams | {fd: fd for fd in pass_fds}, cwd, env)
        self.pid, self._child_created = self._forked.pid, True
        self._close_pipe_fds(*pipes)

    def __del__(self):
        """The fork server reaps the process."""

    def _internal_poll(self):
        self.returncode = self._forked.poll()
        return self.returncode

    def _wait(self, timeout):
        with suppress(TimeoutError):
            self._forked.wait(timeout)
        if self.poll() is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode


def run(command, *, input=None, capture_output=False, timeout=None, check=False, **options):
    if input is not None:
        options["stdin"] = subprocess.PIPE
    if capture_output:
        options["stdout"] = options["stderr"] = subprocess.PIPE
    with Popen(command, **options) as process:
        try:
            stdout, stderr = process.communicate(input, timeout)
        finally:
            process.kill()
    done = subprocess.CompletedProcess(command, process.returncode, stdout, stderr)
    if check:
        done.check_returncode()
    return done
