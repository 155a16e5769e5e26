"""`StreamState`: reads the keyed state, watermarks and failed events of a named job from its journal."""

from __future__ import annotations

import operator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Callable, Iterator, Literal

import msgspec

from palm.core.route import Route
from palm.core.windows import US_PER_S, microseconds_of
from palm.errors import BadRequest, PalmError
from palm.named_jobs.page_limits import page_length
from palm.named_jobs.records import unpack, unpack_error
from palm.named_jobs.streams.key_spellings import KeySpellings
from palm.named_jobs.streams.set_aside import IS_POSTPONED
from palm.named_jobs.streams.stages import NO_WINDOW
from palm.named_jobs.streams.tables import BEFORE_ALL, TIMED_STATE, TIMERS, StateKey, StateTable
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.payloads.codecs import BadPayload, codec_of
from palm.ports.journal import Journal, Row, Transaction, timed_transaction


@dataclass(frozen=True, slots=True)
class FailedEvent:
    """An event that failed or was late at one stage of a stream.

    Attributes:
        id: The event's id.
        sequence: The index of the source message that produced the event, or None if the event is the result of a
            window, or has waited in a `TimedServer` or come from one.
        stage: The stage that received the event. If the event failed in a series of consecutive stateless stages,
            `stage` is the first stage of the series.
        payload: The event as that stage received it. For a timer, it is the key as JSON.
        error: The reason for the failure. For a late event, the error is a `LateEvent`.
    """

    id: str
    sequence: int | None
    stage: str
    payload: bytes
    error: PalmError


