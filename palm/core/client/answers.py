"""Filters the results that a client receives. Late and duplicate results are dropped, and the parts of a split message
are buffered until all of them have arrived.
"""

from __future__ import annotations

from typing import Sequence

from palm.core.client.jobs import JobState
from palm.core.client.part_buffer import NoResult, part_ends
from palm.core.delivery.parts import PartRange, sibling_runs
from palm.core.message import Batch, Payload, Status, select_outcomes

REJECTED = (Status.BUSY, Status.AWAY)
"""The statuses with which a server instance rejects a message. A rejected message has not ended, and the client must
resend it.
"""


def new_outcomes(job: JobState, batch: Batch) -> tuple[Sequence[int], list[Payload], list[int] | None]:
    """Return the outcomes in the batch that belong to unfinished messages, at most one per message. Count all other
    outcomes in the batch as duplicates.
    """
    sequences, payloads, statuses = batch.sequences, batch.payloads, batch.statuses
    are_unique = isinstance(sequences, range) or len(set(sequences)) == len(sequences)
    if not are_unique or len(job.open_messages.filter_open(sequences)) < len(sequences):
        first: dict[int, int] = {}
        for i, sequence in enumerate(sequences):
            if sequence in job.open_messages:
                first.setdefault(sequence, i)
        job.counts.duplicates += len(sequences) - len(first)
        return select_outcomes(sequences, payloads, statuses, list(first.values()))
    return sequences, payloads, statuses


def without_stale_rejections(
    job: JobState, batch: Batch, sequences: Sequence[int], payloads: list[Payload], statuses: list[int]
) -> tuple[Sequence[int], list[Payload], list[int]]:
    """Filter out rejections that refer to an earlier delivery attempt of a message. Such a rejection is out of date,
    because the message has since been resent and may be running.

    A rejection can have a higher attempt number than the client's latest attempt, because a server also increments the
    attempt number when it resends a rejected message.
    """
    attempts = dict(zip(batch.sequences, batch.attempts or [1] * len(batch), strict=True))
    indices = [
        i
        for i, sequence in enumerate(sequences)
        if statuses[i] not in REJECTED or attempts[sequence] >= job.open_messages[sequence].attempt
    ]
    return [sequences[i] for i in indices], [payloads[i] for i in indices], [statuses[i] for i in indices]


def completed_split_messages(job: JobState, batch: Batch) -> tuple[list[int], list[Payload], list[int] | None]:
    """Buffer the received parts of split messages. Return each message for which all parts have now arrived, and each
    message for which a part was rejected.

    If any part of a message is rejected, the whole message is resent.
    """
    outcomes: dict[int, tuple[Payload, int]] = {}
    for siblings, ends in sibling_runs(batch.sequences, part_ends(batch)):
        sequence = siblings.sequence
        if sequence not in job.open_messages or sequence in outcomes:
            job.counts.duplicates += len(ends)
        elif batch.statuses and (rejected := [end for end in ends if type(end) is NoResult and end.status in REJECTED]):
            outcomes[sequence] = rejected[0].payload, rejected[0].status
            for position, end in zip(siblings.positions, ends, strict=True):
                if type(end) is not NoResult or end.status not in REJECTED:  # the next attempt need not repeat it
                    job.add_parts(PartRange(sequence, siblings.group, range(position, position + 1)), [end])
        elif (outcome := job.add_parts(siblings, ends)) is not None:
            outcomes[sequence] = outcome
    return list(outcomes), [outcome[0] for outcome in outcomes.values()], [outcome[1] for outcome in outcomes.values()]
