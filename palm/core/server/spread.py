"""Builds the batches for later stages when a message has many results or the route branches.

The common case, with one result per message and a single next stage, bypasses this module.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import groupby, repeat
from typing import Any, Iterable, Iterator, Sequence

from palm.core.delivery.parts import MAX_PARTS, Part, concatenate_ids, divide, divide_each
from palm.core.message import Failure, Header, Payload, PayloadForm, Split, Status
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

_Piece = Iterable[tuple[int, Sequence[int], Sequence[Payload]]]
"""Results that belong in the same chunk: the destination stage, ids and payloads of each run of them."""


def targets_of(header: Header) -> list[int]:
    """Return the default destinations of this stage's results: the next stage, or the first stage of each branch."""
    branches = branches_after(header.route, header.stage)
    return [branch.first for branch in branches] or [stage_after(header.route, header.stage)]


def spread(
    header: Header,
    items: Sequence[int],
    payloads: Sequence[Payload],
    statuses: Sequence[int],
    fork: int,
    *,
    may_pack: bool,
) -> Iterator[dict[Header, Columns]]:
    """Yield the results of the messages in order, in chunks of about `CHUNK_RESULTS` results. Within a chunk, the
    results are grouped by their outgoing header.

    A single result (`Status.OK`) is copied to every branch of the route, and `fork` is the execution id of the copies.
    A message that produced no result skips any branches, and goes directly to the stage that joins them. If `may_pack`
    is true, the results of a message stay together as one payload (`PayloadForm.PARTS`), and count as one result.
    A later batch can overtake a chunk, and a reducer needs another table for each message that arrives out of order.
    """
    chunk: _Chunk = defaultdict(lambda: ([], [], []))
    size = stop = 0
    for status, run in groupby(statuses):
        start, stop = stop, stop + len(list(run))
        if status == Status.MANY:
            pieces = _split_pieces(header, items[start:stop], payloads[start:stop], may_pack=may_pack)
        else:
            pieces = _copied_pieces(header, items[start:stop], payloads[start:stop], status, fork)
        for piece in map(list, pieces):
            count = sum(len(results) for _, _, results in piece)
            if size and size + count > CHUNK_RESULTS:
                yield _with_headers(header, chunk)
                chunk.clear()
                size = 0
            size += count
            for stage, ids, results in piece:
                is_packed = type(results[0]) is tuple
                key = stage, isinstance(ids[0], Part), is_packed
                columns = chunk[key]
                columns[1].extend(results)
                columns[2].extend([Status.OK if status == Status.MANY else status] * len(results))
                if status == Status.MANY and type(results[-1]) is Failure:
                    columns[2][-1] = Status.FAILED
                chunk[key] = concatenate_ids(columns[0], ids), columns[1], columns[2]
    yield _with_headers(header, chunk)


def as_splits(
    header: Header, payloads: Sequence[Payload], statuses: Sequence[int], fork: int
) -> tuple[list[Payload], list[int]]:
    """Replace each single result with a `Split` that has a copy for every branch, which is the form in which a worker
    sends it to its leader. Return the payloads and statuses.
    """
    targets = tuple(targets_of(header))
    splits: list[Payload] = [
        Split(fork, targets, (payload,) * len(targets)) if isinstance(payload, bytes) and not status else payload
        for payload, status in zip(payloads, statuses, strict=True)
    ]
    return splits, [status or Status.MANY for status in statuses]


def with_yielded_results(
    header: Header, payloads: Sequence[Payload], statuses: Sequence[int]
) -> tuple[list[Payload], list[int]]:
    """Replace each failure that has `yielded` results with a `Split` of those results, whose last part is the failure.
    Return the payloads and statuses.
    """
    payloads, statuses, next_stage = list(payloads), list(statuses), stage_after(header.route, header.stage)
    for index, failure in enumerate(payloads):
        if isinstance(failure, Failure) and failure.yielded is not None:
            fork, stages, results = failure.yielded
            runs_later_stages = min(stages) < len(header.route)
            last: Any = failure._replace(yielded=None, indefinite=failure.indefinite or runs_later_stages)
            payloads[index], statuses[index] = Split(fork, (*stages, next_stage), (*results, last)), Status.MANY
    return payloads, statuses


def _copied_pieces(
    header: Header, items: Sequence[int], payloads: Sequence[Payload], status: int, fork: int
) -> Iterator[_Piece]:
    targets = targets_of(header) if status == Status.OK else [stage_after(header.route, header.stage)]
    step = -(-CHUNK_RESULTS // len(targets))
    for first in range(0, len(items), step):
        copies = divide_each(items[first : first + step], header.stage, fork, len(targets))
        yield zip(targets, copies, repeat(payloads[first : first + step]))


def _split_pieces(
    header: Header, items: Sequence[int], splits: Sequence[Payload], *, may_pack: bool
) -> Iterator[_Piece]:
    for item, split in zip(items, splits, strict=True):
        assert isinstance(split, Split), "the status is MANY"
        if may_pack and type(split.results[-1]) is bytes and sum(map(len, split.results)) <= MAX_PACKED_BYTES:
            yield [(stage_after(header.route, header.stage), [item], [split.results])]
            continue
        # If a failure follows `MAX_PARTS` results, the last part is split again, into its result and the failure.
        count = min(len(split.results), MAX_PARTS)
        unshared = count if count == len(split.results) else count - 1
        for first in range(0, unshared, CHUNK_RESULTS):
            stop = min(first + CHUNK_RESULTS, unshared)
            stages, results = split.stages[first:stop], split.results[first:stop]
            parts = divide(item, header.stage, split.fork, count, range(first, stop))
            if stages.count(stages[0]) == len(stages):
                yield [(stages[0], parts, results)]
            else:
                yield zip(stages, zip(parts, strict=True), zip(results, strict=True), strict=True)
        if unshared < count:
            shared = divide(item, header.stage, split.fork, count, range(unshared, count))
            rest = Split(split.fork, split.stages[unshared:], split.results[unshared:])
            yield from _split_pieces(header, shared, [rest], may_pack=False)


def _with_headers(header: Header, chunk: _Chunk) -> dict[Header, Columns]:
    by_header: dict[Header, Columns] = {}
    for (stage, _, is_packed), columns in chunk.items():
        outgoing = header.at_stage(stage).for_item(columns[0][0])
        by_header[outgoing.with_form(PayloadForm.PARTS) if is_packed else outgoing] = columns
    return by_header
