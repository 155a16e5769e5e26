"""Makes a `palm` command exit when the `palm` command that started it exits."""

from __future__ import annotations

import os
import signal

PARENT = "PALM_PARENT"
"""The environment variable with the parent's pid."""


def end_with_parent() -> None:
    """If another `palm` command started this process, arrange for this process to receive SIGTERM when that parent
    exits.

    The child calls this function at startup, instead of the parent using `preexec_fn`. Running Python code between fork
    and exec would also run gRPC's fork handlers, which crash.
    """
    parent = os.environ.pop(PARENT, "")  # not meant for this process's own children
    if parent:
        from palm.net.system.parent_death import (
            signal_on_parent_exit,  # imported late, because most commands have no such parent
        )

        signal_on_parent_exit(int(parent), signal.SIGTERM)
