"""Builds the batches for later stages when a message has many results or the route branches.

The common case, with one result per message and a single next stage, bypasses this module.
"""

from __future__ import annotations

from collections import defaultdict
from operator import itemgetter
from typing import Iterator, Sequence

from palm.core.delivery.parts import Part, concatenate_ids, divide
from palm.core.message import Header, Payload, PayloadForm, Split
from palm.core.route import branches_after, stage_after

CHUNK_RESULTS = 2_048
"""The number of results that are sent in one chunk. One message can have up to 65,536 results, and sending all of them
at once would delay other messages.
"""

MAX_PACKED_BYTES = 1024 * 1024
"""The limit on the results of one message that are sent to a reduce server as one payload. Larger results travel as
parts, so that they do not delay other messages.
"""

Columns = tuple[Sequence[int], list[Payload], list[int]]
"""Three columns of equal length that hold the ids, payloads and statuses of some messages, in the same order."""

_Chunk = dict[tuple[int, bool, bool], Columns]
"""Results by their destination stage, by whether they are parts, and by whether they are packed."""


def targets_of(header: Header) -> list[int]:
    """Return the default destinations of this stage's results: the next stage, or the first stage of each branch."""
    branches = branches_after(header.route, header.stage)
    return [branch.first for branch in branches] or [stage_after(header.route, header.stage)]


def spread(
    header: Header, items: Sequence[int], payloads: Sequence[Payload], statuses: Sequence[int], *, may_pack: bool
) -> Iterator[dict[Header, Columns]]:
    """Yield the results of the messages in order, in chunks of about `CHUNK_RESULTS` results. Within a chunk, the
    results are grouped by their outgoing header.

    A message that produced no result skips any branches of the route, and goes directly to the stage that joins the
    branches. If `may_pack` is true, the results of a message stay together as one payload (`PayloadForm.PARTS`).
    """
    chunk: _Chunk = defaultdict(lambda: ([], [], []))
    next_stage = stage_after(header.route, header.stage)
    size = 0
    for item, payload, status in zip(items, payloads, statuses, strict=True):
        if not isinstance(payload, Split):
            _put(chunk, next_stage, [item], [payload], status)
            continue
        count = len(payload.results)
        is_packed = may_pack and sum(map(len, map(itemgetter(1), payload.results))) <= MAX_PACKED_BYTES
        step = count if is_packed else CHUNK_RESULTS
        for first in range(0, count, step):
            if size >= CHUNK_RESULTS:
                yield _with_headers(header, chunk)
                chunk.clear()
                size = 0
            stages, results = zip(*payload.results[first : first + step], strict=True)
            size += len(results)
            if is_packed:
                _put(chunk, next_stage, [item], [results], 0, is_packed=True)
                continue
            positions = range(first, first + len(results))
            parts = divide(item, header.stage, payload.fork, count, positions)
            if stages.count(stages[0]) == len(stages):
                _put(chunk, stages[0], parts, results, 0)
                continue
            for stage, part, result in zip(stages, parts, results, strict=True):
                _put(chunk, stage, [part], [result], 0)
    yield _with_headers(header, chunk)


def _put(
    chunk: _Chunk,
    stage: int,
    items: Sequence[int],
    payloads: Sequence[Payload],
    status: int,
    *,
    is_packed: bool = False,
) -> None:
    key = stage, isinstance(items[0], Part), is_packed
    columns = chunk[key]
    columns[1].extend(payloads)
    columns[2].extend([status] * len(payloads))
    chunk[key] = concatenate_ids(columns[0], items), columns[1], columns[2]


def _with_headers(header: Header, chunk: _Chunk) -> dict[Header, Columns]:
    by_header: dict[Header, Columns] = {}
    for (stage, _, is_packed), columns in chunk.items():
        outgoing = header.at_stage(stage).for_item(columns[0][0])
        by_header[outgoing.with_form(PayloadForm.PARTS) if is_packed else outgoing] = columns
    return by_header
