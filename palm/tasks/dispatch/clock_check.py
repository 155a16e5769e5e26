"""`ClockCheck`, which warns if a dispatcher's clock differs from PostgreSQL's.

Each process compares the times in the journal with its own clock, so one wrong clock expires or delays others' tasks.
"""

from __future__ import annotations

import logging
import time

from palm.ports.journal import Journal
from palm.runtime.logs.handler_errors import printing_handler_errors

MAX_DIFFERENCE_S = 3.0

_NOW = "SELECT CAST(EXTRACT(EPOCH FROM clock_timestamp()) AS DOUBLE PRECISION)"

log = logging.getLogger("palm.server")


class ClockCheck:
    def __init__(self, machine: str) -> None:
        self.is_due = True
        """Set this after a lost connection, because the next one may lead to another server."""
        self._machine = machine
        self._has_warned = False

    def run(self, journal: Journal) -> None:
        if journal.dialect == "postgresql":
            asked_at = time.time()
            [[(database_at,)]] = journal.read([(_NOW, ())])
            # The database has read its clock at some time during the request, however slow that was.
            with printing_handler_errors():
                self._report(journal, ahead_s=asked_at - database_at, behind_s=database_at - time.time())
        self.is_due = False

    def _report(self, journal: Journal, ahead_s: float, behind_s: float) -> None:
        difference_s = max(ahead_s, behind_s)
        differs = difference_s > MAX_DIFFERENCE_S
        if differs and not self._has_warned:
            direction, effect = "ahead of", "expire or start tasks early"
            if behind_s > ahead_s:
                direction, effect = "behind", "start tasks late or after their expiry"
            log.warning(
                "the clock of %s is %.0f s %s that of the journal %s, so this worker may %s: synchronize the clocks",
                *(self._machine, difference_s, direction, journal.url, effect),
            )
        self._has_warned = differs
