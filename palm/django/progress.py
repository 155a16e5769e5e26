"""The progress of the running Django task."""

from __future__ import annotations

from typing import Any

from palm.runtime.user_code.envelope import CURRENT, current


def set_progress(value: Any) -> None:
    """Report the running task's progress, which the admin shows within about two seconds.

    The function is cheap enough for a tight loop. Outside a task, as in a view or a test, it does nothing.

    Args:
        value: Anything that can be encoded as up to 4 KiB of JSON.

    Raises:
        palm.errors.BadRequest: The value is too large.
        TypeError: The value cannot be encoded as JSON.
    """
    if CURRENT.get() is not None:
        current().set_progress(value)


def get_progress() -> Any:
    """Read the running task's progress. A later try starts with the last stored value, which is its checkpoint.

    Returns:
        The last value of `set_progress`, decoded from JSON. It is None if there is none, and outside a task.
    """
    return None if CURRENT.get() is None else current().progress
