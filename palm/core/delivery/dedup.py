"""The deduplication table, which lets a server run a message only once even if the message arrives several times.

A client resends any message whose outcome it has not received, so a server must recognize a second copy. In a table,
each message is in one of four states:

    state     entered by                            a copy that arrives now
    unknown   the start; `forget`, `evict` or       runs
              `unmark_running`
    running   `mark_running`, `mark_all_running`    is ignored
    answered  `record_answer(s)`, `add_result`,     gets the cached outcome
              `cancel`
    ended     `advance` past its sequence number    is ignored, because the client has the outcome

*Two representations.* One dict entry per message would take half of a fast server's CPU time. Consecutive messages in
the same state are therefore stored as one range, whose `payloads` are empty while they are running. When one message
needs individual treatment, its range is *expanded* into dict entries, and never becomes a range again.

Invariants:

- A message is in a range or in `_outcome_by_id`, never in both. So before you read the dicts, expand what you need:
  `_outcomes_with` expands the ranges of some messages, and `_outcomes` and `_destinations` expand everything.
- Ranges hold only successful results. Any other outcome expands its range.
- An id is a sequence number, or a `Part` of a split message. A part sorts like its sequence number but is not equal to
  it, so each part in the dicts must also be in `_parts`, where `advance` and `cancel` look for it.

Most methods run for every message or batch. They test whether a container is empty before they call a helper, and leave
loops over a batch to C functions such as `map` and `dict.update`.
"""

from __future__ import annotations

from collections import deque
from itertools import compress, filterfalse, groupby, repeat
from typing import Any, Container, Final, Iterable, Mapping, NamedTuple, Sequence

from msgspec import Struct

from palm.core.delivery.parts import (
    BranchRange,
    Part,
    PartGroup,
    PartRange,
    PartRanges,
    Path,
    items_at,
    parts_at,
    sequence_of_part,
    sequences_of,
)
from palm.core.delivery.sequence_ranges import SequenceRange, SequenceRanges, bounds_of
from palm.core.message import Direction, Header, Payload, Peer, Status, select_items

_RUNNING: Final = None
"""The outcome of a message that has not finished."""

_NOT_RUNNING: Final = b""
"""The default for looking up an outcome. With `dict.get`'s own default, an unknown message would seem to be running."""

_FIRST_ATTEMPT = 1
"""The delivery attempt of every message in a batch whose `attempts` is None."""

_MAX_PYTHON_LOOP = 4
"""The number of messages up to which `advance` removes them itself. A loop in C has a fixed cost to set up."""


class Answer(NamedTuple):
    """The outcome of a message at one stage of its route. A server caches the outcome until the client reports that
    this message and all earlier messages have ended.
    """

    payload: Payload
    status: int


class _SentParts(Struct):
    """A batch of parts that was forwarded to `peer`."""

    highest_sequence: int
    parts: Sequence[int]
    peer: Peer


