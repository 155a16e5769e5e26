"""The reducer's side of a reduction: folds consecutive messages into tables with one value for each key.

Messages are folded in order, so the function only needs to be associative. A table says which messages are in it (a
`Span`). Nothing is kept once it is sent: if it is asked for again, it is computed again. The client decides whether a
table counts (`palm.core.client.reduction`).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Callable, Sequence, TypeVar

import msgspec

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import Joined, Zip
from palm.core.delivery.parts import Path, path_of
from palm.core.message import Batch, Failure, Header, Payload, PayloadForm, Status

MAX_SPAN = 4_096
"""The most messages of one run: as many as a worker can have."""

MAX_KEYS = 1_048_576
"""The most keys of one table, which travels as one message."""

Pack = Callable[[Sequence[bytes]], bytes]
"""Joins all parts of a message to one payload."""

Key = Callable[[bytes], bytes]
Function = Callable[[bytes, bytes], bytes]
Value = TypeVar("Value")


class Span(int):
    """The identity of consecutive messages. As a number it is the sequence of the first one, and compares as such."""

    count: int

    def __new__(cls, first: int, count: int) -> Span:
        span = super().__new__(cls, first)
        span.count = count
        return span

    def __getnewargs__(self) -> tuple[int, int]:  # type: ignore[override]  # an int's has one
        return int(self), self.count

    @property
    def sequences(self) -> range:
        return range(int(self), int(self) + self.count)


class FoldEntry(msgspec.Struct, frozen=True, gc=False):
    """The value of one key. If `failed`, `value` says why there is none. A million of them come in a moment."""

    key: bytes
    value: bytes
    first: int
    """The first message that had the key."""
    failed: bool = False


Table = Sequence[FoldEntry]


class Blame(Exception):
    """User code could not fold its payloads; `__cause__` is what it raised. `key` is None if the key function
    raised."""

    def __init__(self, key: bytes | None) -> None:
        super().__init__(key)
        self.key = key


@dataclass(slots=True)
class Folded:
    """Consecutive messages that are folded together."""

    first: int
    count: int = 0
    values: dict[bytes, bytes] = field(default_factory=dict)
    firsts: dict[bytes, int] = field(default_factory=dict)
    size_bytes: int = 0

    @property
    def span(self) -> Span:
        return Span(self.first, self.count)

    def table(self) -> list[FoldEntry]:
        return [FoldEntry(key, value, self.firsts[key]) for key, value in self.values.items()]


class Folding:
    """Folds messages in rising order into as few runs as possible. A run ends where a sequence is missing, at each
    multiple of `every`, and where its table has more than `limit_bytes`."""

    def __init__(
        self,
        function: Function,
        key: Key | None,
        *,
        every: int,
        limit_bytes: int,
        check: Callable[[bytes], object] | None = None,
    ) -> None:
        """`check` raises if a payload has the wrong type. It is called for payloads that the function does not see yet,
        as a single message is never folded."""
        self.runs: list[Folded] = []
        """In rising order. Only the last one grows."""
        self._function = function
        self._key = key
        self._every = every
        self._limit_bytes = limit_bytes
        self._check = check

    def add(self, sequence: int, payloads: Sequence[bytes]) -> None:
        """Fold in one message, with all its parts. If this raises, nothing of the message is folded in; Blame is raised
        for errors of user code."""
        run = self.runs[-1] if self.runs else None
        if run is None or not self._goes_on(run, sequence):
            run = Folded(sequence)
        values = run.values
        fresh: dict[bytes, bytes] = {}
        for payload in payloads:
            key = b"" if self._key is None else _called(self._key, None, payload)
            before = fresh.get(key)
            if before is None:
                before = values.get(key)
            if before is not None:
                payload = _called(self._function, key, before, payload)
            elif self._check is not None:
                _called(self._check, key, payload)
            fresh[key] = payload
        for key, value in fresh.items():
            run.size_bytes += len(value) - len(values[key]) if key in values else len(key) + len(value) + 16
            run.firsts.setdefault(key, sequence)
            values[key] = value
        if not run.count:
            self.runs.append(run)
        run.count += 1

    def _goes_on(self, run: Folded, sequence: int) -> bool:
        return (
            run.first + run.count == sequence
            and not (self._every and sequence % self._every == 0)
            and run.size_bytes <= self._limit_bytes
            and len(run.values) < MAX_KEYS
            and run.count < MAX_SPAN
        )


def fold_tables(tables: Table, function: Function, failed: Callable[[Blame, bytes], bytes]) -> list[FoldEntry]:
    """Fold the entries of several tables, in their order, into one. If a key cannot be folded, only that key fails, and
    `failed` gives the reason as bytes."""
    folded: dict[bytes, FoldEntry] = {}
    for entry in tables:
        before = folded.get(entry.key)
        if before is None:
            folded[entry.key] = entry
            continue
        first = min(before.first, entry.first)
        if before.failed or entry.failed:
            bad = before if before.failed else entry
            folded[entry.key] = FoldEntry(entry.key, bad.value, first, True)
            continue
        try:
            folded[entry.key] = FoldEntry(entry.key, _called(function, entry.key, before.value, entry.value), first)
        except Blame as blame:
            folded[entry.key] = FoldEntry(entry.key, failed(blame, entry.key), first, True)
    return list(folded.values())


def _called(function: Callable[..., Value], key: bytes | None, *payloads: bytes) -> Value:
    try:
        return function(*payloads)
    except KeyboardInterrupt:  # the process's, not the message's
        raise
    except BaseException as error:  # whatever user code raises is the outcome of what it was given
        raise Blame(key) from error


# -- parts ------------------------------------------------------------------------------------------------------------


class Whole(Zip):
    """Joins all parts of a message to one payload, without those that have no result. A message with a part that failed
    or expired ends in that way."""

    def __init__(self, pack: Pack) -> None:
        super().__init__()
        self._pack = pack

    def base(self, header: Header, item: int) -> tuple[int, Path]:
        return int(item), path_of(item)

    def take(self, header: Header, memory: DedupTable, batch: Batch, now: int) -> Joined:
        taken = super().take(header, memory, batch, now)
        for ready in taken.ready:
            ready.header = ready.header.formed(PayloadForm.PARTS)
            for place, payload in enumerate(ready.payloads):
                if isinstance(payload, tuple) and not isinstance(payload, Failure):
                    ready.payloads[place] = self._pack([part for part in payload if isinstance(part, bytes)])
        return taken


def asked_again(batch: Batch, reduces: bool) -> tuple[Header, Sequence[int]]:
    """The header and the sequences under which a leader has handed out these messages."""
    if not (reduces and batch.header.parts):
        return batch.header, batch.sequences
    return batch.header.of(0).formed(PayloadForm.PARTS), list(dict.fromkeys(map(int, batch.sequences)))


# -- on the way to the client -----------------------------------------------------------------------------------------


def outward(
    sequences: Sequence[int], payloads: list[Payload], statuses: Sequence[int]
) -> tuple[list[int], list[Payload], list[int]]:
    """Without the messages that are in the table of an earlier one."""
    kept = [i for i, status in enumerate(statuses) if status != Status.WITHIN]
    return [sequences[i] for i in kept], [payloads[i] for i in kept], [statuses[i] for i in kept]


def spelled_out(batch: Batch) -> Batch:
    """The worker's answers with an item for each message: the first of a run has its table."""
    if batch.statuses is None or Status.FOLDED not in batch.statuses:
        return batch
    sequences: list[int] = []
    payloads: list[Payload] = []
    statuses: list[int] = []
    for item, payload, status in zip(batch.sequences, batch.payloads, batch.statuses, strict=True):
        sequences.append(item)
        payloads.append(payload)
        statuses.append(status)
        if isinstance(item, Span):
            rest = item.count - 1
            sequences += item.sequences[1:]
            payloads += [b""] * rest
            statuses += [Status.WITHIN] * rest
    return Batch(batch.header, batch.watermark, sequences, payloads, batch.remaining, None, statuses)
