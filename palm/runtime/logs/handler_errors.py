"""Keeps a failing log handler from stopping the code that logs."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def printing_handler_errors() -> Iterator[None]:
    """Print an exception instead of raising it, as `logging` does for its own handlers, but not for a user's."""
    try:
        yield
    except Exception:  # such as a handler that posts to a service that is down
        if logging.raiseExceptions:
            with suppress(OSError, ValueError):  # stderr may be closed
                traceback.print_exc()
