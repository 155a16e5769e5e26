"""Makes a `palm` child process exit when its parent `palm` process exits."""

from __future__ import annotations

import os
import signal

PARENT = "PALM_PARENT"
"""The environment variable with the parent's pid."""


def end_with_parent() -> None:
    """If another `palm` command started this process, arrange for this process to receive SIGTERM when that parent
    exits.

    The child process calls this function itself at startup. The parent does not run it through the `preexec_fn`
    argument of `subprocess.Popen`. Using `preexec_fn` would run gRPC's fork handlers between fork and exec, and those
    handlers crash.
    """
    parent = os.environ.pop(PARENT, "")  # not meant for this process's own children
    if parent:
        from palm.net.system.parent_death import (
            signal_on_parent_exit,  # imported late, because most commands have no such parent
        )

        signal_on_parent_exit(int(parent), signal.SIGTERM)