class DedupTable:
    """Records which messages of one job and stage are running on this server instance, and caches the outcomes of
    finished messages.

    The table also records the instance to which each result was forwarded, so that the client can be notified if that
    instance dies.

    The table drops all messages below the client's lowest unfinished sequence number (its watermark). The client's
    limit on unfinished messages therefore also limits the size of the table.

    Each form in which a batch holds consecutive ids has its own index of ranges: `_ranges` for a `range`,
    `_branch_ranges` for a `BranchRange`, and `_part_ranges` for `PartRanges`.
    """

    __slots__ = (
        "floor",
        "header",
        "metadata",
        "taken_over",
        "_ranges",
        "_outcome_by_id",
        "_destination_by_id",
        "_earlier_destinations",
        "_parts",
        "_part_ranges",
        "_branch_ranges",
        "_sent_parts",
        "_latest_attempts",
        "_rejected_attempts",
    )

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
        self.taken_over: frozenset[int] = frozenset()
        """The running messages that were resent during a change of leader. The new leader needs their results."""
        self._ranges: SequenceRanges[Peer | None] = SequenceRanges()
        """Ranges of consecutive messages in the same state, each with its results and the instance that received the
        results.
        """
        # The value is `_RUNNING`, or the bare payload if the message succeeded (which saves an object in the common
        # case), or otherwise an Answer.
        self._outcome_by_id: dict[int, bytes | Answer | None] = {}
        self._destination_by_id: dict[int, Peer] = {}
        """The instance that each message's result was last sent to."""
        # For results that were sent more than once: the messages that each earlier destination received.
        self._earlier_destinations: dict[Peer, set[int]] = {}
        # For at-most-once messages: the latest attempt received (if above 1), and the latest attempt rejected.
        self._latest_attempts: dict[int, int] = {}
        self._rejected_attempts: dict[int, int] = {}
        # The ids of each split message's parts, by sequence number. A part's id does not compare equal to its sequence
        # number, so the parts could not be found without this index.
        self._parts: dict[int, list[int]] = {}
        self._part_ranges: dict[int, dict[PartGroup, SequenceRanges[Peer | None]]] = {}
        """Like `_ranges`, for parts: the ranges of positions in each split, by sequence number. No range is added for a
        message that is in `_parts`.
        """
        self._branch_ranges: dict[Path, SequenceRanges[Peer | None]] = {}
        """Like `_ranges`, for the parts with each path. No range is added for a message that is in `_parts`, and the
        table never has both these and `_part_ranges`.
        """
        self._sent_parts: list[_SentParts] = []
        """Forwarded parts, which are moved to `_destination_by_id` only if a destination is looked up. That is rare."""

    @property
    def _outcomes(self) -> dict[int, bytes | Answer | None]:
        if self._ranges.ranges or self._part_ranges or self._branch_ranges:
            self._expand_ranges()
        return self._outcome_by_id

    @property
    def _destinations(self) -> dict[int, Peer]:
        if self._ranges.ranges or self._part_ranges or self._branch_ranges:
            self._expand_ranges()
        if self._sent_parts:
            self._index_sent_parts()
        return self._destination_by_id

    def _outcomes_with(self, sequences: Sequence[int]) -> dict[int, bytes | Answer | None]:
        """Return the dict that maps individual messages to their outcomes. If any of the messages in `sequences` are
        stored as part of a range, those ranges are first expanded into one dict entry per message.
        """
        if (self._ranges.ranges or self._part_ranges or self._branch_ranges) and sequences:
            self._expand_ranges(sequences)
        return self._outcome_by_id

    def _expand_ranges(self, sequences: Sequence[int] | None = None) -> None:
        """Convert stored ranges of messages into one dict entry per message. If `sequences` is given, convert only the
        ranges that contain those messages.
        """
        if sequences:
            sequences = sequences_of(sequences)
        for span in self._ranges.pop_overlapping(sequences):
            self._outcome_by_id.update(zip(span.sequences, span.payloads or repeat(_RUNNING), strict=False))
            if span.location is not None:
                self._destination_by_id.update(dict.fromkeys(span.sequences, span.location))
        # Ranges of parts have no location, because `_sent_parts` has their destinations.
        if self._part_ranges:
            wanted = self._part_ranges if sequences is None else sequences
            for sequence in dict.fromkeys(wanted):  # a copy, because the loop removes entries
                for group, spans in self._part_ranges.pop(sequence, {}).items():
                    for span in spans:
                        self._add_parts(parts_at(sequence, group, span.sequences), span.payloads)
        for path, spans in self._branch_ranges.items():
            for span in spans.pop_overlapping(sequences):
                self._add_parts(items_at(span.sequences, path), span.payloads)
        self._drop_empty_branches()

    def _drop_empty_branches(self) -> None:
        """Remove the paths without ranges, so that `_branch_ranges` is true only if it has something to expand."""
        self._branch_ranges = {path: spans for path, spans in self._branch_ranges.items() if spans.ranges}

    def _add_parts(self, parts: Sequence[int], results: list[bytes]) -> None:
        self._outcome_by_id.update(zip(parts, results or repeat(_RUNNING), strict=False))
        self.record_parts(parts)

    def __len__(self) -> int:
        return len(self._outcomes)

    def advance(self, watermark: int) -> None:
        """Forget all messages with a sequence number below `watermark`."""
        floor = self.floor
        if watermark <= floor:  # an older batch may arrive after a newer one
            return
        self.floor = watermark
        if self._ranges.ranges:
            self._ranges.drop(range(watermark))
        if self._parts or self._part_ranges or self._branch_ranges or self._sent_parts:
            self._forget_parts(watermark)

        # The watermark also passes messages that other instances ran, so iterate over whichever is shorter: the
        # sequence numbers that it has passed, or the dict.
        passed = watermark - floor
        if self.metadata:
            if passed > len(self.metadata):
                _drop(self.metadata, [sequence for sequence in self.metadata if sequence < watermark])
            else:
                _drop(self.metadata, range(floor, watermark))
        outcomes, destinations = self._outcome_by_id, self._destination_by_id
        if passed > len(outcomes):
            ended: Sequence[int] = [sequence for sequence in outcomes if sequence < watermark]
        else:
            ended = range(floor, watermark)

        if len(ended) > _MAX_PYTHON_LOOP:
            _drop(outcomes, ended)
            if destinations:
                _drop(destinations, ended)
        else:
            for sequence in ended:
                outcomes.pop(sequence, None)
                destinations.pop(sequence, None)
        if self._earlier_destinations or self._latest_attempts or self._rejected_attempts:
            self._forget_retries(ended, watermark)

    def _forget_retries(self, ended: Sequence[int], watermark: int) -> None:
        for earlier in self._earlier_destinations.values():
            earlier.difference_update(ended)
        for attempts in (self._latest_attempts, self._rejected_attempts):
            _drop(attempts, [sequence for sequence in attempts if sequence < watermark])

    def record_metadata(self, metadata: Mapping[int, bytes]) -> None:
        """Store the metadata of individual messages until the client reports that those messages have ended."""
        self.metadata.update(metadata)
        if min(metadata, default=self.floor) < self.floor:  # `advance` has passed these, and would not remove them
            _drop(self.metadata, [sequence for sequence in metadata if sequence < self.floor])

    def mark_running(self, sequence: int) -> bool:
        """Mark the message as running. Returns False if the message is already running, has a cached outcome, or has
        ended at the client.
        """
        if sequence < self.floor or sequence in self._outcomes_with((sequence,)):
            return False
        self._outcome_by_id[sequence] = _RUNNING
        return True

    def is_new(self, sequence: int) -> bool:
        """Whether the message is certainly not a duplicate, so that `mark_running` would succeed.

        This is the fast path's check. It does not search the ranges, and returns False if there are any.
        """
        return sequence >= self.floor and sequence not in self._outcome_by_id and not self._ranges.ranges

    def add_result(self, sequence: int, result: bytes) -> None:
        """Cache the result of a message without first marking the message as running. The caller must have checked the
        message with `is_new`.
        """
        self._outcome_by_id[sequence] = result

    def mark_all_running(self, sequences: Sequence[int]) -> Sequence[int]:
        """Mark the messages as running, and return the indices of those that were not duplicates."""
        # Best case: store the batch as ranges. `SequenceRanges.add` refuses a range that overlaps another.
        if isinstance(sequences, range) and sequences.start >= self.floor:
            is_in_dict = self._outcome_by_id and not self._outcome_by_id.keys().isdisjoint(sequences)
            if not is_in_dict and self._ranges.add(SequenceRange(sequences, [], None)):
                return range(len(sequences))
        if type(sequences) is BranchRange and self._add_branch_range(sequences):
            return range(len(sequences))
        if type(sequences) is PartRanges:
            return self._mark_part_ranges(sequences)

        # Next best: update the dict in one step, if no message is known or occurs twice in the batch.
        outcomes = self._outcomes_with(sequences)
        marked = dict.fromkeys(sequences, _RUNNING)
        are_new = len(marked) == len(sequences) and outcomes.keys().isdisjoint(sequences)
        if are_new and min(sequences_of(sequences), default=0) >= self.floor:
            outcomes.update(marked)
            indices: Sequence[int] = range(len(sequences))
        else:
            indices = [i for i, sequence in enumerate(sequences) if self.mark_running(sequence)]
        if indices and isinstance(sequences[0], Part):  # a batch never mixes parts and whole messages
            self.record_parts(select_items(sequences, indices))
        return indices

    def _mark_part_ranges(self, parts: PartRanges) -> Sequence[int]:
        """Store the ranges of parts up to the first that may have a duplicate, and the remaining parts one by one."""
        stored = 0
        for part_range in parts.ranges:
            if not self._add_part_range(part_range):
                break
            stored += len(part_range.positions)
        if stored == len(parts):
            return range(stored)
        new_in_rest = self.mark_all_running(list(parts[stored:]))
        if not new_in_rest:
            return range(stored)
        return [*range(stored), *map(stored.__add__, new_in_rest)]

    def _add_part_range(self, parts: PartRange) -> bool:
        """Mark the parts as running. Returns False, and changes nothing, if any of them may be a duplicate."""
        if parts.sequence < self.floor:
            return False
        if parts.sequence in self._parts or self._branch_ranges:  # a duplicate there would not overlap a range here
            return False
        splits = self._part_ranges.setdefault(parts.sequence, {})
        return splits.setdefault(parts.group, SequenceRanges()).add(SequenceRange(parts.positions, [], None))

    def _add_branch_range(self, parts: BranchRange) -> bool:
        """Mark the parts as running. Returns False if any of them may be a duplicate."""
        sequences = parts.sequences
        if not sequences or sequences.start < self.floor:
            return False
        is_in_dict = self._parts and not self._parts.keys().isdisjoint(sequences)
        if is_in_dict or self._part_ranges:  # a duplicate there would not overlap a range here
            return False
        spans = self._branch_ranges.setdefault(parts.path, SequenceRanges())
        return spans.add(SequenceRange(sequences, [], None))

    def _find_ranges(self, sequences: Sequence[int]) -> list[SequenceRange[Peer | None]]:
        """Return the stored ranges that cover exactly these messages or parts, in order, or [] if any is missing."""
        if type(sequences) is BranchRange:
            return self._branch_ranges.get(sequences.path, SequenceRanges()).find(sequences.sequences)
        if type(sequences) is not PartRanges:
            return self._ranges.find(sequences)
        found: list[SequenceRange[Peer | None]] = []
        for parts in sequences.ranges:
            stored = self._part_ranges.get(parts.sequence, {}).get(parts.group)
            if stored is None:
                return []
            spans = stored.find(parts.positions)
            if not spans:
                return []
            found += spans
        return found

    def has_message(self, item: int) -> bool:
        """Whether the message is running on this instance or has a cached outcome."""
        return item in self._outcomes

    def has_messages_from(self, sequence: int) -> bool:
        """Whether this message or a later one is running on this instance or has a cached outcome."""
        return any(int(item) >= sequence for item in self._outcomes)

    def known_among(self, items: Sequence[int]) -> set[int]:
        """Return those of the messages that are running on this instance or have a cached outcome."""
        outcomes = self._outcomes_with(items)
        return outcomes.keys() & items if outcomes else set()

    def unmark_running(self, sequence: int) -> bool:
        """Remove a message that will not run after all. Returns False if it was not marked as running."""
        was_running = self._outcomes.get(sequence, _NOT_RUNNING) is _RUNNING
        if was_running:
            del self._outcome_by_id[sequence]
        return was_running

    def cancel(self, sequences: Iterable[int]) -> dict[Peer, list[int]]:
        """Mark the messages as cancelled. Return the messages that were already forwarded, grouped by the instance that
        received them.

        Each forwarded message is returned only by the first call that cancels it. This rule prevents an endless loop on
        a route that visits a server twice, where two instances would otherwise keep relaying the same cancellation to
        each other.
        """
        forwarded: dict[Peer, dict[int, None]] = {}
        destinations = self._destinations  # read first, because this adds the forwarded parts to `_parts`
        for sequence in sequences:
            for item in (sequence, *self._parts.get(sequence, ())):
                if item in self._outcomes:  # keep an entry, so that a late duplicate does not run
                    self._outcomes[item] = Answer(b"", Status.EXPIRED)
                destination = destinations.pop(item, None)
                if destination is not None:
                    forwarded.setdefault(destination, {})[sequence] = None
        return {peer: list(messages) for peer, messages in forwarded.items()}

    def holders_of(self, sequences: Iterable[int]) -> dict[Peer, set[int]]:
        """Return those of the messages that were forwarded, grouped by the instance that received them."""
        holders: dict[Peer, set[int]] = {}
        destinations = self._destinations  # as in `cancel`
        for sequence in sequences:
            for item in (sequence, *self._parts.get(sequence, ())):
                if item in destinations:
                    holders.setdefault(destinations[item], set()).add(sequence)
        return holders

    def forget(self, sequences: Sequence[int]) -> Sequence[int]:
        """Remove the messages, as if they had never arrived. Returns the indices of those that were running."""
        if not sequences:
            return []
        # A reducer forgets every message, so avoid expanding a range if these are exactly its messages.
        consecutive = range(sequences[0], int(sequences[0]) + len(sequences))
        if self._ranges.find(consecutive) and list(sequences) == list(consecutive):
            self._ranges.drop(consecutive)
            return range(len(sequences))
        outcomes = self._outcomes_with(sequences)
        return [index for index, item in enumerate(sequences) if outcomes.pop(item, _NOT_RUNNING) is _RUNNING]

    def evict(self, sequence: int) -> None:
        """Evict a message's result from the cache. If the client later resends the message, the user's function runs on
        the message again.
        """
        if isinstance(self._outcomes.get(sequence), bytes):
            del self._outcomes[sequence]

    def not_rejected(self, sequences: Sequence[int], attempts: Sequence[int] | None) -> list[int]:
        """Return the indices of the messages that may run. A message is left out if this instance has already rejected
        the same delivery attempt of that message.

        A duplicate of a rejected attempt must not run, because the client may have sent the message to another instance
        after the rejection.
        """
        if not self._rejected_attempts:
            return list(range(len(sequences)))
        attempts = attempts or [_FIRST_ATTEMPT] * len(sequences)
        return [i for i, sequence in enumerate(sequences) if attempts[i] > self._rejected_attempts.get(sequence, 0)]

    def record_attempts(self, items: Sequence[int], attempts: Sequence[int] | None) -> None:
        """Record the delivery attempt number with which each message arrived."""
        if attempts is None:
            return
        for item, attempt in zip(items, attempts, strict=True):
            if attempt > self._latest_attempts.get(int(item), _FIRST_ATTEMPT):
                self._latest_attempts[int(item)] = attempt

    def attempts(self, items: Sequence[int]) -> list[int]:
        """Return the number of the latest delivery attempt received for each message."""
        return [self._latest_attempts.get(int(item), _FIRST_ATTEMPT) for item in items]

    def mark_rejected(self, sequences: Sequence[int]) -> list[int]:
        """Mark the latest delivery attempt of each message as rejected, and return the numbers of those attempts."""
        attempts = self.attempts(sequences)
        self._rejected_attempts.update(zip(sequences, attempts, strict=True))
        return attempts

    def record_answer(self, sequence: int, payload: Payload, status: int) -> bool:
        """Cache the outcome of a message. Returns False if the message was not marked as running."""
        return _store_answer(self._outcomes_with((sequence,)), sequence, payload, status)

    def record_answers(
        self, sequences: Sequence[int], payloads: Sequence[Payload], statuses: Sequence[int] | None
    ) -> Sequence[int]:
        """Cache the outcomes of the messages, and return the indices of the messages that were marked as running. If
        `statuses` is None, all messages succeeded.
        """
        all_succeeded = statuses is None
        spans = self._find_ranges(sequences) if all_succeeded else []
        are_running_ranges = spans and not any(span.payloads for span in spans)
        if are_running_ranges:
            stop = 0
            for span in spans:
                start, stop = stop, stop + span.stop - span.start
                span.payloads = payloads[start:stop]  # type: ignore[assignment]  # OK payloads are bytes
            return range(len(sequences))
        outcomes = self._outcomes_with(sequences)
        if all_succeeded:
            current = list(map(outcomes.get, sequences, repeat(_NOT_RUNNING)))
            if current.count(_RUNNING) == len(sequences):
                outcomes.update(zip(sequences, payloads, strict=True))  # type: ignore[arg-type]  # OK ones are bytes
                return range(len(sequences))
        # Some have failed, or have been cancelled or have ended while they were running.
        stored = map(_store_answer, repeat(outcomes), sequences, payloads, statuses or repeat(Status.OK))
        return list(compress(range(len(sequences)), stored))

    def cached_answer(self, sequence: int) -> Answer | None:
        """Return the cached outcome of the message, or None."""
        outcome = self._outcomes.get(sequence)
        if outcome is None or isinstance(outcome, Answer):
            return outcome
        return Answer(outcome, Status.OK)

    def running(self) -> list[int]:
        """Return the ids of the messages that are running on this instance."""
        return [item for item, outcome in self._outcomes.items() if outcome is _RUNNING]

    def readdress(self, header: Header) -> Header:
        """Return a version of `header` whose results go to the sender of the most recent batch."""
        return header.with_direction(Direction(self.header.direction), self.header.term)

    def is_running(self, sequence: int) -> bool:
        return self._outcomes.get(sequence, _NOT_RUNNING) is _RUNNING

    def record_sent(self, sequences: Sequence[int], peer: Peer) -> None:
        """Record that the results of these messages were sent to `peer`.

        If a duplicate of one of the messages arrives, the cached result of that message is sent to `peer` again. If the
        peer dies, the messages are reported to the client as lost.
        """
        # Only messages that are in the table get a destination, because `advance` finds entries by their outcomes.
        if len(sequences) == 1 and not self._ranges.ranges:
            if sequences[0] in self._outcome_by_id:
                self._destination_by_id[sequences[0]] = peer
            return
        spans = self._ranges.find(sequences)
        for span in spans:
            span.location = peer
        if not spans:
            outcomes = self._outcomes_with(sequences)
            self._destination_by_id.update(dict.fromkeys(filter(outcomes.__contains__, sequences), peer))

    def record_parts(self, parts: Iterable[int]) -> None:
        """Index the parts of split messages by sequence number, so that removing a message also removes its parts."""
        for sequence, run in groupby(parts, sequence_of_part):
            self._parts.setdefault(sequence, []).extend(run)

    def record_parts_sent(self, parts: Sequence[int], peer: Peer) -> None:
        """Record that these parts of split messages were sent to `peer`, including parts that this stage created."""
        if not parts:
            return
        # For ranges, look at one sequence number each, instead of one for each part.
        sequences = [span.sequence for span in parts.ranges] if type(parts) is PartRanges else sequences_of(parts)
        _, highest = bounds_of(sequences)
        # Keep a copy, because the driver may extend the list when it merges batches.
        self._sent_parts.append(_SentParts(highest, parts[:], peer))

    def _index_sent_parts(self) -> None:
        for sent in self._sent_parts:  # oldest first, so that the latest destination of each part remains
            parts = [part for part in sent.parts if part >= self.floor]
            self.record_parts(filterfalse(self._destination_by_id.__contains__, parts))
            self._destination_by_id.update(zip(parts, repeat(sent.peer)))
        self._sent_parts = []

    def _forget_parts(self, watermark: int) -> None:
        has_ended = watermark.__gt__
        self._sent_parts = [sent for sent in self._sent_parts if sent.highest_sequence >= watermark]
        _drop(self._part_ranges, list(filter(has_ended, self._part_ranges)))
        for spans in self._branch_ranges.values():
            spans.drop(range(watermark))
        self._drop_empty_branches()
        ended: list[int] = []
        for sequence in list(filter(has_ended, self._parts)):
            ended += self._parts.pop(sequence)
        _drop(self._outcome_by_id, ended)
        if self._destination_by_id:
            _drop(self._destination_by_id, ended)

    def last_sent_to(self, sequence: int) -> Peer | None:
        return self._destinations.get(sequence)

    def record_earlier_destination(self, items: Sequence[int], peer: Peer) -> None:
        """Record that the results of these messages, which are about to be resent, were previously sent to `peer`."""
        self._earlier_destinations.setdefault(peer, set()).update(map(int, items))

    def record_returned(self, items: Sequence[int], peer: Peer) -> None:
        """Record that `peer` never started processing these forwarded results. If `peer` crashes later, these results
        are not suspected of having caused the crash.
        """
        for item in items:
            if self._destinations.get(item) == peer:
                del self._destinations[item]

    def record_declined(self, sequences: Container[int], peer: Peer) -> None:
        """Like `record_returned`, for all results and parts of these messages."""
        self.record_returned([item for item in self._destinations if int(item) in sequences], peer)

    def may_have_received(self, items: Sequence[int], peer: Peer) -> bool:
        """Whether `peer` may have received all of these messages earlier."""
        return self._earlier_destinations.get(peer, set()).issuperset(map(int, items))

    def messages_at(self, peer: Peer) -> list[int]:
        """Return the sorted sequence numbers of the messages for which a result was most recently sent to `peer`. Some
        of the returned messages may have ended already.
        """
        return sorted({int(item) for item, destination in self._destinations.items() if destination == peer})

    def pop_moved(self, peer: Peer) -> list[int]:
        """Remove and return the messages whose results were sent to `peer` and later resent to another instance. `peer`
        is an instance that has since died.
        """
        earlier = self._earlier_destinations.pop(peer, set()).difference(self.messages_at(peer))
        return sorted(sequence for sequence in earlier if sequence >= self.floor)


def _store_answer(outcomes: dict[int, bytes | Answer | None], item: int, payload: Payload, status: int) -> bool:
    if outcomes.get(item, _NOT_RUNNING) is not _RUNNING:
        return False
    if not status and isinstance(payload, bytes):
        outcomes[item] = payload
    else:
        outcomes[item] = Answer(payload, status)
    return True


def _drop(outcomes: dict[int, Any], sequences: Iterable[int]) -> None:
    deque(map(outcomes.pop, sequences, repeat(None)), maxlen=0)  # a loop in C; this runs for every message
