"""Lets one event of a stream's request fail like a message of its own, without calling the function for it again.

The request that contains the event succeeds, and its reply carries the event's error. The client then sends the event
alone with that error, which counts as its first try. From there, retries and statistics are those of any message.
"""

from __future__ import annotations

from collections.abc import Callable

from palm.wire.streams import FailedTry


class DeferError(Exception):
    """Tells the `Runner` to log `error`, but to make the result of `reply_with` the message's outcome."""

    def __init__(self, error: BaseException, reply_with: Callable[[FailedTry], object]) -> None:
        super().__init__(error)
        self.error = error
        self.reply_with = reply_with


class ResumeError(Exception):
    """Tells the `Runner` that the message's first try has already failed."""

    def __init__(self, failed_try: FailedTry) -> None:
        super().__init__()
        self.failed_try = failed_try
