"""Builds the batches for later stages when a message has many results or the route branches.

The common case, with one result per message and a single next stage, bypasses this module.
"""

from __future__ import annotations

from typing import Iterator, Sequence

from palm.core.delivery.parts import divide
from palm.core.message import Header, Payload, Split, Status
from palm.core.route import branches_after, stage_after

CHUNK_RESULTS = 2_048
"""The number of results that are sent in one chunk. One message can have up to 65,536 results, and sending all of them
at once would delay other messages.
"""

Columns = tuple[list[int], list[Payload], list[int]]
"""Three lists of equal length that hold the ids, payloads and statuses of some messages, in the same order."""


def targets_of(header: Header) -> list[int]:
    """Return the default destinations of this stage's results: the next stage, or the first stage of each branch."""
    branches = branches_after(header.route, header.stage)
    return [branch.first for branch in branches] or [stage_after(header.route, header.stage)]


def spread(
    header: Header, items: Sequence[int], payloads: Sequence[Payload], statuses: Sequence[int]
) -> Iterator[dict[Header, Columns]]:
    """Yield the results of the messages in order, in chunks of about `CHUNK_RESULTS` results. Within a chunk, the
    results are grouped by their outgoing header.

    A message that produced no result skips any branches of the route, and goes directly to the stage that joins the
    branches.
    """
    chunk: dict[Header, Columns] = {}
    next_header = header.at_stage(stage_after(header.route, header.stage))
    size = 0
    for item, payload, status in zip(items, payloads, statuses, strict=True):
        if not isinstance(payload, Split):
            _put(chunk, next_header.for_item(item), [item], [payload], status)
            continue
        results = payload.results
        for first in range(0, len(results), CHUNK_RESULTS):
            if size >= CHUNK_RESULTS:
                yield chunk
                chunk, size = {}, 0
            chunk_results = results[first : first + CHUNK_RESULTS]
            size += len(chunk_results)
            parts = divide(item, header.stage, payload.fork, len(results), range(first, first + len(chunk_results)))
            for stage in dict.fromkeys(stage for stage, _ in chunk_results):
                indices = [index for index, (target, _) in enumerate(chunk_results) if target == stage]
                outgoing = header.at_stage(stage).for_item(parts[0])
                _put(chunk, outgoing, [parts[i] for i in indices], [chunk_results[i][1] for i in indices], Status.OK)
    yield chunk


def _put(chunk: dict[Header, Columns], header: Header, items: list[int], payloads: list[Payload], status: int) -> None:
    columns = chunk.setdefault(header, ([], [], []))
    columns[0].extend(items)
    columns[1].extend(payloads)
    columns[2].extend([status] * len(items))
