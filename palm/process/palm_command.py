"""Starts `palm` commands as child processes that do not outlive the current process.

Each child runs in its own Unix session, so Ctrl-C reaches only the parent. The parent then stops its children in the
right order. If the parent is killed, the children exit automatically.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from typing import IO

from palm.net.children.fork_server import environment_with_palm
from palm.process.parent import PARENT

STOP_TIMEOUT_S = 10.0
"""How many seconds a child process may take to shut down gracefully before it is killed."""


def command(*arguments: str) -> list[str]:
    """Return the command line that runs `palm ARGUMENTS` with this interpreter. The command ignores any `palm.py` in
    the current directory.
    """
    return [sys.executable, "-P", "-m", "palm", *arguments]


def environment() -> dict[str, str]:
    """Return the environment variables for a child process. They give the child this process's PID and the path from
    which to import PALM.
    """
    return {**environment_with_palm(), PARENT: str(os.getpid())}


def start(*arguments: str, stdout: int | IO[bytes] | None = None, stderr: int | IO[bytes] | None = None) -> Child:
    """Start `palm ARGUMENTS`."""
    return subprocess.Popen(
        command(*arguments),
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
    )


Child = subprocess.Popen[bytes]


def stop(children: list[Child]) -> None:
    """Ask all children to exit, wait for them, and kill those that take too long."""
    for child in children:
        child.send_signal(signal.SIGTERM)  # does nothing if it has exited
    for child in children:
        try:
            child.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()
