"""Delivers the outcomes of messages to the code that opened a job, and updates the job's statistics."""

from __future__ import annotations

from typing import Sequence

from palm.core.client.jobs import JobState
from palm.core.effect import Deliver
from palm.core.message import Payload, Status, results_bytes
from palm.core.overload import decode_overloaded


def deliver(
    job: JobState, sequences: Sequence[int], payloads: list[Payload], statuses: Sequence[int] | None
) -> Deliver:
    counts = job.counts
    if statuses is None or not any(statuses):
        statuses = None
        ok = len(sequences)
    else:
        if Status.EMPTY in statuses:
            # The caller sees "no result" as an empty tuple of results.
            payloads = [() if status == Status.EMPTY else payloads[i] for i, status in enumerate(statuses)]
            statuses = [Status.MANY if status == Status.EMPTY else status for status in statuses]
        ok = sum(1 for status in statuses if status in (Status.OK, Status.MANY))
        expired = [payload for payload, status in zip(payloads, statuses, strict=True) if status == Status.EXPIRED]
        counts.expired += len(expired)
        counts.overloaded += sum(decode_overloaded(payload) is not None for payload in expired)
        counts.dead_lettered += sum(1 for status in statuses if status == Status.DEAD_LETTERED)
        counts.failed += sum(
            1 for status in statuses if status in (Status.FAILED, Status.CANCELLED, Status.UNKNOWN_FATE)
        )
    size = sum(map(len, payloads)) if statuses is None else sum(map(results_bytes, payloads, statuses))
    job.usage.add_outcomes(len(sequences), ok, size)
    job.window.record_results(len(sequences), size)
    return Deliver(job.id.number, sequences, payloads, None if statuses is None else list(statuses))
