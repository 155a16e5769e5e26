"""The deduplication table, which lets a server run a message only once even if the message arrives several times."""

from __future__ import annotations

from collections import deque
from itertools import repeat
from typing import Any, Iterable, Mapping, NamedTuple, Sequence

from palm.core.delivery.sequence_ranges import SequenceRange, SequenceRanges
from palm.core.message import Header, Payload, Peer, Status


class Answer(NamedTuple):
    """The outcome of a message at one stage of its route. A server caches the outcome until the client reports that
    this message and all earlier messages have ended.
    """

    payload: Payload
    status: int


class DedupTable:
    """Records which messages of one job and stage are running on this server instance, and caches the outcomes of
    finished messages.

    A duplicate of a running message is ignored, and a duplicate of a finished message is answered from the cache. The
    table also records the instance to which each result was forwarded, so that the client can be notified if that
    instance dies.

    The table drops all messages below the client's lowest unfinished sequence number (its watermark). The client's
    limit on unfinished messages therefore also limits the size of the table.
    """

    __slots__ = ("floor", "header", "metadata", "_runs", "_row_of", "_went_to", "_were", "_parts", "_asked", "_refused")

    def __init__(self, header: Header) -> None:
        self.floor = 0
        """The client's lowest unfinished sequence number. The table does not store messages with a lower sequence
        number.
        """
        self.header = header
        """The header of the most recently received batch, which determines where results are sent."""
        self.metadata: dict[int, bytes] = {}
        """The per-message metadata, by sequence number. The metadata is forwarded to the next stage along with each
        message's result.
        """
        self._runs: SequenceRanges[Peer | None] = SequenceRanges()
        """Ranges of consecutive messages in the same state, each with its results and the instance that received the
        results. When one message of a range needs individual handling, the range is converted into entries of `_row_of`
        and `_went_to`. Read the per-message dicts through the properties `_rows` and `_went`, which first convert all
        ranges into dict entries.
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
        # The ids of each split message's parts, by sequence number. A part's id does not compare equal to its sequence
        # number, so the parts could not be found without this index.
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
        """Return the dict that has one entry per message, after converting any ranges that contain `sequences` into
        such entries.
        """
        if self._runs.ranges and sequences:
            self._part_runs(sequences)
        return self._row_of

    def _part_runs(self, sequences: Sequence[int] | None = None) -> None:
        """Convert stored ranges of messages into one dict entry per message. If `sequences` is given, convert only the
        ranges that contain those messages.
        """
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
        """Store the metadata of individual messages until the client reports that those messages have ended."""
        self.metadata.update(metadata)
        if min(metadata, default=self.floor) < self.floor:
            _drop(self.metadata, [sequence for sequence in metadata if sequence < self.floor])

    def mark_running(self, sequence: int) -> bool:
        """Mark the message as running. Returns False if the message is already running, has a cached outcome, or has
        ended at the client.
        """
        if sequence < self.floor or sequence in self._rows_with((sequence,)):
            return False
        self._row_of[sequence] = None
        return True

    def is_new(self, sequence: int) -> bool:
        """Whether the message is certainly not a duplicate, so that `mark_running` would succeed."""
        return sequence >= self.floor and sequence not in self._row_of and not self._runs.ranges

    def add_result(self, sequence: int, result: bytes) -> None:
        """Cache the result of a message without first marking the message as running. The caller must have checked the
        message with `is_new`.
        """
        self._row_of[sequence] = result

    def mark_all_running(self, sequences: Sequence[int]) -> Sequence[int]:
        """Mark the messages as running, and return the indices of those that were not duplicates."""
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
        """Whether the message is running on this instance or has a cached outcome."""
        return item in self._rows

    def unmark_running(self, sequence: int) -> None:
        """Remove a message that was marked as running and will not run after all."""
        if self._rows.get(sequence, b"") is None:
            del self._rows[sequence]

    def cancel(self, sequences: Iterable[int]) -> dict[Peer, list[int]]:
        """Mark the messages as cancelled, and return those that were already forwarded, grouped by the instance that
        received them.

        Each forwarded message is returned only by the first call that cancels it. If a message were returned again, the
        instances on a route that visits a server twice would relay the cancellation to each other forever.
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
        """Return the indices of the messages whose delivery attempt this instance has not already rejected.

        A duplicate of a rejected attempt must not run, because the client may have sent the message to another instance
        after the rejection.
        """
        if not self._refused:
            return list(range(len(sequences)))
        attempts = attempts or [1] * len(sequences)
        return [i for i, sequence in enumerate(sequences) if attempts[i] > self._refused.get(sequence, 0)]

    def note_attempts(self, items: Sequence[int], attempts: Sequence[int] | None) -> None:
        """Record the delivery attempt number with which each message arrived."""
        for item, attempt in [] if attempts is None else zip(items, attempts, strict=True):
            if attempt > self._asked.get(int(item), 1):
                self._asked[int(item)] = attempt

    def attempts(self, items: Sequence[int]) -> list[int]:
        """Return the number of the latest delivery attempt received for each message."""
        return [self._asked.get(int(item), 1) for item in items]

    def refuse(self, sequences: Sequence[int]) -> list[int]:
        """Mark the latest delivery attempt of each message as rejected, and return the numbers of those attempts."""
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
        """Cache the outcomes of the messages, and return the indices of the messages that were marked as running. If
        `statuses` is None, all messages succeeded.
        """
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
        """Return the ids of the messages that are running on this instance."""
        return [item for item, row in self._rows.items() if row is None]

    def is_running(self, sequence: int) -> bool:
        return self._rows.get(sequence, b"") is None

    def note_sent(self, sequences: Sequence[int], peer: Peer) -> None:
        """Record that the results of these messages were sent to `peer`.

        If a duplicate of one of the messages arrives, its cached result is sent to the same peer. If the peer dies, the
        messages are reported to the client as lost.
        """
        runs = self._runs.find(sequences)
        for run in runs:
            run.where = peer
        if not runs:
            rows = self._rows_with(sequences)
            self._went_to.update(dict.fromkeys(filter(rows.__contains__, sequences), peer))

    def note_parts(self, parts: Sequence[int]) -> None:
        """Index the parts of split messages by sequence number, so that removing a message also removes its parts."""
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
        """Record that the results of these messages, which are about to be resent, were previously sent to `peer`."""
        self._were.setdefault(peer, set()).update(map(int, items))

    def note_unsent(self, items: Sequence[int], peer: Peer) -> None:
        """Record that `peer` never started processing these forwarded results, so that they are not suspected of
        causing a later crash of that peer.
        """
        for item in items:
            if self._went.get(item) == peer:
                del self._went[item]

    def may_have_had(self, items: Sequence[int], peer: Peer) -> bool:
        """Whether `peer` may have received all of these messages earlier."""
        return self._were.get(peer, set()).issuperset(map(int, items))

    def messages_at(self, peer: Peer) -> list[int]:
        """Return the sorted sequence numbers of the messages for which a result was most recently sent to `peer`. Some
        of the returned messages may have ended already.
        """
        return sorted({int(item) for item, went in self._went.items() if went == peer})

    def moved_from(self, peer: Peer) -> list[int]:
        """Remove and return the messages whose results were sent to `peer`, which has died, and were later resent to
        another instance.
        """
        were = self._were.pop(peer, set()).difference(self.messages_at(peer))
        return sorted(sequence for sequence in were if sequence >= self.floor)


def _drop(rows: dict[int, Any], sequences: Iterable[int]) -> None:
    deque(map(rows.pop, sequences, repeat(None)), maxlen=0)  # a loop in C; this runs for every message
