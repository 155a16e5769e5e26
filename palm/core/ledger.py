"""A job's message counts. Each message is counted in exactly one state, so the counts of all states add up to the
number of messages sent.
"""

from __future__ import annotations

from typing import NamedTuple, Self

from palm.core.pickling import pickled_by_public_name


class Columns(NamedTuple):
    """The tuple fields of `Ledger`. `cancelled` is not a field, so that a ledger still unpacks into six values."""

    sent: int = 0
    delivered: int = 0
    failed: int = 0
    expired: int = 0
    dead_lettered: int = 0
    in_flight: int = 0


@pickled_by_public_name
class Ledger(Columns):
    """The message counts of a job, from `Job.ledger` or `Job.wait`. `sent` is the sum of `delivered`, `failed`,
    `expired`, `dead_lettered` and `in_flight`.

    Attributes:
        sent: Messages that have been read from the job's payloads.
        delivered: Messages that finished successfully.
        failed: Messages that failed, for example because the function raised or the job was cancelled.
        expired: Messages whose deadline passed.
        dead_lettered: Messages that PALM gave up on.
        in_flight: Messages that have not finished, or whose results you have not read.
        cancelled: How many of the failed messages were cancelled. The function may have run for a message even though
            the message was cancelled.
    """

    cancelled: int = 0

    @property
    def adds_up(self) -> bool:
        """Whether every sent message is accounted for: the ledger's other message counts must add up to `sent`. PALM
        checks this at the end of every job.
        """
        return self.sent == self.delivered + self.failed + self.expired + self.dead_lettered + self.in_flight

    def with_cancelled(self, count: int) -> Self:
        """Internal: set the number of cancelled messages, and return this ledger."""
        self.cancelled = count
        return self

    def all_taken(self) -> Self:
        """Internal: return the ledger of a finished job, with its unread results counted as delivered."""
        return self._replace(delivered=self.delivered + self.in_flight, in_flight=0)

    def _replace(self, **columns: int) -> Self:
        return super()._replace(**columns).with_cancelled(self.cancelled)

    def __str__(self) -> str:
        columns = self._asdict()
        if self.cancelled:
            columns["failed"] = f"{self.failed} ({self.cancelled} of them cancelled)"
        return "  ".join(f"{name.replace('_', ' ')} {count}" for name, count in columns.items())
