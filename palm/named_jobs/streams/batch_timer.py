"""Times a stream's batches without the journal's round trips, which a smaller batch would not save."""

from __future__ import annotations

import time
from math import inf

from palm.named_jobs.sender_context import SenderContext

MAX_ROUND_TRIPS = 20
"""How many round trips a batch may wait for: those of its reads, and of up to two commits."""

MIN_WAIT_S = 0.05
"""A wait for the journal that is shorter than this is not worth measuring the round trip for."""

PROBE_INTERVAL_S = 10.0
"""How long a measurement of the round trip is used. A failover can change it."""


class BatchTimer:
    """Times one batch after another, on the sender's thread."""

    def __init__(self, job: SenderContext) -> None:
        self._job = job
        self._round_trip_s = 0.0
        self._probed_at = -inf
        self.start()

    def start(self) -> None:
        self._started_at = time.monotonic()
        self._earlier_wait_s = self._job.journal_wait_s()

    def work_s(self) -> float:
        """Return the time since `start` that was not spent waiting for the journal."""
        return time.monotonic() - self._started_at - self._wait_s()

    def stop(self) -> float:
        """Return the batch's duration without its round trips.

        The rest of the journal's time counts, because it grows with the batch, as when a sink's table has a trigger.
        """
        elapsed_s = time.monotonic() - self._started_at
        wait_s = self._wait_s()
        if wait_s >= MIN_WAIT_S and time.monotonic() - self._probed_at >= PROBE_INTERVAL_S:
            self._probe()
        return elapsed_s - min(wait_s, MAX_ROUND_TRIPS * self._round_trip_s)

    def _probe(self) -> None:
        self._probed_at = time.monotonic()
        self._job.journal.read([])
        self._round_trip_s = time.monotonic() - self._probed_at

    def _wait_s(self) -> float:
        return self._job.journal_wait_s() - self._earlier_wait_s
