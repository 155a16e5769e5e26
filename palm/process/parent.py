"""A `palm` command that another one has started ends with it."""

from __future__ import annotations

import os
import signal

PARENT = "PALM_PARENT"
"""The environment variable with the parent's pid."""


def end_with_parent() -> None:
    """If this process is such a child, have the kernel send it SIGTERM when its parent is gone. Called at its start and
    not between fork and exec: a fork that runs Python code would also run gRPC's, which does not survive it."""
    parent = os.environ.pop(PARENT, "")  # not meant for children of its own
    if parent:
        from palm.net.system.parent_death import (
            end_with,  # most commands have no such parent, and start sooner without it
        )

        end_with(int(parent), signal.SIGTERM)
