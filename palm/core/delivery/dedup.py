"""The table that lets a server run a message only once, however often it arrives."""

from __future__ import annotations

from collections import deque
from itertools import repeat
from typing import Any, Iterable, Mapping, NamedTuple, Sequence

from palm.core.delivery.sequence_ranges import SequenceRange, SequenceRanges
from palm.core.message import Header, Payload, Peer, Status


class Answer(NamedTuple):
    """The outcome of a message at this stage. It is cached until the client reports that this message and all earlier
    ones have ended.
    """

    payload: Payload
    status: int


class DedupTable:
    """Records which messages of one job and stage are running here, and caches the outcomes of finished ones.

    A duplicate of a running message is ignored, and a duplicate of a finished one is answered from the cache. The table
    also records where each result was sent, so that the client can be notified if that instance dies.

    It holds only messages at or above the client's watermark (its lowest unfinished sequence number), so the client's
    window limits its size.
    """

    __slots__ = ("floor", "header", "metadata", "_runs", "_row_of", "_went_to", "_were", "_parts", "_asked", "_refused")

    def __init__(self, header: Header) -> None:
        self.floor = 0
        """The client's lowest unfinished sequence number. Earlier messages are not stored."""
        self.header = header
        """The header of the latest request. Results go to the sender of that request."""
        self.metadata: dict[int, bytes] = {}
        """The metadata of the messages that have their own, which their results take to the next stage."""
        self._runs: SequenceRanges[Peer | None] = SequenceRanges()
        """Ranges of messages that share their state, with their results and the instance that those were sent to. A
        range is broken up into the two dicts below when one of its messages is handled alone, so read the dicts through
        `_rows` and `_went`.
        """
        # The value is None while the message runs, the bare payload if it succeeded (which saves an object in the
        # common case), and an Answer otherwise.
        self._row_of: dict[int, bytes | Answer | None] = {}
        self._went_to: dict[int, Peer] = {}
        """The instance that each message's result was last sent to."""
        # For results that were sent more than once: the messages that each earlier destination received.
        self._were: dict[Peer, set[int]] = {}
        # For at-most-once messages: the latest attempt received (if above 1), and the latest attempt rejected.
        self._asked: dict[int, int] = {}
        self._refused: dict[int, int] = {}
        # The parts of each message, which a lookup by sequence number would not find.
        self._parts: dict[int, list[int]] = {}

    @property
    def _rows(self) -> dict[int, bytes | Answer | None]:
        if self._runs.ranges:
            self._part_runs()
        return self._row_of

    @property
    def _went(self) -> dict[int, Peer]:
        if self._runs.ranges:
            self._part_runs()
        return self._went_to

    def _rows_with(self, sequences: Sequence[int]) -> dict[int, bytes | Answer | None]:
        """Return the dict of individual entries, after moving these messages into it from their ranges."""
        if self._runs.ranges and sequences:
            self._part_runs(sequences)
        return self._row_of

    def _part_runs(self, sequences: Sequence[int] | None = None) -> None:
        """Break up all ranges, or those that contain `sequences`, into individual entries."""
        for run in self._runs.take_out(sequences):
            self._row_of.update(zip(run.sequences, run.payloads or repeat(None), strict=False))
            if run.where is not None:
                self._went_to.update(dict.fromkeys(run.sequences, run.where))

    def __len__(self) -> int:
        return len(self._rows)

    def advance(self, watermark: int) -> None:
        """Forget all messages with a sequence number below `watermark`."""
        floor = self.floor
        if watermark <= floor:
            return
        self.floor = watermark
        if self._runs.ranges:
            self._runs.drop(range(watermark))
        if self._parts:
            self._forget_parts(watermark)
        if self.metadata:
            is_sparse = watermark - floor > len(self.metadata)
            _drop(
                self.metadata,
                [one for one in self.metadata if one < watermark] if is_sparse else range(floor, watermark),
            )
        rows = self._row_of
        if watermark - floor > len(rows):
            ended: Sequence[int] = [sequence for sequence in rows if sequence < watermark]
        else:
            ended = range(floor, watermark)
        if rows:
            _drop(rows, ended)
        if self._went_to:
            _drop(self._went_to, ended)
        for were in self._were.values():
            were.difference_update(ended)
        for attempts in filter(None, (self._asked, self._refused)):
            for sequence in [sequence for sequence in attempts if sequence < watermark]:
                del attempts[sequence]

    def note_metadata(self, metadata: Mapping[int, bytes]) -> None:
        """Keep the metadata of these messages until they have ended at the client."""
        self.metadata.update(metadata)
        if min(metadata, default=self.floor) < self.floor:
            _drop(self.metadata, [sequence for sequence in metadata if sequence < self.floor])

    def mark_running(self, sequence: int) -> bool:
        """Mark the message as running. Returns False if it is already running, has been answered, or has ended at the
        client.
        """
        if sequence < self.floor or sequence in self._rows_with((sequence,)):
            return False
        self._row_of[sequence] = None
        return True

    def is_new(self, sequence: int) -> bool:
        """Whether `mark_running` is certain to succeed for the message."""
        return sequence >= self.floor and sequence not in self._row_of and not self._runs.ranges

    def add_result(self, sequence: int, result: bytes) -> None:
        """Cache the result of a message that was not marked as running, and for which `is_new` is true."""
        self._row_of[sequence] = result

    def mark_all_running(self, sequences: Sequence[int]) -> Sequence[int]:
        """Mark the messages as running, and return the indices of those that were new."""
        if (
            isinstance(sequences, range)
            and sequences.start >= self.floor
            and (not self._row_of or self._row_of.keys().isdisjoint(sequences))
            and self._runs.add(SequenceRange(sequences, [], None))
        ):
            return range(len(sequences))
        rows = self._rows_with(sequences)
        if rows.keys().isdisjoint(sequences) and min(sequences, default=0) >= self.floor:
            taken = dict.fromkeys(sequences)
            if len(taken) == len(sequences):
                rows.update(taken)
                return range(len(sequences))
        return [i for i, sequence in enumerate(sequences) if self.mark_running(sequence)]

    def knows(self, item: int) -> bool:
        """Whether the message is running here or has been answered."""
        return item in self._rows

    def unmark_running(self, sequence: int) -> None:
        """Remove a message that was marked as running and will not run after all."""
        if self._rows.get(sequence, b"") is None:
            del self._rows[sequence]

    def cancel(self, sequences: Iterable[int]) -> dict[Peer, list[int]]:
        """Mark the messages as cancelled, and return those that were forwarded, by destination.

        Each message is returned only once. Otherwise a route that visits a server twice would pass the cancellation
        around forever.
        """
        forwarded: dict[Peer, dict[int, None]] = {}
        for sequence in sequences:
            for item in (sequence, *self._parts.get(sequence, ())):
                if item in self._rows:
                    self._rows[item] = Answer(b"", Status.EXPIRED)
                went = self._went.pop(item, None)
                if went is not None:
                    forwarded.setdefault(went, {})[sequence] = None
        return {peer: list(went) for peer, went in forwarded.items()}

    def forget(self, sequences: Sequence[int]) -> None:
        """Remove the messages, as if they had never arrived."""
        _drop(self._rows, sequences)

    def evict(self, sequence: int) -> None:
        """Evict a cached result. If the client resends the message, the function runs again."""
        if isinstance(self._rows.get(sequence), bytes):
            del self._rows[sequence]

    def unrefused(self, sequences: Sequence[int], attempts: Sequence[int] | None) -> list[int]:
        """Return the indices of the messages whose attempt has not been rejected before.

        A duplicate of a rejected attempt must not run, because the client may have sent the message to another instance
        since.
        """
        if not self._refused:
            return list(range(len(sequences)))
        attempts = attempts or [1] * len(sequences)
        return [i for i, sequence in enumerate(sequences) if attempts[i] > self._refused.get(sequence, 0)]

    def note_attempts(self, items: Sequence[int], attempts: Sequence[int] | None) -> None:
        """Record the attempt numbers with which these messages arrived."""
        for item, attempt in [] if attempts is None else zip(items, attempts, strict=True):
            if attempt > self._asked.get(int(item), 1):
                self._asked[int(item)] = attempt

    def attempts(self, items: Sequence[int]) -> list[int]:
        """Return the latest attempt number of each message."""
        return [self._asked.get(int(item), 1) for item in items]

    def refuse(self, sequences: Sequence[int]) -> list[int]:
        """Mark the latest attempt of each message as rejected, and return those attempt numbers."""
        attempts = self.attempts(sequences)
        self._refused.update(zip(sequences, attempts, strict=True))
        return attempts

    def answer(self, sequence: int, payload: Payload, status: int) -> bool:
        """Cache the outcome of a message. Returns False if the message was not marked as running."""
        rows = self._rows_with((sequence,))
        if rows.get(sequence, b"") is not None:
            return False
        plain = status == Status.OK and isinstance(payload, bytes)
        rows[sequence] = payload if plain else Answer(payload, status)  # type: ignore[assignment]  # plain implies bytes
        return True

    def answer_all(
        self, sequences: Sequence[int], payloads: Sequence[Payload], statuses: Sequence[int] | None
    ) -> Sequence[int]:
        """Cache the outcomes, and return the indices of the messages that were running. No statuses means all OK."""
        runs = self._runs.find(sequences) if statuses is None else []
        if runs and not any(run.payloads for run in runs):
            for run in runs:
                place = run.start - sequences[0]
                run.payloads = payloads[place : place + len(run)]  # type: ignore[assignment]  # OK payloads are bytes
            return range(len(sequences))
        rows = self._rows_with(sequences)
        if statuses is None and list(map(rows.get, sequences, repeat(b""))).count(None) == len(sequences):
            rows.update(zip(sequences, payloads, strict=True))  # type: ignore[arg-type]  # OK payloads are bytes
            return range(len(sequences))
        statuses = statuses or [Status.OK] * len(sequences)
        return [i for i, sequence in enumerate(sequences) if self.answer(sequence, payloads[i], statuses[i])]

    def cached_answer(self, sequence: int) -> Answer | None:
        """Return the cached outcome of the message, or None."""
        row = self._rows.get(sequence)
        if row is None or isinstance(row, Answer):
            return row
        return Answer(row, Status.OK)

    def running(self) -> list[int]:
        """Return the messages that are running here."""
        return [item for item, row in self._rows.items() if row is None]

    def is_running(self, sequence: int) -> bool:
        return self._rows.get(sequence, b"") is None

    def note_sent(self, sequences: Sequence[int], peer: Peer) -> None:
        """Record that the results of these messages were sent to `peer`.

        Results for duplicates go to the same peer, and the messages are reported as lost if it dies.
        """
        runs = self._runs.find(sequences)
        for run in runs:
            run.where = peer
        if not runs:
            rows = self._rows_with(sequences)
            self._went_to.update(dict.fromkeys(filter(rows.__contains__, sequences), peer))

    def note_parts(self, parts: Sequence[int]) -> None:
        """Index these parts by message, so that they are removed with it."""
        for part in parts:
            self._parts.setdefault(int(part), []).append(part)

    def note_parts_sent(self, parts: Sequence[int], peer: Peer) -> None:
        """Record that these parts of split messages were sent to `peer`, including parts that this stage created."""
        for part in parts:
            if part >= self.floor:
                if part not in self._went:
                    self.note_parts([part])
                self._went[part] = peer

    def _forget_parts(self, watermark: int) -> None:
        for sequence in [sequence for sequence in self._parts if sequence < watermark]:
            for part in self._parts.pop(sequence):
                self._rows.pop(part, None)
                self._went.pop(part, None)

    def last_sent_to(self, sequence: int) -> Peer | None:
        return self._went.get(sequence)

    def note_sent_before(self, items: Sequence[int], peer: Peer) -> None:
        """Record that these results were sent to `peer` earlier and are being sent again."""
        self._were.setdefault(peer, set()).update(map(int, items))

    def note_unsent(self, items: Sequence[int], peer: Peer) -> None:
        """Record that `peer` never started on these results, so that they are not blamed if it crashes."""
        for item in items:
            if self._went.get(item) == peer:
                del self._went[item]

    def may_have_had(self, items: Sequence[int], peer: Peer) -> bool:
        """Whether `peer` may have received all of these messages earlier."""
        return self._were.get(peer, set()).issuperset(map(int, items))

    def messages_at(self, peer: Peer) -> list[int]:
        """Return the messages whose result, or part of it, was last sent to `peer`, in order. Some may have ended."""
        return sorted({int(item) for item, went in self._went.items() if went == peer})

    def moved_from(self, peer: Peer) -> list[int]:
        """Remove and return the messages whose results went to the dead `peer` first and to another instance later."""
        were = self._were.pop(peer, set()).difference(self.messages_at(peer))
        return sorted(sequence for sequence in were if sequence >= self.floor)


def _drop(rows: dict[int, Any], sequences: Iterable[int]) -> None:
    deque(map(rows.pop, sequences, repeat(None)), maxlen=0)  # a loop in C; this runs for every message
