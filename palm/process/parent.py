"""Makes a `palm` command exit when the `palm` command that started it does."""

from __future__ import annotations

import os
import signal

PARENT = "PALM_PARENT"
"""The environment variable with the parent's pid."""


def end_with_parent() -> None:
    """If this process has a `palm` parent, ask the kernel for SIGTERM when the parent exits.

    This runs at startup instead of between fork and exec. Running Python code after a fork would also run gRPC's fork
    handlers, which crash.
    """
    parent = os.environ.pop(PARENT, "")  # not meant for this process's own children
    if parent:
        from palm.net.system.parent_death import (
            end_with,  # imported late, because most commands have no such parent
        )

        end_with(int(parent), signal.SIGTERM)
