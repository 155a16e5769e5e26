"""Where the messages of a job are that have not ended, and their payloads.

A *flight* has messages that were sent to one peer at one moment. Those that came from the source together and fly
together are one run (`palm.core.delivery.sequence_ranges`); one that is treated alone gets an entry of its own.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain
from typing import Iterator, Mapping, Sequence

from palm.core.delivery.sequence_ranges import SequenceRange, SequenceRanges
from palm.core.message import Payload
from palm.core.peers.links import Link
from palm.core.scheduling.send_window import SendWindow

MANY = 4
"""So many messages are worth a run."""


class Flight:
    """Messages that were sent to one peer at one moment, as one attempt. `due` is when they are overdue, and `expires`
    their deadline."""

    __slots__ = ("link", "window", "sequences", "attempt", "sent_at", "due", "expires", "left", "waits", "asked_at")

    def __init__(
        self,
        link: Link | None,
        sequences: Sequence[int],
        attempt: int,
        sent_at: int,
        due: int,
        expires: int | None,
        window: SendWindow | None = None,
    ) -> None:
        self.link = link
        self.window = window
        """The send window that these messages occupy until they end. None if the instance reports on them itself."""
        self.sequences = sequences
        self.attempt = attempt
        self.sent_at = sent_at
        self.due = due
        self.expires = expires
        self.left = len(sequences)
        """0 <= left <= len(sequences): its messages that have not ended and were not sent again."""
        self.waits = 1
        """How often the flight became overdue without being sent again, plus 1."""
        self.asked_at: int | None = None
        """When the client asked the instances which of these messages they have; None while the flight is not
        overdue."""
        if link is not None:
            link.outstanding += self.left

    def less(self, count: int) -> None:
        """`count` of its messages have ended, or were taken out of it."""
        self.left -= count
        if self.link is not None:
            self.link.outstanding -= count
        if self.window is not None:
            self.window.add(-count)


class OpenMessages(Mapping[int, Flight]):
    """The flight of each message that has not ended."""

    def __init__(self) -> None:
        self._runs: SequenceRanges[Flight] = SequenceRanges()
        self._flight_of: dict[int, Flight] = {}
        """By message, where it is in no run."""
        self._payload_of: dict[int, bytes] = {}
        """Has the same keys."""
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        return chain(self._flight_of, *(run.sequences for run in self._runs))

    def __getitem__(self, sequence: int) -> Flight:
        run = self._runs.of(sequence)
        return self._flight_of[sequence] if run is None else run.where

    def payload(self, sequence: int) -> bytes:
        run = self._runs.of(sequence)
        return self._payload_of[sequence] if run is None else run.payloads[sequence - run.start]

    def payloads(self, sequences: Sequence[int]) -> list[Payload]:
        """In a new list."""
        runs = self._runs.find(sequences)
        if runs:
            return [*chain.from_iterable(run.payloads for run in runs)]
        self._part(sequences)
        return list(map(self._payload_of.__getitem__, sequences))

    def present(self, sequences: Sequence[int]) -> Sequence[int]:
        """Those of the messages that have not ended."""
        if self._runs.find(sequences):
            return sequences
        self._part(sequences)
        return list(filter(self._flight_of.__contains__, sequences))

    def of(self, flight: Flight) -> list[int]:
        """The messages that are still in this flight."""
        return [sequence for sequence in flight.sequences if self.get(sequence) is flight]

    def first(self, floor: int, stop: int) -> int:
        """The lowest message from `floor` on; `stop` if there is none below it."""
        stop = next((run.start for run in self._runs), stop)
        return next(filter(self._flight_of.__contains__, range(floor, stop)), stop) if self._flight_of else stop

    def add(self, sequences: range, payloads: list[bytes], flight: Flight) -> None:
        self._count += len(sequences)
        if len(sequences) >= MANY:
            self._runs.add(SequenceRange(sequences, list(payloads), flight))
        else:
            self._flight_of.update(dict.fromkeys(sequences, flight))
            self._payload_of.update(zip(sequences, payloads, strict=True))

    def move(self, sequences: Sequence[int], flight: Flight) -> None:
        """They are in this flight from now on."""
        runs = self._runs.find(sequences)
        for run in runs:
            run.where = flight
        if not runs:
            self._part(sequences)
            self._flight_of.update(dict.fromkeys(sequences, flight))

    def end(self, sequences: Sequence[int]) -> int:
        """Take these messages out of their flights, and forget them. Returns the bytes of their payloads."""
        runs = self._runs.find(sequences)
        if runs:
            for run in runs:
                run.where.less(len(run))
            self._runs.drop(range(runs[0].start, runs[-1].stop))
            self._count -= len(sequences)
            return sum(map(len, chain.from_iterable(run.payloads for run in runs)))
        self._part(sequences)
        flights = list(map(self._flight_of.pop, sequences))
        self._count -= len(sequences)
        for flight, count in Counter(flights).items():
            flight.less(count)
        return sum(map(len, map(self._payload_of.pop, sequences)))

    def _part(self, sequences: Sequence[int]) -> None:
        """Give each message of the runs that these are in an entry of its own."""
        for run in self._runs.take_out(sequences) if self._runs and sequences else ():
            self._flight_of.update(dict.fromkeys(run.sequences, run.where))
            self._payload_of.update(zip(run.sequences, run.payloads, strict=True))
