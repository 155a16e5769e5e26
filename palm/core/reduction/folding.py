"""Combines consecutive messages into partial results of a reduction. A partial result is a table with one value per
key.

Messages are combined ("folded") in order, so the user's reduce function must be associative but need not be
commutative. Each partial result records the range of messages that it covers (a `Span`). Partial results are not
cached: if the client requests one again, it is recomputed. The client decides which partial results to merge into the
final result (see `palm.core.client.reduction`).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from itertools import compress, count, islice
from operator import eq, lt, not_
from typing import Any, Callable, Iterator, NamedTuple, Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import JoinResult, Zip
from palm.core.delivery.parts import PartGroup, sequences_of
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.message import Batch, Failure, Header, Payload, PayloadForm, Status
from palm.core.reduction.keys import Key
from palm.core.reduction.tables import Table

MAX_SPAN = 4_096
"""Maximum number of consecutive messages that are combined into one partial result. This maximum equals the number of
messages that a worker can hold at once.
"""

MAX_KEYS = 1_048_576
"""Maximum number of keys in one partial result. The limit is needed because a partial result must fit in a single
message.
"""

_NOT_ABSORBED = re.compile(b"[^%c]" % Status.ABSORBED)

Pack = Callable[[Sequence[bytes]], bytes]
"""A function that packs several payloads, all derived from one input message, into a single payload."""

Function = Callable[[bytes, bytes], bytes]


class Span(int):
    """A range of consecutive messages. A `Span` is an `int` whose value is the sequence number of the first message, so
    it can be compared and sorted like a sequence number.
    """

    count: int

    def __new__(cls, first: int, count: int) -> Span:
        span = super().__new__(cls, first)
        span.count = count
        return span

    def __getnewargs__(self) -> tuple[int, int]:  # type: ignore[override]  # int's version returns one element
        return int(self), self.count

    @property
    def sequences(self) -> range:
        return range(int(self), int(self) + self.count)


class UserCodeError(Exception):
    """Wraps an exception, available as `error`, that the user's reduce function or key function raised.

    The `key` attribute is the key being reduced, or None if the exception came from the key function.
    """

    def __init__(self, key: Key | None, error: BaseException) -> None:
        super().__init__(key)
        self.key = key
        self.error = error


@dataclass(slots=True)
class PartialResult:
    """The result of reducing a range of consecutive messages: a table with one value per key."""

    first: int
    count: int = 0
    values: dict[Key, bytes] = field(default_factory=dict)
    firsts: list[int] = field(default_factory=list)
    """For each key of `values`, the sequence number of its first message."""
    size_bytes: int = 0
    failed: dict[Key, bytes] = field(default_factory=dict)
    """The encoded error of each key for which the reduce function has raised. It is sent instead of the key's value."""
    encoded: bytes | None = None
    """The table, if it has been encoded since the last message was added."""

    @property
    def span(self) -> Span:
        return Span(self.first, self.count)

    def is_new(self, key: Key, key_count: int) -> bool:
        """Return whether `key` was added after the first `key_count` keys."""
        return key in islice(reversed(self.values), len(self.values) - key_count)

    def roll_back(self, replaced: dict[Key, bytes], key_count: int) -> None:
        """Restore the values in `replaced`, and remove the keys after the first `key_count`."""
        self.values.update(replaced)
        while len(self.values) > key_count:
            self.values.popitem()
        del self.firsts[key_count:]


class UserCode(NamedTuple):
    """The functions of a reducer. They run for every payload, so they are called without a wrapper, and only an unusual
    result is passed to `checked_key` or `checked_value`.
    """

    function: Callable[[bytes, bytes], Any]
    key: Callable[[bytes], Any] | None
    check_first: Callable[[bytes], bytes | None] | None
    """Raises if the first payload of a key has the wrong type. `function` may never get to see that payload, so
    this returns the one to keep in its place if it needs a correction.
    """
    checked_key: Callable[[Any], Key]
    checked_value: Callable[[Any], bytes]
    max_value_bytes: int
    is_cancelled: Callable[[], bool] = lambda: False
    """Returns whether the current message is cancelled, in which case an error ends it instead of failing one key."""

    def combine(self, left: bytes, right: bytes) -> bytes:
        value = self.function(left, right)
        return value if type(value) is bytes and len(value) <= self.max_value_bytes else self.checked_value(value)


