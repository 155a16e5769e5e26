"""The join modes of a sink, which decide when a message may run.

`Zip` waits for all parts of a message and passes them to one call. `JoinInOrder` releases messages in the order in
which the client sent them. Neither needs a timeout, because the client resends a missing message. Both hold only
messages that the client still considers unfinished, so the client's window limits their size.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Iterable, Literal, Sequence
from zlib import crc32

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.parts import Gathering, Path, item_at, path_of
from palm.core.message import Batch, Header, Instance, JobId, Payload, Status
from palm.core.peers.links import Link
from palm.core.route import Branching, Stage
from palm.errors import did_you_mean

Join = Literal["arrival", "order", "zip"]
JOINS: tuple[Join, ...] = ("arrival", "order", "zip")


def sink_instance_for(job: JobId, links: Iterable[Link], function: str) -> Link | None:
    """Choose the sink instance that receives all messages of the job.

    Senders with the same view of the registry choose the same one (rendezvous hashing; Thaler and Ravishankar 1998).
    """
    candidates = [link for link in links if link.instance.has(function) and not link.leaving]
    weight = f"/{job.client}/{job.number}"
    return max(candidates, key=lambda link: crc32((link.instance.peer + weight).encode()), default=None)


@dataclass(slots=True)
class Joined:
    """The result of adding a batch to a `Zip` or `JoinInOrder`."""

    again: list[int] = field(default_factory=list)
    """Duplicates, to be answered from the dedup table."""
    stale: int = 0
    ready: list[Batch] = field(default_factory=list)
    """The messages to run now, in order. They are already marked as running in the deduplication table."""

    def add(
        self, header: Header, item: int, payload: Payload, status: int, watermark: int, remaining: int | None
    ) -> None:
        last = self.ready[-1] if self.ready else None
        if last is None or last.header is not header or last.remaining != remaining:
            last = Batch(header, watermark, [], [], remaining, None, [])
            self.ready.append(last)
        assert last.statuses is not None
        assert isinstance(last.sequences, list)
        last.sequences.append(item)
        last.payloads.append(payload)
        last.statuses.append(status)


class Zip:
    """Collects the parts of each split message, and passes all of them to one call."""

    def __init__(self) -> None:
        self._open: dict[int, dict[int, Gathering[tuple[Payload, int]]]] = {}
        """The parts received so far, by sequence number and then by the message or part that they join into."""

    def base(self, header: Header, item: int) -> tuple[int, Path]:
        """Return the message or part that `item` joins into, and the path from there to `item`."""
        return _base(header, item)

    def knows(self, header: Header, table: DedupTable, item: int) -> bool:
        return table.knows(self.base(header, item)[0])

    def add_batch(self, header: Header, table: DedupTable, batch: Batch, now: int) -> Joined:
        joined = Joined()
        again: dict[int, None] = {}
        whole, part = header.of(0), header
        statuses = batch.statuses or [Status.OK] * len(batch)
        for item, payload, status in zip(batch.sequences, batch.payloads, statuses, strict=True):
            base, rest = self.base(header, item)
            if base < table.floor:
                joined.stale += 1
            elif table.knows(base):
                again[base] = None
            else:
                waiting = self._open.setdefault(int(base), {})
                gathering = waiting.setdefault(base, Gathering())
                gathering.add(rest, (payload, status))
                if gathering.is_complete:
                    del waiting[base]
                    _mark_running(table, base)
                    under = part if path_of(base) else whole
                    joined.add(under, base, *_joined(gathering), batch.watermark, batch.remaining)
        joined.again = list(again)
        return joined

    def forget(self, watermark: int) -> None:
        for sequence in [sequence for sequence in self._open if sequence < watermark]:
            del self._open[sequence]

    def release(self, table: DedupTable) -> list[int]:
        """Remove and return all messages that are waiting for parts."""
        held = [base for waiting in self._open.values() for base in waiting]
        self._open = {}
        return held


class JoinInOrder:
    """Releases messages in sequence order, each with its parts in path order."""

    def __init__(self) -> None:
        self._next = 0
        """The next message to release. All earlier ones have been released."""
        self._held: dict[int, Gathering[tuple[int, Payload, int, int | None]]] = {}
        """Messages that arrived early."""

    def knows(self, header: Header, table: DedupTable, item: int) -> bool:
        return table.knows(item)

    def add_batch(self, header: Header, table: DedupTable, batch: Batch, now: int) -> Joined:
        joined = Joined()
        statuses = batch.statuses or [Status.OK] * len(batch)
        expires = None if batch.remaining is None else now + batch.remaining
        whole = header.of(0)
        self._next = max(self._next, table.floor)
        for item, payload, status in zip(batch.sequences, batch.payloads, statuses, strict=True):
            if item < table.floor:
                joined.stale += 1
            elif table.knows(item):
                joined.again.append(item)
            else:
                _mark_running(table, item)
                if item < self._next:
                    # This is another attempt at a message that was already released, so it need not wait.
                    joined.add(header, item, payload, status, batch.watermark, batch.remaining)
                    continue
                gathering = self._held.setdefault(int(item), Gathering())
                gathering.add(path_of(item), (item, payload, status, expires))
        while (turn := self._held.get(self._next)) is not None and turn.is_complete:
            del self._held[self._next]
            self._next += 1
            for item, payload, status, until in turn.values():
                under = header.of(item) if path_of(item) else whole
                remaining = None if until is None else max(0, until - now)
                joined.add(under, item, payload, status, batch.watermark, remaining)
        return joined

    def forget(self, watermark: int) -> None:
        for sequence in [sequence for sequence in self._held if sequence < watermark]:
            del self._held[sequence]

    def release(self, table: DedupTable) -> list[int]:
        """Remove and return all waiting messages. Call this only while no released message is running."""
        self._held = {}
        return table.running()


def joiner(join: Join) -> Zip | JoinInOrder:
    """Return a joiner for one job and stage of a sink with `join = "order"` or `"zip"`."""
    return Zip() if join == "zip" else JoinInOrder()


def denial_reason(join: Join, header: Header) -> str:
    """Return why a sink cannot use this join mode at this stage of the route, or "" if it can."""
    if join == "order" and isinstance(header.route, Branching) and header.stage in header.route.within:
        return _in_a_branch(header.target)
    return ""


def unfit(route: Branching, stage: int, instance: Instance) -> str:
    """Return why the instance's registry record rules it out for this stage of the route, or "" if it does not."""
    if instance.join == "order" and stage in route.within:
        return _in_a_branch(route[stage])
    declared = dict(instance.outputs).get(route[stage].function)
    if declared is None or stage not in route.branches:
        return ""
    names = [branch.name for branch in route.branches[stage]]
    strangers = [name for name in names if name not in declared] or [name for name in declared if name not in names]
    if not strangers:
        return ""
    lacking = "the route has a branch" if strangers[0] in names else "the route has no branch"
    return (
        f"{route[stage]} names its outputs {', '.join(declared)}, and {lacking} {strangers[0]!r}"
        f"{did_you_mean(strangers[0], declared if strangers[0] in names else names)}: write one for each of them, as "
        f"{{{declared[0]!r}: ['server.function'], ...}}"
    )


