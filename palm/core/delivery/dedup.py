"""What a server remembers of the messages of one job at one stage, so that a message that is sent twice runs once.

It holds the sequences at or above the client's watermark, so the client's window bounds it. It does not send answers.
"""

from __future__ import annotations

from collections import deque
from itertools import repeat
from typing import Any, Iterable, NamedTuple, Sequence

from palm.core.delivery.sequence_ranges import SequenceRange, SequenceRanges
from palm.core.message import Header, Payload, Peer, Status


class Answer(NamedTuple):
    """How a message ended at this stage. Kept until the message has ended for the client."""

    payload: Payload
    status: int


class DedupTable:
    __slots__ = ("floor", "header", "_runs", "_row_of", "_went_to", "_were", "_parts", "_asked", "_refused")

    def __init__(self, header: Header) -> None:
        self.floor = 0
        """The client's watermark: nothing below it is kept."""
        self.header = header
        """The header of the latest request: whoever asked last gets the answers."""
        self._runs: SequenceRanges[Peer | None] = SequenceRanges()
        """Messages to which the same happens, with their answers, and the instance that got these if one did. They move
        to the two tables below when one of them is treated alone: use `_rows` and `_went`."""
        # sequence -> payload where it is OK (the common case, without an object of its own), Answer where it is not,
        # None while it runs.
        self._row_of: dict[int, bytes | Answer | None] = {}
        self._went_to: dict[int, Peer] = {}
        """By message: the server instance that its answer was last sent to."""
        # Messages that were sent on more than once: who had them before.
        self._were: dict[Peer, set[int]] = {}
        # Of messages that must not run twice: the attempt at which each was asked for, where it was not the first, and
        # the one at which it was turned away.
        self._asked: dict[int, int] = {}
        self._refused: dict[int, int] = {}
        # Parts by their message: a range of sequences does not find them.
        self._parts: dict[int, list[int]] = {}

    @property
    def _rows(self) -> dict[int, bytes | Answer | None]:
        if self._runs:
            self._part_runs()
        return self._row_of

    @property
    def _went(self) -> dict[int, Peer]:
        if self._runs:
            self._part_runs()
        return self._went_to

    def _rows_with(self, sequences: Sequence[int]) -> dict[int, bytes | Answer | None]:
        """The table of single messages, with these in it if they are known."""
        if self._runs and sequences:
            self._part_runs(sequences)
        return self._row_of

    def _part_runs(self, sequences: Sequence[int] | None = None) -> None:
        """Give each message of the runs an entry of its own; with `sequences`, only where these are among them."""
        for run in self._runs.take_out(sequences):
            self._row_of.update(zip(run.sequences, run.payloads or repeat(None), strict=False))
            if run.where is not None:
                self._went_to.update(dict.fromkeys(run.sequences, run.where))

    def __len__(self) -> int:
        return len(self._rows)

    def advance(self, watermark: int) -> None:
        """Forget everything below `watermark`."""
        floor = self.floor
        if watermark <= floor:
            return
        self.floor = watermark
        self._runs.drop(range(watermark))
        if self._parts:
            self._forget_parts(watermark)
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
        for attempts in (self._asked, self._refused):
            for sequence in [sequence for sequence in attempts if sequence < watermark]:
                del attempts[sequence]

    def take(self, sequence: int) -> bool:
        """Note that the message runs from now on. False where it is running, has been answered, or has ended."""
        if sequence < self.floor or sequence in self._rows_with((sequence,)):
            return False
        self._row_of[sequence] = None
        return True

    def take_all(self, sequences: Sequence[int]) -> Sequence[int]:
        """`take` each message. Returns the indices of those that are new."""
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
        return [i for i, sequence in enumerate(sequences) if self.take(sequence)]

    def knows(self, item: int) -> bool:
        """Whether the message runs here or was answered."""
        return item in self._rows

    def untake(self, sequence: int) -> None:
        """The message was taken and will not run."""
        if self._rows.get(sequence, b"") is None:
            del self._rows[sequence]

    def give_up(self, sequences: Iterable[int]) -> dict[Peer, list[int]]:
        """Nobody waits for these messages any more. Returns the peers that their answers were sent to, each with its
        messages.

        Each is returned once: otherwise a route that visits a server twice would send the news in circles.
        """
        onward: dict[Peer, dict[int, None]] = {}
        for sequence in sequences:
            for item in (sequence, *self._parts.get(sequence, ())):
                if item in self._rows:
                    self._rows[item] = Answer(b"", Status.EXPIRED)
                went = self._went.pop(item, None)
                if went is not None:
                    onward.setdefault(went, {})[sequence] = None
        return {peer: list(went) for peer, went in onward.items()}

    def forget(self, sequences: Sequence[int]) -> None:
        """Forget these messages, as if they had never come."""
        _drop(self._rows, sequences)

    def let_go(self, sequence: int) -> None:
        """Drop the kept result. If the client asks for it again, the function runs again."""
        if isinstance(self._rows.get(sequence), bytes):
            del self._rows[sequence]

    def ask(self, sequences: Sequence[int], attempts: Sequence[int] | None) -> list[int]:
        """The indices of the messages that may run at this attempt. The others were refused at it: this is a second
        copy, and the client may have sent them to another instance meanwhile."""
        if not self._refused:
            return list(range(len(sequences)))
        attempts = attempts or [1] * len(sequences)
        return [i for i, sequence in enumerate(sequences) if attempts[i] > self._refused.get(sequence, 0)]

    def asked(self, items: Sequence[int], attempts: Sequence[int] | None) -> None:
        """Note the attempts at which these messages came."""
        for item, attempt in [] if attempts is None else zip(items, attempts, strict=True):
            if attempt > self._asked.get(int(item), 1):
                self._asked[int(item)] = attempt

    def attempts(self, items: Sequence[int]) -> list[int]:
        """The latest attempts of these messages."""
        return [self._asked.get(int(item), 1) for item in items]

    def refuse(self, sequences: Sequence[int]) -> list[int]:
        """Refuse these messages, and return the attempts that the refusal is for."""
        attempts = self.attempts(sequences)
        self._refused.update(zip(sequences, attempts, strict=True))
        return attempts

    def answer(self, sequence: int, payload: Payload, status: int) -> bool:
        """Keep how the message ended. False where it was not running here: it was forgotten or answered meanwhile."""
        rows = self._rows_with((sequence,))
        if rows.get(sequence, b"") is not None:
            return False
        plain = status == Status.OK and isinstance(payload, bytes)
        rows[sequence] = payload if plain else Answer(payload, status)  # type: ignore[assignment]  # plain says bytes
        return True

    def answer_all(
        self, sequences: Sequence[int], payloads: Sequence[Payload], statuses: Sequence[int] | None
    ) -> Sequence[int]:
        """`answer` each message; without statuses all are OK. Returns the indices of those that were running here."""
        runs = self._runs.find(sequences) if statuses is None else []
        if runs and not any(run.payloads for run in runs):
            for run in runs:
                place = run.start - sequences[0]
                run.payloads = payloads[place : place + len(run)]  # type: ignore[assignment]  # what is OK is bytes
            return range(len(sequences))
        rows = self._rows_with(sequences)
        if statuses is None and list(map(rows.get, sequences, repeat(b""))).count(None) == len(sequences):
            rows.update(zip(sequences, payloads, strict=True))  # type: ignore[arg-type]  # what is OK is bytes
            return range(len(sequences))
        statuses = statuses or [Status.OK] * len(sequences)
        return [i for i, sequence in enumerate(sequences) if self.answer(sequence, payloads[i], statuses[i])]

    def recall(self, sequence: int) -> Answer | None:
        """The kept answer; None where there is none."""
        row = self._rows.get(sequence)
        if row is None or isinstance(row, Answer):
            return row
        return Answer(row, Status.OK)

    def running(self) -> list[int]:
        """The messages that run here."""
        return [item for item, row in self._rows.items() if row is None]

    def runs(self, sequence: int) -> bool:
        return self._rows.get(sequence, b"") is None

    def note_sent(self, sequences: Sequence[int], peer: Peer) -> None:
        """The answers of these messages were sent to `peer`. Repeated answers go there, too, and the messages are
        reported as lost when that peer dies."""
        runs = self._runs.find(sequences)
        for run in runs:
            run.where = peer
        if not runs:
            rows = self._rows_with(sequences)
            self._went_to.update(dict.fromkeys(filter(rows.__contains__, sequences), peer))

    def note_parts(self, parts: Sequence[int]) -> None:
        """Remember that these are parts, so that they are forgotten with their message."""
        for part in parts:
            self._parts.setdefault(int(part), []).append(part)

    def note_parts_sent(self, parts: Sequence[int], peer: Peer) -> None:
        """As `note_sent`, for parts. They may have been made here."""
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
        """The answers of these messages went to `peer` before, and are sent to another instance now."""
        self._were.setdefault(peer, set()).update(map(int, items))

    def note_unsent(self, items: Sequence[int], peer: Peer) -> None:
        """The answers of these messages never reached `peer`, so its death does not count for them."""
        for item in items:
            if self._went.get(item) == peer:
                del self._went[item]

    def may_have_had(self, items: Sequence[int], peer: Peer) -> bool:
        """Whether `peer` may have had all of these messages before."""
        return self._were.get(peer, set()).issuperset(map(int, items))

    def messages_at(self, peer: Peer) -> list[int]:
        """The messages whose answer, or a part of it, last went to `peer`, in order. Some may have ended meanwhile."""
        return sorted({int(item) for item, went in self._went.items() if went == peer})

    def moved_from(self, peer: Peer) -> list[int]:
        """The messages whose answers went to `peer` and later to another instance. Forgets them, as `peer` is gone."""
        were = self._were.pop(peer, set()).difference(self.messages_at(peer))
        return sorted(sequence for sequence in were if sequence >= self.floor)


def _drop(rows: dict[int, Any], sequences: Iterable[int]) -> None:
    deque(map(rows.pop, sequences, repeat(None)), maxlen=0)  # a loop in C; this runs for every message