class Folding:
    """Combines messages, added in order of sequence number, into as few partial results as possible.

    A new partial result is started after a gap in the sequence numbers, at each sequence number that is a multiple of
    `every`, and when the current partial result exceeds `limit_bytes`.

    If the reduce function raises for values of different messages, the key fails and no message does. Further calls
    could not tell which value is bad: to `+`, the list `["7", 1, "7"]` looks the same as `[1, "7", 1]`.
    """

    def __init__(self, code: UserCode, *, every: int, limit_bytes: int) -> None:
        self.partials: list[PartialResult] = []
        """The partial results, in order of sequence number. New messages are only ever added to the last partial
        result.
        """
        self._code = code[:]  # a plain tuple is unpacked several times faster
        self._every = every
        self._limit_bytes = limit_bytes
        self._open = PartialResult(0)
        self._next = self._stop = 0
        """The sequence number that would continue the last partial result, and the first that is too high for it."""

    def add(self, sequence: int, payloads: Sequence[bytes]) -> dict[Key, UserCodeError] | None:
        """Add all payloads of a message. If this makes keys fail, return their errors, which the caller must encode and
        store in `failed` of the last partial result.

        Raises `UserCodeError`, and adds none of the payloads, if user code raises for this message alone.
        """
        partial = self._open
        replaced: dict[Key, bytes] | None = None  # the values before this message; with one payload, `before` is enough
        if len(payloads) == 1:
            added_bytes = len(payloads[0])
        else:
            added_bytes, replaced = sum(map(len, payloads)), {}
        if not (sequence == self._next < self._stop and partial.size_bytes + added_bytes <= PAYLOAD_CEILING_BYTES):
            partial = PartialResult(sequence)
        function, key_of, check_first, checked_key, checked_value, max_value_bytes, is_cancelled = self._code
        values, size_bytes, key_count = partial.values, partial.size_bytes, len(partial.values)
        errors: dict[Key, UserCodeError] | None = None
        key = before = None
        try:
            is_interruptible = True  # see `signal_guard`
            for payload in payloads:
                key = None
                found = b"" if key_of is None else key_of(payload)
                key = found if type(found) is bytes else checked_key(found)
                before = values.get(key)
                if before is not None:
                    try:
                        value = function(before, payload)
                        if type(value) is not bytes or (length := len(value)) > max_value_bytes:
                            length = len(checked_value(value))
                        payload = value
                    except BaseException as error:  # fails the key, unless this message alone is the cause
                        if isinstance(error, KeyboardInterrupt) or partial.is_new(key, key_count) or is_cancelled():
                            raise
                        if check_first is not None:
                            check_first(payload)
                        errors, length = errors or {}, len(payload)
                        if key not in partial.failed:
                            errors.setdefault(key, UserCodeError(key, error))
                    size_bytes += length - len(before)
                    if replaced is not None and key not in replaced:
                        replaced[key] = before
                else:
                    if check_first is not None:
                        payload = check_first(payload) or payload
                    size_bytes += len(key) + len(payload) + 16
                    partial.firsts.append(sequence)
                values[key] = payload
            is_interruptible = False
        except KeyboardInterrupt:  # Ctrl-C is not a failure of the message
            raise
        except BaseException as error:  # anything that user code raises fails these payloads
            is_interruptible = False  # noqa: F841  # read from the stack
            partial.roll_back(replaced or ({} if key is None or before is None else {key: before}), key_count)
            raise UserCodeError(key, error) from error
        if not partial.count:
            self._start(partial)
        partial.count += 1
        partial.size_bytes, self._next = size_bytes, sequence + 1
        if size_bytes > self._limit_bytes or len(values) >= MAX_KEYS:
            self._stop = 0
        return errors

    def _start(self, partial: PartialResult) -> None:
        self.partials.append(partial)
        self._open, self._stop = partial, partial.first + MAX_SPAN
        if self._every:
            self._stop = min(self._stop, (partial.first // self._every + 1) * self._every)


def fold_tables(tables: Table, function: Function, failed: Callable[[UserCodeError, bytes], bytes]) -> Table:
    """Merge several partial results into one table. `tables` has their entries, concatenated in order, and is modified.

    If the reduce function raises an exception for one key, the other keys are not affected. The `failed` callback
    encodes an exception from the reduce function as bytes, which are stored in place of the key's value.
    """
    keys, values, has_failed = tables.keys, tables.values, tables.failed
    is_earliest, later_entries = start_merging(tables)
    for target, value in later_entries:
        if has_failed[target]:
            continue
        try:
            is_interruptible = True  # see `signal_guard`
            values[target] = function(values[target], value)
            is_interruptible = False
        except KeyboardInterrupt:  # as in `Folding.add`
            raise
        except BaseException as error:  # as in `Folding.add`
            is_interruptible = False  # noqa: F841  # read from the stack
            values[target], has_failed[target] = failed(UserCodeError(keys[target], error), keys[target]), True
    return tables.compress(is_earliest)


def start_merging(tables: Table) -> tuple[list[bool], Iterator[tuple[int, bytes]]]:
    """Prepare concatenated tables for merging each key's entries into the earliest of them, called the *target*.

    Returns whether each entry is a target, and the target's index and the value of each other entry. The target of a
    key with any failed entry is marked as failed, because the values on both sides of a failure are not adjacent.
    """
    values, firsts, has_failed = tables.values, tables.firsts, tables.failed
    earliest: dict[bytes | str, int] = {}
    targets = list(map(earliest.setdefault, tables.groups(), count()))
    is_before_target = map(lt, firsts, map(firsts.__getitem__, targets))  # failed entries are decoded last
    for index in compress(count(), is_before_target):
        firsts[targets[index]] = firsts[index]
    for index in compress(count(), has_failed):
        if not has_failed[target := targets[index]]:
            values[target], has_failed[target] = values[index], True
    is_earliest = list(map(eq, targets, count()))
    return is_earliest, compress(zip(targets, values, strict=True), map(not_, is_earliest))


class PartsJoin(Zip):
    """Collects all results that an earlier stage produced for one input message, and packs them into one payload.

    Results that are absent, because a function returned nothing, are skipped. If any of the collected results is a
    failure or has expired, the whole input message is reported as failed or expired.
    """

    def __init__(self, pack: Pack) -> None:
        super().__init__()
        self._pack = pack

    def kept_splits(self, header: Header, group: PartGroup) -> int:
        return 0

    def add_batch(self, header: Header, table: DedupTable, batch: Batch, now: int) -> JoinResult:
        joined = super().add_batch(header, table, batch, now)
        for ready in joined.ready:
            ready.header = ready.header.with_form(PayloadForm.PARTS)
            for index, payload in enumerate(ready.payloads):
                if isinstance(payload, tuple) and not isinstance(payload, Failure):
                    packed = self._pack([part for part in payload if isinstance(part, bytes)])
                    ready.payloads[index] = packed
                    if len(packed) > PAYLOAD_CEILING_BYTES:
                        assert isinstance(ready.statuses, list), "a join gives each message a status"
                        ready.payloads[index], ready.statuses[index] = _too_large(header, len(packed)), Status.FAILED
        return joined


def _too_large(header: Header, size_bytes: int) -> Failure:
    text = (
        f"one message produced {size_bytes} bytes to reduce, over the limit of {PAYLOAD_CEILING_BYTES} "
        "(split the input into more messages)"
    )
    return Failure("TOO_LARGE", "PayloadTooLarge", text, "", header.target.server, header.target.function)


def dispatched_ids(batch: Batch, reduces: bool) -> tuple[Header, Sequence[int]]:
    """Return the header and sequence numbers that the leader used when it sent these messages to its workers. The
    returned values are normally the batch's own header and sequence numbers. They differ only in a reduce server, where
    the leader packs all parts of a split message into one message.
    """
    if not (reduces and batch.header.parts):
        return batch.header, batch.sequences
    return batch.header.for_item(0).with_form(PayloadForm.PARTS), list(dict.fromkeys(sequences_of(batch.sequences)))


def collapse_spans(
    sequences: Sequence[int], payloads: list[Payload], statuses: Sequence[int]
) -> tuple[list[int], list[Payload], list[int]]:
    """Filter a list of per-message results. A message is removed from the list if its value has already been combined
    into the partial result of another message.
    """
    kept = [match.start() for match in _NOT_ABSORBED.finditer(bytes(statuses))]
    return [sequences[i] for i in kept], [payloads[i] for i in kept], [statuses[i] for i in kept]


def expand_spans(batch: Batch) -> Batch:
    """Expand a worker's batch of partial results so that it has one item per input message.

    Each partial result is attached to the first message that it covers, and the other messages get an empty
    placeholder.
    """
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
            statuses += [Status.ABSORBED] * rest
    return Batch(batch.header, batch.watermark, sequences, payloads, batch.remaining, None, statuses)
