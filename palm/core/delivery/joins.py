"""The join modes of a sink server, which decide when an incoming message may be passed to the user's function.

`Zip` waits for all parts of a split message and passes them to a single call. `JoinInOrder` releases messages in the
order in which the client sent them. Neither class needs a timeout, because the client resends any missing message. Both
classes buffer only messages that the client still considers unfinished, so the client's limit on unfinished messages
also limits the size of their buffers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import chain, compress, count, groupby, repeat, takewhile
from operator import itemgetter
from typing import Any, Iterable, Iterator, Literal, Sequence
from zlib import crc32

from palm.core.delivery.dedup import Answer, DedupTable
from palm.core.delivery.part_collector import PartCollector
from palm.core.delivery.parts import (
    Part,
    PartGroup,
    PartRange,
    PartRanges,
    Path,
    concatenate_ids,
    group_runs,
    item_at,
    items_at,
    parts_at,
    positions_of,
    sequences_of,
    sibling_runs,
)
from palm.core.delivery.sequence_ranges import as_range, bounds_of
from palm.core.message import (
    Batch,
    Header,
    Instance,
    JobId,
    Payload,
    Status,
    partition_messages,
    select_items,
)
from palm.core.peers.link import Link
from palm.core.route import Branching, Stage
from palm.errors import did_you_mean

Join = Literal["arrival", "order", "zip"]
JOINS: tuple[Join, ...] = ("arrival", "order", "zip")

_Outcome = Payload | Answer
"""The payload of a part that has succeeded, or the payload and status of any other part."""

_Held = tuple[Any, Any, int, int | None]
"""The id, payload, status and deadline of a message or part that is waiting for its turn. Consecutive parts may share
one entry, with a `PartRange` and a list of payloads.
"""


def sink_instance_for(job: JobId, links: Iterable[Link], function: str) -> Link | None:
    """Choose the instance of a sink server that receives all messages of the job.

    The choice uses rendezvous hashing (Thaler and Ravishankar 1998), so all senders that know of the same instances
    choose the same one.
    """
    candidates = [link for link in links if link.instance.has_function(function) and not link.draining]
    weight = f"/{job.client}/{job.number}"
    return max(candidates, key=lambda link: crc32((link.instance.peer + weight).encode()), default=None)


@dataclass(slots=True)
class JoinResult:
    """The result of adding a batch to a `Zip` or `JoinInOrder`."""

    duplicates: list[int] = field(default_factory=list)
    """The ids of duplicate messages. The server answers these messages with the outcomes cached in its deduplication
    table.
    """
    stale: int = 0
    ready: list[Batch] = field(default_factory=list)
    """The messages to run now, in order. These messages are already marked as running in the deduplication table."""

    def add(
        self,
        header: Header,
        items: Sequence[int],
        payloads: Sequence[Payload],
        statuses: Sequence[int],
        watermark: int,
        remaining: int | None,
    ) -> None:
        last = self.ready[-1] if self.ready else None
        if last is None or last.header != header or last.remaining != remaining:
            last = Batch(header, watermark, [], [], remaining, None, [])
            self.ready.append(last)
        assert last.statuses is not None
        last.sequences = concatenate_ids(last.sequences, items)
        last.payloads += payloads
        last.statuses += statuses


class Zip:
    """Collects the parts of each split message, so that the user's function receives all of the parts in a single
    call.
    """

    def __init__(self) -> None:
        self._parts = PartCollector[_Outcome]()

    def kept_splits(self, header: Header, group: PartGroup) -> int:
        """Return how many of the splits that produced a part are not undone by this join.

        At a stage where branches meet, the join restores the message or part that was split into those branches. At a
        stage inside one branch of the route, it restores the part that entered that branch. At any other stage, it
        restores the whole message. A path lists splits in stage order, so the splits that remain are its first steps.
        """
        route = header.route
        if not isinstance(route, Branching):
            return 0
        if header.stage in route.joins:
            first_undone = route.joins[header.stage]
        elif header.stage in route.within:
            first_undone = route.within[header.stage] + 1
        else:
            return 0
        return sum(step.stage < first_undone for step in group.parent) + (group.stage < first_undone)

    def joined_id(self, header: Header, item: int) -> int:
        """Return the id that the part `item` will have after it is joined with its sibling parts."""
        return item_at(item, item.path[: self.kept_splits(header, item.group)]) if isinstance(item, Part) else item

    def has_message(self, header: Header, table: DedupTable, item: int) -> bool:
        return table.has_message(self.joined_id(header, item))

    def add_batch(self, header: Header, table: DedupTable, batch: Batch, now: int) -> JoinResult:
        joined = JoinResult()
        all_outcomes: Sequence[_Outcome] = batch.payloads
        if batch.statuses is not None:
            all_outcomes = [Answer(payload, status) if status else payload for payload, status in batch.outcomes()]
        for group, items, outcomes in group_runs(batch.sequences, all_outcomes):
            ids, rows = self._add_run(header, table, group, items, outcomes, joined)
            if not ids:
                continue
            new_indices = table.mark_all_running(ids)  # a batch may hold a message twice
            ids, rows = select_items(ids, new_indices), select_items(rows, new_indices)
            payloads: Sequence[Any] = rows
            statuses: Sequence[int] = [Status.OK] * len(rows)
            if Answer in map(type, chain.from_iterable(rows)):
                payloads, statuses = zip(*map(_joined, rows), strict=True)
            joined.add(header.for_item(ids[0]), ids, payloads, statuses, batch.watermark, batch.remaining)
        joined.duplicates = list(dict.fromkeys(joined.duplicates))
        return joined

    def _add_run(
        self,
        header: Header,
        table: DedupTable,
        group: PartGroup | None,
        items: Sequence[int],
        outcomes: Sequence[_Outcome],
        joined: JoinResult,
    ) -> tuple[Sequence[int], list[tuple[_Outcome, ...]]]:
        """Add the parts of one group, or whole messages, and record the stale and duplicate ones in `joined`. Return
        the id of each message that is now complete, and the outcomes of its parts.
        """
        kept = 0 if group is None else self.kept_splits(header, group)
        base: Path | None = None if group is None or kept > len(group.parent) else group.parent[:kept]
        sequences = sequences_of(items)
        ids = items if base is None else items_at(sequences, base)
        if (known := table.known_among(ids)) or bounds_of(sequences)[0] < table.floor:
            current = [index for index, sequence in enumerate(sequences) if sequence >= table.floor]
            joined.stale += len(items) - len(current)
            joined.duplicates += [ids[index] for index in current if ids[index] in known]
            new = [index for index in current if ids[index] not in known]
            items, outcomes = select_items(items, new), select_items(outcomes, new)
        if group is None or base is None or not items:
            return items, list(zip(outcomes, strict=True))
        complete, rows = self._parts.add(group, sequences_of(items), positions_of(items), outcomes, kept)
        return items_at(as_range(complete), base), rows

    def forget(self, watermark: int) -> None:
        self._parts.forget(watermark)

    def release(self, table: DedupTable) -> list[int]:
        """Remove and return all split messages that are still waiting for some of their parts."""
        held = dict.fromkeys(
            item_at(sequence, group.parent[: self.kept_splits(table.header, group)])
            for group, sequence in self._parts.incomplete()
        )
        self._parts = PartCollector()
        return [item for item in held if not table.has_message(item)]  # another execution may have completed it


class JoinInOrder:
    """Buffers messages and releases them in the order of their sequence numbers. The parts of a split message are
    released together, in the order in which they were produced.
    """

    def __init__(self) -> None:
        self._next = 0
        """The sequence number of the next message to release. All earlier messages have been released."""
        self._parts = PartCollector[_Held | None]()
        self._held: dict[int, tuple[_Held | None, ...]] = {}
        """The complete messages that are waiting for earlier messages, by sequence number."""

    def has_message(self, header: Header, table: DedupTable, item: int) -> bool:
        return table.has_message(item)

    def late_among(self, items: Sequence[int]) -> set[int]:
        """Return the items whose message has already been released, from this execution or another one."""
        is_any_late = items and bounds_of(sequences_of(items))[0] < self._next
        return {item for item in items if item < self._next} if is_any_late else set()

    def add_batch(self, header: Header, table: DedupTable, batch: Batch, now: int) -> JoinResult:
        joined = JoinResult()
        expires = None if batch.remaining is None else now + batch.remaining
        self._next = max(self._next, table.floor)
        new_indices = table.mark_all_running(batch.sequences)
        if len(new_indices) < len(batch):
            batch, known = partition_messages(batch, new_indices)
            joined.duplicates = [item for item in known.sequences if item >= table.floor]
            joined.stale = len(known) - len(joined.duplicates)
        released: list[_Held] = []
        for group, sequences, positions, rows in _held_runs(batch, expires, self._parts):
            if bounds_of(sequences)[0] < self._next:
                # Another attempt at a message that was already released need not wait.
                released += filter(None, compress(rows, map(self._next.__gt__, sequences)))
                is_early = list(map(self._next.__le__, sequences))
                sequences = list(compress(sequences, is_early))
                positions = list(compress(positions, is_early))
                rows = list(compress(rows, is_early))
            complete: dict[int, tuple[_Held | None, ...]]
            if group is None:
                complete = dict(zip(sequences, zip(rows, strict=True), strict=True))
            else:
                complete = dict(zip(*self._parts.add(group, sequences, positions, rows), strict=True)) if rows else {}
            for repeated in complete.keys() & self._held.keys():  # the first complete execution wins
                del complete[repeated]
            self._held.update(complete)
        due = list(takewhile(self._held.__contains__, count(self._next)))
        self._next += len(due)
        released += filter(None, chain.from_iterable(map(self._held.pop, due)))
        # A batch has one deadline, and never mixes parts and whole messages.
        for until, same_deadline in groupby(released, itemgetter(3)):
            ids, payloads, statuses, _ = zip(*same_deadline, strict=True)
            remaining, stop = None if until is None else max(0, until - now), 0
            for kind, same_type in groupby(ids, type):
                start, stop = stop, stop + len(list(same_type))
                if kind is PartRange:
                    results = list(chain.from_iterable(payloads[start:stop]))
                    items: Sequence[int] = PartRanges(list(ids[start:stop]), len(results))
                    ends = [Status.OK] * len(results)
                else:
                    items = as_range(list(ids[start:stop]))
                    results, ends = list(payloads[start:stop]), list(statuses[start:stop])
                joined.add(header.for_item(items[0]), items, results, ends, batch.watermark, remaining)
        return joined

    def forget(self, watermark: int) -> None:
        self._parts.forget(watermark)
        if watermark > self._next:  # otherwise no held message is below it
            self._held = {sequence: rows for sequence, rows in self._held.items() if sequence >= watermark}

    def release(self, table: DedupTable) -> list[int]:
        """Remove and return all waiting messages. Call this method only when none of the previously released messages
        is still running.
        """
        self._held, self._parts = {}, PartCollector()
        return table.running()


def _held_runs(
    batch: Batch, expires: int | None, collected: PartCollector[_Held | None]
) -> Iterator[tuple[PartGroup | None, Sequence[int], Iterable[int], Sequence[Any]]]:
    """Yield the group, sequence numbers, positions and `_Held` entries of each run of a batch. A range of parts has one
    entry for its first position, and None for the others.
    """
    if type(batch.sequences) is PartRanges and batch.statuses is None:
        for siblings, payloads in sibling_runs(batch.sequences, batch.payloads):
            entries: list[_Held | None] = [(siblings, payloads, Status.OK, expires), *[None] * (len(payloads) - 1)]
            if collected.has_any(siblings):  # in another attempt, one of these parts was split further
                ids = parts_at(siblings.sequence, siblings.group, siblings.positions)
                entries = list(zip(ids, payloads, repeat(Status.OK), repeat(expires)))
            yield siblings.group, [siblings.sequence] * len(payloads), siblings.positions, entries
        return
    rows = list(zip(batch.sequences, batch.payloads, batch.statuses or repeat(0), repeat(expires), strict=False))
    for group, items, run in group_runs(batch.sequences, rows):
        yield group, sequences_of(items), items if group is None else positions_of(items), run


def denial_reason(join: Join, header: Header) -> str:
    """Return an error message if a sink server cannot use this join mode at the header's stage of the route, or "" if
    the mode is allowed.
    """
    if join == "order" and isinstance(header.route, Branching) and header.stage in header.route.within:
        return _in_a_branch(header.target)
    return ""


def branch_mismatch(route: Branching, stage: int, instance: Instance) -> str:
    """Return an error message if the instance's join mode or declared outputs do not fit this stage of the route, or ""
    if they fit.
    """
    if instance.join == "order" and stage in route.within:
        return _in_a_branch(route[stage])
    declared = dict(instance.outputs).get(route[stage].function)
    if declared is None or stage not in route.branches:
        return ""
    names = [branch.name for branch in route.branches[stage]]
    mismatched = [name for name in names if name not in declared] or [name for name in declared if name not in names]
    if not mismatched:
        return ""
    lacking = "the route has a branch" if mismatched[0] in names else "the route has no branch"
    return (
        f"{route[stage]} names its outputs {', '.join(declared)}, and {lacking} {mismatched[0]!r}"
        f"{did_you_mean(mismatched[0], declared if mismatched[0] in names else names)}: "
        f"give the route one branch for each output, as in {{{declared[0]!r}: ['server.function'], ...}}"
    )


def _in_a_branch(stage: Stage) -> str:
    return (
        f"stage {stage} joins in order, but is inside a branch, which not every message passes through: "
        "move it after the branches, or join by arrival"
    )


def _joined(outcomes: Sequence[_Outcome]) -> tuple[Payload, int]:
    """Return the payloads of all parts of a split message, and the status of the whole message. A part without a result
    has None as its payload.

    If any part failed or expired, the outcome of the first such part is returned instead. If no part has a result, the
    status is `Status.EMPTY`.
    """
    for outcome in outcomes:
        if isinstance(outcome, Answer) and outcome.status != Status.EMPTY:
            return outcome
    if all(isinstance(outcome, Answer) for outcome in outcomes):
        return b"", Status.EMPTY
    return tuple(outcome if isinstance(outcome, bytes) else None for outcome in outcomes), Status.OK
