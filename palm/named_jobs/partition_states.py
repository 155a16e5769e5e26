"""Works out from a source's batches which of its partitions have been read to their ends, and since when."""

from __future__ import annotations

from typing import Any, Collection, Mapping

from palm.named_jobs.connector import RecordBatch
from palm.named_jobs.progress import CaughtUp

PartitionStates = dict[Any, CaughtUp | None]
"""The state of each partition. None means that it may have unread records."""


def reported_ends(batch: RecordBatch) -> dict[Any, bool]:
    """Return whether each partition that a batch mentions is at its end. One that only its records mention is."""
    ends = {record.partition: True for record in batch.records.values() if record.partition is not None}
    return ends | dict(batch.partitions)


def states_after(
    ends: Mapping[Any, bool], active: Collection[Any], known: PartitionStates, newly_caught_up: CaughtUp
) -> PartitionStates:
    """Return the states of the partitions in `ends` after a batch that had records of the `active` ones."""
    states: PartitionStates = {}
    for partition, is_at_end in ends.items():
        if not is_at_end:
            states[partition] = None
        elif partition in active:
            states[partition] = newly_caught_up
        else:  # its silence continues
            states[partition] = known.get(partition) or newly_caught_up
    return states
