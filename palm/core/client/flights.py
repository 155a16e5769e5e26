"""Tracks the payload of each unfinished message of a job, and the instance to which the message was sent.

A `Flight` is a group of messages that were sent to one peer at the same time. To save CPU time, consecutive messages of
the same group are stored as a single range of sequence numbers. A message gets an individual entry only when it is
resent or finishes separately from the rest of its range.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import chain
from typing import Iterator, Mapping, Sequence

from palm.core.delivery.sequence_ranges import SequenceRange, SequenceRanges
from palm.core.message import Payload
from palm.core.peers.link import Link
from palm.core.scheduling.send_window import SendWindow

MIN_RANGE_MESSAGES = 4
"""The minimum number of consecutive messages that are stored as a range rather than individually."""


class Flight:
    """A group of messages that were sent to one peer at the same time, with the same attempt number.

    `due` is the time at which the reply to the messages becomes overdue, and `expires` is the deadline of the messages.
    """

    __slots__ = (
        "link",
        "window",
        "sequences",
        "attempt",
        "sent_at",
        "due",
        "expires",
        "open_count",
        "timeout_period",
        "queried_at",
    )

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
        """The flow-control window that these messages count against until they finish. This attribute is None if the
        client learns of finished messages from the instance's progress reports instead of from results.
        """
        self.sequences = sequences
        self.attempt = attempt
        self.sent_at = sent_at
        self.due = due
        self.expires = expires
        self.open_count = len(sequences)
        """The number of messages in this group that have neither finished nor been resent."""
        self.timeout_period = 1
        """The number of the current timeout period for these messages, starting at 1. The period number increases each
        time the client decides to keep waiting for a reply instead of resending the messages.
        """
        self.queried_at: int | None = None
        """The time at which the client asked the route's instances whether they still hold these messages. The query
        time is None until the reply to the messages is overdue.
        """
        if link is not None:
            link.outstanding += self.open_count

    def remove(self, count: int) -> None:
        """Record that `count` messages have left this group, because they have finished or are being resent."""
        self.open_count -= count
        if self.link is not None:
            self.link.outstanding -= count
        if self.window is not None:
            self.window.add(-count)


class OpenMessages(Mapping[int, Flight]):
    """Stores a job's unfinished messages and their payloads. This class is also a mapping from each message's sequence
    number to the `Flight` (group of messages) in which the message was last sent.
    """

    def __init__(self) -> None:
        self._ranges: SequenceRanges[Flight] = SequenceRanges()
        self._flight_of: dict[int, Flight] = {}
        """The group in which each message was last sent, for the messages that are stored individually rather than in a
        range.
        """
        self._payload_of: dict[int, bytes] = {}
        """The payload of each message that is stored individually rather than in a range."""
        self.count = 0

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        return chain(self._flight_of, *(span.sequences for span in self._ranges))

    def __getitem__(self, sequence: int) -> Flight:
        span = self._ranges.containing(sequence)
        return self._flight_of[sequence] if span is None else span.location

    def payload(self, sequence: int) -> bytes:
        span = self._ranges.containing(sequence)
        return self._payload_of[sequence] if span is None else span.payloads[sequence - span.start]

    def payloads(self, sequences: Sequence[int]) -> list[Payload]:
        """Return the payloads of these messages in a new list."""
        spans = self._ranges.find(sequences)
        if spans:
            return [*chain.from_iterable(span.payloads for span in spans)]
        self._expand_ranges(sequences)
        return list(map(self._payload_of.__getitem__, sequences))

    def filter_open(self, sequences: Sequence[int]) -> Sequence[int]:
        """Return the given sequence numbers whose messages have not finished."""
        if self._ranges.find(sequences):
            return sequences
        self._expand_ranges(sequences)
        return list(filter(self._flight_of.__contains__, sequences))

    def in_flight(self, flight: Flight) -> list[int]:
        """Return the sequence numbers of the messages in the group `flight` that have neither finished nor been
        resent.
        """
        return [sequence for sequence in flight.sequences if self.get(sequence) is flight]

    def by_flight(self, sequences: Iterable[int]) -> dict[Flight, list[int]]:
        """Group those of the messages that are unfinished by the `Flight` in which they were last sent."""
        groups: dict[Flight, list[int]] = {}
        for sequence in sequences:
            if (flight := self.get(sequence)) is not None:
                groups.setdefault(flight, []).append(sequence)
        return groups

    def first_open(self, floor: int, stop: int) -> int:
        """Return the lowest unfinished sequence number in `range(floor, stop)`, or `stop` if there is none."""
        if floor in self._flight_of and not self._ranges.ranges:
            return floor
        if self._ranges.ranges:
            stop = self._ranges.ranges[0].start
        return next(filter(self._flight_of.__contains__, range(floor, stop)), stop) if self._flight_of else stop

    def add(self, sequences: range, payloads: list[bytes], flight: Flight) -> None:
        self.count += len(sequences)
        if len(sequences) >= MIN_RANGE_MESSAGES:
            self._ranges.add(SequenceRange(sequences, list(payloads), flight))
        else:
            self._flight_of.update(dict.fromkeys(sequences, flight))
            self._payload_of.update(zip(sequences, payloads, strict=True))

    def add_one(self, sequence: int, payload: bytes, flight: Flight) -> None:
        self.count += 1
        self._flight_of[sequence] = flight
        self._payload_of[sequence] = payload

    def end_one(self, sequence: int) -> int | None:
        """Stop tracking one finished message, and return the size of its payload. If the message has already ended or
        is stored as part of a range, do nothing and return None.
        """
        flight = self._flight_of.pop(sequence, None)
        if flight is None:
            return None
        flight.remove(1)
        self.count -= 1
        return len(self._payload_of.pop(sequence))

    def move(self, sequences: Sequence[int], flight: Flight) -> None:
        """Record that these messages now belong to `flight`, the group in which they were last sent."""
        spans = self._ranges.find(sequences)
        for span in spans:
            span.location = flight
        if not spans:
            self._expand_ranges(sequences)
            self._flight_of.update(dict.fromkeys(sequences, flight))

    def end(self, sequences: Sequence[int]) -> int:
        """Stop tracking these messages, which have finished. Returns the total size in bytes of the finished messages'
        payloads.
        """
        spans = self._ranges.find(sequences)
        if spans:
            for span in spans:
                span.location.remove(len(span))
            self._ranges.drop(range(spans[0].start, spans[-1].stop))
            self.count -= len(sequences)
            return sum(map(len, chain.from_iterable(span.payloads for span in spans)))
        self._expand_ranges(sequences)
        flights = list(map(self._flight_of.pop, sequences))
        self.count -= len(sequences)
        for flight, count in Counter(flights).items():
            flight.remove(count)
        return sum(map(len, map(self._payload_of.pop, sequences)))

    def _expand_ranges(self, sequences: Sequence[int]) -> None:
        """Convert the stored ranges that contain these messages into one entry per message."""
        for span in self._ranges.pop_overlapping(sequences) if self._ranges and sequences else ():
            self._flight_of.update(dict.fromkeys(span.sequences, span.location))
            self._payload_of.update(zip(span.sequences, span.payloads, strict=True))
