"""Tracks the location and payload of each open (unfinished) message of a job.

A *flight* is a group of messages sent to one peer at the same time. Consecutive messages that stay together are stored
as one `SequenceRange`. A message gets its own entry only when something happens to it alone.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain
from typing import Iterator, Mapping, Sequence

from palm.core.delivery.sequence_ranges import SequenceRange, SequenceRanges
from palm.core.message import Payload
from palm.core.peers.links import Link
from palm.core.scheduling.send_window import SendWindow

MIN_RANGE_MESSAGES = 4
"""The fewest messages that are worth storing as a range."""


class Flight:
    """Messages sent to one peer at the same time, as one attempt.

    `due` is when the answer becomes overdue, and `expires` is the messages' deadline.
    """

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
        """The number of its messages that have neither ended nor been resent."""
        self.waits = 1
        """One more than the number of times that the flight became overdue without being resent."""
        self.asked_at: int | None = None
        """When the client asked the instances whether they hold these messages. None until the flight is overdue."""
        if link is not None:
            link.outstanding += self.left

    def remove(self, count: int) -> None:
        """Record that `count` messages have ended or left the flight."""
        self.left -= count
        if self.link is not None:
            self.link.outstanding -= count
        if self.window is not None:
            self.window.add(-count)


class OpenMessages(Mapping[int, Flight]):
    """Maps the sequence number of each open message to its flight, and stores its payload."""

    def __init__(self) -> None:
        self._runs: SequenceRanges[Flight] = SequenceRanges()
        self._flight_of: dict[int, Flight] = {}
        """The flights of the messages that are not in a range."""
        self._payload_of: dict[int, bytes] = {}
        """The payloads of the same messages."""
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
        """Return the payloads of these messages in a new list."""
        runs = self._runs.find(sequences)
        if runs:
            return [*chain.from_iterable(run.payloads for run in runs)]
        self._part(sequences)
        return list(map(self._payload_of.__getitem__, sequences))

    def present(self, sequences: Sequence[int]) -> Sequence[int]:
        """Return those of the messages that are still open."""
        if self._runs.find(sequences):
            return sequences
        self._part(sequences)
        return list(filter(self._flight_of.__contains__, sequences))

    def of(self, flight: Flight) -> list[int]:
        """Return the messages that are still in this flight."""
        return [sequence for sequence in flight.sequences if self.get(sequence) is flight]

    def first(self, floor: int, stop: int) -> int:
        """Return the lowest open sequence number from `floor` up to `stop`, or `stop` if there is none."""
        stop = next((run.start for run in self._runs), stop)
        return next(filter(self._flight_of.__contains__, range(floor, stop)), stop) if self._flight_of else stop

    def add(self, sequences: range, payloads: list[bytes], flight: Flight) -> None:
        self._count += len(sequences)
        if len(sequences) >= MIN_RANGE_MESSAGES:
            self._runs.add(SequenceRange(sequences, list(payloads), flight))
        else:
            self._flight_of.update(dict.fromkeys(sequences, flight))
            self._payload_of.update(zip(sequences, payloads, strict=True))

    def move(self, sequences: Sequence[int], flight: Flight) -> None:
        """Move the messages to this flight."""
        runs = self._runs.find(sequences)
        for run in runs:
            run.where = flight
        if not runs:
            self._part(sequences)
            self._flight_of.update(dict.fromkeys(sequences, flight))

    def end(self, sequences: Sequence[int]) -> int:
        """Remove the messages from their flights and from the table. Returns the total size of their payloads."""
        runs = self._runs.find(sequences)
        if runs:
            for run in runs:
                run.where.remove(len(run))
            self._runs.drop(range(runs[0].start, runs[-1].stop))
            self._count -= len(sequences)
            return sum(map(len, chain.from_iterable(run.payloads for run in runs)))
        self._part(sequences)
        flights = list(map(self._flight_of.pop, sequences))
        self._count -= len(sequences)
        for flight, count in Counter(flights).items():
            flight.remove(count)
        return sum(map(len, map(self._payload_of.pop, sequences)))

    def _part(self, sequences: Sequence[int]) -> None:
        """Break up the ranges that contain these messages into individual entries."""
        for run in self._runs.take_out(sequences) if self._runs and sequences else ():
            self._flight_of.update(dict.fromkeys(run.sequences, run.where))
            self._payload_of.update(zip(run.sequences, run.payloads, strict=True))