def _in_a_branch(stage: Stage) -> str:
    return (
        f"stage {stage} joins in order, but is inside a branch, which not every message passes through: "
        "move it after the branches, or join by arrival"
    )


def _mark_running(table: DedupTable, item: int) -> None:
    table.mark_running(item)
    if path_of(item):
        table.note_parts([item])


def _base(header: Header, item: int) -> tuple[int, Path]:
    """Return the message or part that `item` joins into, and the path from there to `item`.

    At a stage where branches meet, `item` joins into the message or part that was split into those branches. Inside a
    branch, it joins into the part that entered the branch. Anywhere else it joins into the whole message.

    A path lists the splits that produced a part, in stage order, so the path of the result is a prefix of the path of
    `item`.
    """
    path, route = path_of(item), header.route
    cut = 0
    if path and isinstance(route, Branching):
        if header.stage in route.joins:
            cut = sum(step.stage < route.joins[header.stage] for step in path)
        elif header.stage in route.within:
            cut = sum(step.stage <= route.within[header.stage] for step in path)
    return item_at(item, path[:cut]), path[cut:]


def _joined(gathering: Gathering[tuple[Payload, int]]) -> tuple[Payload, int]:
    """Return the payloads of all parts, with None for those without a result, and the message's status.

    If any part failed or expired, the first such outcome is returned instead. If no part has a result, the message has
    none.
    """
    ends: Sequence[tuple[Payload, int]] = list(gathering.values())
    for payload, status in ends:
        if status not in (Status.OK, Status.EMPTY):
            return payload, status
    if all(status == Status.EMPTY for _, status in ends):
        return b"", Status.EMPTY
    return tuple(payload if status == Status.OK and isinstance(payload, bytes) else None for payload, status in ends), 0
