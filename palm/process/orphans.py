"""Warns of the processes that a worker has left running in its process group.

They are not killed, because a program may start one on purpose. PALM's own child processes have their own groups.
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress

from palm.core.text.printable import printable
from palm.process.terminal import say

GRACE_S = 1.0
"""How long they get to notice the worker's exit, as the helper processes of `multiprocessing` do."""

POLL_INTERVAL_S = 0.1
MAX_LISTED = 20


def warn_of_orphans(worker_pid: int) -> None:
    """Call this once the worker has exited. It blocks for up to `GRACE_S`, but only if the group is not empty."""
    until = time.monotonic() + GRACE_S
    while (orphans := _members_of(worker_pid)) and time.monotonic() < until:
        time.sleep(POLL_INTERVAL_S)
    if not orphans:
        return
    listed = ", ".join(orphans[:MAX_LISTED])
    if len(orphans) > MAX_LISTED:
        listed += f" and {len(orphans) - MAX_LISTED} more"
    say(
        f"palm: the worker with pid {worker_pid} has exited, but its subprocesses are still running: {listed}. A task "
        "that runs again can overlap with them, even with a key. Give the function process=True, so that they end "
        "with it",
        logging.WARNING,
    )


def _members_of(group: int) -> list[str]:
    """Describe the living processes of a group, without their arguments, which may hold secrets."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:  # the usual case
        return []
    except PermissionError:  # they run as another user
        pass
    import psutil

    members = []
    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):  # it has just exited
            if os.getpgid(pid) == group and (process := psutil.Process(pid)).status() != psutil.STATUS_ZOMBIE:
                command = process.name().partition(" ")[0]  # a process can put its arguments into its title
                members.append(f"pid {pid} ({printable(command)})")
    return members
