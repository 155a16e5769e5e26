"""The join modes of a sink server, which decide when an incoming message may be passed to the user's function.

`Zip` waits for all parts of a split message and passes them to a single call. `JoinInOrder` releases messages in the
order in which the client sent them. Neither class needs a timeout, because the client resends any missing message. Both
classes buffer only messages that the client still considers unfinished, so the client's limit on unfinished messages
also limits the size of their buffers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import groupby, repeat
from operator import itemgetter
from typing import Iterable, Iterator, Literal, Sequence
from zlib import crc32

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.parts import Part, PartGroup, PartTree, item_at, path_of, sibling_runs
from palm.core.message import Batch, Header, Instance, JobId, Payload, Status, select_messages
from palm.core.peers.link import Link
from palm.core.route import Branching, Stage
from palm.errors import did_you_mean

Join = Literal["arrival", "order", "zip"]
JOINS: tuple[Join, ...] = ("arrival", "order", "zip")

Outcome = tuple[Payload, int]
"""The payload and status with which a message or part has arrived."""

_Held = tuple[int, Payload, int, int | None]
"""The id, payload, status and deadline of a message or part that is waiting for its turn."""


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
        if last is None or last.header is not header or last.remaining != remaining:
            last = Batch(header, watermark, [], [], remaining, None, [])
            self.ready.append(last)
        assert last.statuses is not None
        assert isinstance(last.sequences, list)
        last.sequences += items
        last.payloads += payloads
        last.statuses += statuses


class Zip:
    """Collects the parts of each split message, so that the user's function receives all of the parts in a single
    call.
    """

    def __init__(self) -> None:
        self._open: dict[int, dict[int, PartTree[Outcome]]] = {}
        """The parts received so far. The outer key is the sequence number, and the inner key is the id that the parts
        will have once they are joined.
        """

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
        duplicates: dict[int, None] = {}
        whole, part = header.for_item(0), header
        for base, items, outcomes in self._by_joined_id(header, batch):
            if base < table.floor:
                joined.stale += len(items)
            elif table.has_message(base):
                duplicates[base] = None
            else:
                waiting = self._open.setdefault(int(base), {})
                tree = waiting.get(base) or waiting.setdefault(base, PartTree(len(path_of(base))))
                tree.add(items, outcomes)
                if tree.values:
                    del waiting[base]
                    table.mark_running(base)
                    payload, status = _joined(tree.values)
                    item_header = part if isinstance(base, Part) else whole
                    joined.add(item_header, [base], [payload], [status], batch.watermark, batch.remaining)
        for ready in joined.ready:
            if ready.header.parts:
                table.record_parts(ready.sequences)
        joined.duplicates = list(duplicates)
        return joined

    def _by_joined_id(self, header: Header, batch: Batch) -> Iterator[tuple[int, list[int], Sequence[Outcome]]]:
        """Yield the runs of parts that will be joined with one another, each after the id that it will have."""
        kept_by_group: dict[PartGroup, int] = {}
        for items, outcomes in sibling_runs(batch.sequences, batch.outcomes()):
            first = items[0]
            if isinstance(first, Part):
                if (kept := kept_by_group.get(group := first.group)) is None:
                    kept = kept_by_group[group] = self.kept_splits(header, group)
                if kept <= len(group.parent):
                    yield item_at(first.sequence, group.parent[:kept]), items, outcomes
                    continue
            yield from ((item, [item], [outcome]) for item, outcome in zip(items, outcomes, strict=True))

    def forget(self, watermark: int) -> None:
        for sequence in [sequence for sequence in self._open if sequence < watermark]:
            del self._open[sequence]

    def release(self, table: DedupTable) -> list[int]:
        """Remove and return all split messages that are still waiting for some of their parts."""
        held = [base for waiting in self._open.values() for base in waiting]
        self._open = {}
        return held


class JoinInOrder:
    """Buffers messages and releases them in the order of their sequence numbers. The parts of a split message are
    released together, in the order in which they were produced.
    """

    def __init__(self) -> None:
        self._next = 0
        """The sequence number of the next message to release. All earlier messages have been released."""
        self._held: dict[int, PartTree[_Held]] = {}
        """The messages that are waiting for earlier messages or for their own missing parts, by sequence number."""

    def has_message(self, header: Header, table: DedupTable, item: int) -> bool:
        return table.has_message(item)

    def add_batch(self, header: Header, table: DedupTable, batch: Batch, now: int) -> JoinResult:
        joined = JoinResult()
        expires = None if batch.remaining is None else now + batch.remaining
        self._next = max(self._next, table.floor)
        new_indices = table.mark_all_running(batch.sequences)
        if len(new_indices) < len(batch):
            known = [batch.sequences[index] for index in sorted(set(range(len(batch))).difference(new_indices))]
            joined.duplicates = [item for item in known if item >= table.floor]
            joined.stale = len(known) - len(joined.duplicates)
            batch = select_messages(batch, new_indices)
        if batch.sequences and isinstance(batch.sequences[0], Part):
            table.record_parts(batch.sequences)
        rows = list(zip(batch.sequences, batch.payloads, batch.statuses or repeat(0), repeat(expires), strict=False))
        released: list[_Held] = []
        for items, run in sibling_runs(batch.sequences, rows):
            sequence = int(items[0])
            if sequence < self._next:
                released += run  # another attempt at a message that was already released need not wait
            else:
                self._held.setdefault(sequence, PartTree()).add(items, run)
        while (next_tree := self._held.get(self._next)) is not None and next_tree.values:
            del self._held[self._next]
            self._next += 1
            released += next_tree.values
        # A batch has one deadline, and never mixes parts and whole messages.
        kinds = zip(map(type, map(itemgetter(0), released)), map(itemgetter(3), released), strict=True)
        for (_, until), pairs in groupby(zip(kinds, released, strict=True), itemgetter(0)):
            ids, payloads, statuses, _ = zip(*map(itemgetter(1), pairs), strict=True)
            remaining = None if until is None else max(0, until - now)
            joined.add(header.for_item(ids[0]), ids, payloads, statuses, batch.watermark, remaining)
        return joined

    def forget(self, watermark: int) -> None:
        for sequence in [sequence for sequence in self._held if sequence < watermark]:
            del self._held[sequence]

    def release(self, table: DedupTable) -> list[int]:
        """Remove and return all waiting messages. Call this method only when none of the previously released messages
        is still running.
        """
        self._held = {}
        return table.running()


def make_joiner(join: Join) -> Zip | JoinInOrder:
    """Return the object that buffers one job's messages for a sink server with `join = "order"` or `join = "zip"`."""
    return Zip() if join == "zip" else JoinInOrder()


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


def _joined(outcomes: Sequence[Outcome]) -> Outcome:
    """Return the payloads of all parts of a split message, and the status of the whole message. A part without a result
    has None as its payload.

    If any part failed or expired, the outcome of the first such part is returned instead. If no part has a result, the
    status is `Status.EMPTY`.
    """
    if not any(map(itemgetter(1), outcomes)):
        return tuple(map(itemgetter(0), outcomes)), 0
    for payload, status in outcomes:
        if status not in (Status.OK, Status.EMPTY):
            return payload, status
    if all(status == Status.EMPTY for _, status in outcomes):
        return b"", Status.EMPTY
    return tuple(
        payload if status == Status.OK and isinstance(payload, bytes) else None for payload, status in outcomes
    ), 0