class StreamState:
    """The state of a named job whose route has a `KeyedServer` or a `WindowedServer`, as of its last commit.

    Get it from `Run.stream`, or from `client.named_jobs.stream(name)` in any process, even while the job is running.
    The methods block, and raise `JournalError` if the journal cannot be used.

    Args:
        journal: The journal that holds the job.
        job: The job's id in the journal.
        route: The job's route.
        shield: Internal: runs a write to the journal where no signal handler can interrupt it.
        timeout: The seconds to wait for each answer from the journal; 60 by default.
    """

    def __init__(
        self,
        journal: Journal,
        job: int,
        route: Route,
        shield: Callable[..., Any] = operator.call,
        timeout: float | None = None,
    ) -> None:
        self._transaction = partial(timed_transaction, journal, timeout)
        self._shield = shield
        self._job = job
        self._route = route

    def state(self, key: Any, *, returns: Any = None, stage: str | int | None = None) -> Any:
        """Read the state of one key.

        Args:
            key: The key, as the server's `key` method returns it.
            returns: The type to decode the state as. By default it is bytes.
            stage: The keyed stage to read, given as `"server.function"` or as an index in the route. Needed only if
                there are several keyed stages.

        Returns:
            The state, or None if the key has none.

        Raises:
            palm.errors.BadRequest: The stage is unknown or ambiguous, or the state does not have the type `returns`.
        """
        with self._transaction(read_only=True) as tx:
            if (index := self._index_of(tx, stage, "keyed")) is None:
                return None
            spelling = KeySpellings(self._job, index, tx).of(key)
            stored = StateTable(self._job, index).load(tx, [(end, spelling) for end in (0, TIMED_STATE)])
        return next(
            (_decode_state(end, state, returns) for (end, _), state in stored.items() if state is not None), None
        )

    def states(self, *, returns: Any = None, stage: str | int | None = None) -> Iterator[tuple[Any, Any]]:
        """Read the states of all keys, in constant memory.

        Args:
            returns: The type to decode the states as. By default they are bytes.
            stage: The keyed stage to read, given as `"server.function"` or as an index in the route. Needed only if
                there are several keyed stages.

        Returns:
            An iterator of `(key, state)` pairs. Keys are decoded from JSON, with arrays as tuples.

        Raises:
            palm.errors.BadRequest: The stage is unknown or ambiguous, or a state does not have the type `returns`.
        """
        after: StateKey = BEFORE_ALL
        while True:
            with self._transaction(read_only=True) as tx:
                table = self._table(tx, stage)
                rows = [] if table is None else table.bounded_page(tx, after=after, until=TIMED_STATE)
            if not rows:
                return
            for end, key, state in rows:
                yield _hashable(msgspec.json.decode(key)), _decode_state(end, state, returns)
            after = rows[-1][:2]

    @property
    def late(self) -> int:
        """The number of late events."""
        with self._transaction(read_only=True) as tx:
            [(count,)] = tx.execute(
                "SELECT count(*) FROM palm_stream_failures WHERE job = ? AND is_late = 1", [self._job]
            )
        return int(count)

    def watermark(self, *, stage: str | int | None = None) -> float | None:
        """Read the event time up to which windows have closed, or timers have fired.

        Args:
            stage: The windowed stage, as for `state`. Needed only if there are several windowed stages.

        Returns:
            The time in seconds, or None if there is no watermark yet.

        Raises:
            palm.errors.BadRequest: The stage is unknown or ambiguous.
        """
        with self._transaction(read_only=True) as tx:
            key = [self._job, self._index_of(tx, stage, "windowed")]
            rows = tx.execute("SELECT watermark FROM palm_stream_stages WHERE job = ? AND stage = ?", key)
        return rows[0][0] / US_PER_S if rows and rows[0][0] != NO_WATERMARK else None

    def reset_watermark(self, to: float | datetime | None = None, *, stage: str | int | None = None) -> None:
        """Move the watermark back, after an event with a wrong time has advanced it. No state is lost.

        A running job applies the reset within a few seconds, and a stopped job when it next runs.

        Args:
            to: The new watermark, as an event time. By default, the watermark starts again with the next event.
            stage: The windowed stage, as for `state`. Needed only if there are several windowed stages.

        Raises:
            palm.errors.BadRequest: `to` is not a time, or the stage is unknown, is ambiguous or has had no event.
        """
        try:
            reset_to = NO_WATERMARK if to is None else microseconds_of(to)
        except ValueError as error:
            raise BadRequest(f"to is {to!r:.80}; it must be {error}") from None
        self._shield(lambda: self._request_reset(reset_to, stage))

    def _request_reset(self, reset_to: int, stage: str | int | None) -> None:
        with self._transaction() as tx:
            tx.execute("UPDATE palm_jobs SET retries = retries + 1 WHERE id = ?", [self._job])  # also locks the job
            if (index := self._index_of(tx, stage, "windowed")) is None:
                raise BadRequest("the job has no watermark to reset: no such windowed stage has received an event")
            update = "UPDATE palm_stream_stages SET reset_to = ? WHERE job = ? AND stage = ?"
            tx.execute(update, [reset_to, self._job, index])

    def failed_events(self) -> Iterator[FailedEvent]:
        """Read the events that failed or were late, in constant memory.

        Returns:
            An iterator of events, oldest first.
        """
        for rows in read_failures(self._transaction, self._job, f"is_queued <> {IS_POSTPONED}"):
            for _, id, sequence, stage, payload, error in rows:
                yield FailedEvent(id, sequence, str(self._route[stage]), payload, unpack_error(error))

    def _has_keyed_stage(self) -> bool:
        with self._transaction(read_only=True) as tx:
            return bool(tx.execute("SELECT 1 FROM palm_stream_stages WHERE job = ? LIMIT 1", [self._job]))

    def _table(self, tx: Transaction, stage: str | int | None) -> StateTable | None:
        index = self._index_of(tx, stage, "keyed")
        return None if index is None else StateTable(self._job, index)

    def _index_of(self, tx: Transaction, stage: str | int | None, kind: Literal["keyed", "windowed"]) -> int | None:
        """Return the index of the chosen stage, or None if the stage has not received an event yet."""
        names = list(map(str, self._route))
        if stage is not None and stage not in (*names, *range(len(names))):
            raise BadRequest(f"the job's route has no stage {stage!r}; it has {', '.join(names)}")
        condition = f"shape IN (?, '{TIMERS}')" if kind == "keyed" else "shape <> ?"
        query = f"SELECT stage FROM palm_stream_stages WHERE job = ? AND {condition}"
        rows = tx.execute(query, [self._job, NO_WINDOW])
        indexes = sorted(index for (index,) in rows if stage in (None, index, names[index]))
        if len(indexes) > 1:
            choices = ", ".join(f"{names[index]!r} (index {index})" for index in indexes)
            raise BadRequest(f"the job has several {kind} stages: choose one with stage=, from {choices}")
        return indexes[0] if indexes else None


def read_failures(
    begin: Callable[..., AbstractContextManager[Transaction]], job: int, condition: str
) -> Iterator[list[Row]]:
    """Yield the failed events that meet an SQL condition in pages, each from its own short transaction."""
    clauses = f"FROM palm_stream_failures WHERE job = ? AND number > ? AND {condition} ORDER BY number"
    number = 0
    while True:
        with begin(read_only=True) as tx:
            limit = page_length(tx, "length(payload) + length(error)", clauses, [job, number])
            query = f"SELECT number, id, sequence, stage, payload, error {clauses} LIMIT {limit}"
            rows = tx.execute(query, [job, number])
        if not rows:
            return
        number = rows[-1][0]
        yield rows


def _decode_state(window_end: int, state: bytes, returns: Any) -> Any:
    if window_end == TIMED_STATE:
        state = unpack(state)[0]
    codec = None if returns is None else codec_of(returns)  # the look-up costs as much as reading a small row
    try:
        return state if codec is None else codec.decode(state)
    except BadPayload as error:
        raise BadRequest(f"the state {state!r:.80} does not have the type in `returns`: {error}") from error


def _hashable(key: Any) -> Any:
    return tuple(map(_hashable, key)) if isinstance(key, list) else key
