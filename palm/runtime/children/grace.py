"""The time that a cancelled function in a child process has, before it is killed or interrupted."""

from __future__ import annotations

from palm.runtime.user_code.envelope import CLEANUP_NS

NOTICE_CANCELLATION_NS = 300_000_000
"""How long the function has to notice its cancellation."""


class Grace:
    """Gives one call a moment to notice its cancellation, and then `CLEANUP_NS` from each sign that it is cleaning up.

    Only waits for nested calls repeat that sign, and `palm.server.cancellation.BlockingWait` limits them.
    """

    def __init__(self) -> None:
        self.cancelled_at: int | None = None
        self.cleaning_up_at: int | None = None

    def is_running(self, now: int, *, is_streaming: bool = False) -> bool:
        """Return whether the function may still stop by itself. A generator needs time to reach its next `yield`."""
        if self.cancelled_at is None:
            return False
        if self.cleaning_up_at is not None:
            return now < self.cleaning_up_at + CLEANUP_NS
        return now < self.cancelled_at + (CLEANUP_NS if is_streaming else NOTICE_CANCELLATION_NS)
