"""Tells the user when running a failed batch again, one message at a time, has achieved nothing.

An application error of a batch may belong to one message, so a function with `retries` runs each message again alone.
If the error was meant for the whole batch, as a 429 is, that multiplies the calls. Only the function's author knows
which it was, so PALM gives advice instead of guessing.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from palm.core.message import Failure


@dataclass(eq=False, slots=True)
class RerunTally:
    """The outcomes of the messages of one failed batch. They share this object, and it goes away with them."""

    size: int
    status: int = 0
    """The status of the first application error."""
    with_status: int = 0


class FutileReruns:
    """Logs the advice for one function, once."""

    def __init__(self, server: str, function: str) -> None:
        self._stage = f"{server}.{function}"
        self._has_advised = False

    def on_outcome(self, tally: RerunTally, outcome: object) -> None:
        """Count the outcome of a message that has run alone."""
        if self._has_advised or not isinstance(outcome, Failure) or not outcome.status:
            return
        tally.status = tally.status or outcome.status
        tally.with_status += outcome.status == tally.status
        if tally.with_status == tally.size > 1:
            self._has_advised = True
            logging.getLogger("palm.server").warning(
                "%s raised an application error for a batch, so its %d messages ran again one by one, and each failed "
                "with status %d; if that error is meant for the whole batch, avoid these calls by naming the errors to "
                "retry, as in retry_on=ConnectionError",
                self._stage,
                tally.size,
                tally.status,
            )
