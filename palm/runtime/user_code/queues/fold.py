"""Runs the functions of a server that reduces (folds) many messages into one result per key.

The messages of each batch are combined in sequence order, into a table that holds one partial result for each key. A
message with the wrong type, or without a key, fails alone. The whole table is reported only once, as
the result of the first message that was combined into the table. Consecutive batches of one job share their tables
if they wait together, which leaves fewer tables for the client to merge.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Callable, NamedTuple, cast

from palm.core.effect import Invoke
from palm.core.kinds import Traits
from palm.core.limits import MAX_PAYLOAD_BYTES, PAYLOAD_CEILING_BYTES
from palm.core.message import Failure, Payload, PayloadForm, Status, select_items
from palm.core.reduction.folding import (
    MAX_KEYS,
    Folding,
    PartialResult,
    Span,
    UserCode,
    UserCodeError,
    fold_tables,
)
from palm.core.reduction.keys import NONE_KEY, EncodedKey, Key, encoding_and_identity
from palm.core.reduction.tables import Table
from palm.core.release import old_peer_refusal
from palm.errors import BadFrame, drop_tracebacks
from palm.payloads.pairs import PairCodec
from palm.runtime.logs.ring import RING
from palm.runtime.user_code.declarations.type_hints import CHECK_ATTRIBUTE, with_codec
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.queues.context import CallContext
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.queues.map_encoding import KeyFailed
from palm.runtime.user_code.queues.map_finishing import FULL_ANSWER_BYTES, Finisher
from palm.runtime.user_code.queues.map_folding import MapFolding
from palm.runtime.user_code.queues.reporter import finished
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire.failure import encode_failure, shorten
from palm.wire.fold import (
    FINISH,
    FINISH_REQUEST,
    decode_parts,
    decode_tables,
    encode_finished,
    encode_partial,
    encode_table,
)
from palm.wire.metadata import decode_metadata

MAX_DETAILED_ERROR_BYTES = PAYLOAD_CEILING_BYTES // 8
"""Once the errors of a map-reduce's batch total this much, further ones are shortened so that its tables still fit."""

SHORT_ERROR_TEXT_BYTES = 200

_CANNOT_FINISH = (
    "has the option finish, which this job does not know of: run the job again if it began before the option was "
    "deployed, and otherwise upgrade its client"
)


class ReductionSettings(NamedTuple):
    """The settings of a server that reduces messages.

    `key` is the server's key function; if there is none, all messages are reduced together. `every` is the number of
    messages that are reduced into each emitted result. `maps` is true for a map-reduce.
    """

    key: Callable[[bytes], object] | None = None
    every: int = 0
    maps: bool = False

    @classmethod
    def of(cls, traits: Traits) -> ReductionSettings | None:
        """Return the server's reduction settings, or None if it is not a reducer."""
        if not traits.kind.reduces:
            return None
        key = None if traits.key is None else with_codec(traits.key, "key", keys=True)
        return cls(key, traits.every, traits.kind.maps)


class FoldQueue:
    """The queue for a reduce function. The queue starts one `RunningFold`, created by the `make` callback, for each
    batch of messages. Implements `palm.runtime.user_code.queues.context.CallQueue`.
    """

    def __init__(self, context: CallContext, name: str, make: Callable[[Invoke], RunningFold]) -> None:
        self._context = context
        self._name = name
        self._make = make

    def submit(self, effect: Invoke) -> None:
        fold = self._make(effect)
        previous = next(reversed(self._context.reporter.open.get(effect.batch.header.job, {})), None)
        self._context.reporter.add(self._name, fold)
        if isinstance(previous, FoldCall) and isinstance(fold, FoldCall):
            fold.continue_from(previous)
        fold.start()

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        for fold in invocations:
            assert isinstance(fold, RunningFold), "this queue has no other invocations"
            fold.withdraw()

    def cancel_unstarted(self, invocation: Invocation) -> None:
        """Skip the rest of a map-reduce's batch. Other reductions have short batches, which are reduced together."""
        if isinstance(invocation, FoldCall) and invocation.maps:
            invocation.abandoned = range(len(invocation.order))


class RunningFold(Invocation, ABC):
    """The reduction of one batch of messages. Within this class, an "item" is the index of a message in the batch."""

    def __init__(self, context: CallContext, name: str, effect: Invoke) -> None:
        super().__init__(effect, context.outcomes)
        batch = effect.batch
        self.order: Sequence[int] = range(len(batch))
        """The indices of all messages in the batch, sorted by sequence number."""
        if not isinstance(batch.sequences, range):
            self.order = sorted(self.order, key=batch.sequences.__getitem__)
        self._context = context
        self._name = name
        self._limit = context.outcomes.config.max_payload_bytes
        """The size limit, in bytes, for the reduced value of one key."""
        self._partial_bytes = min(self._limit, MAX_PAYLOAD_BYTES) // 2
        """The size in bytes at which a partial result is considered full, so that further messages go into a new
        partial result.
        """
        self._key_failures: dict[int, Failure] = {}
        """The errors of failed keys, for the statistics. Only one is kept for each message index."""
        self._item_outcomes: list[Any] = []
        """The outcome of each message handled so far, in the same order as `self.order`. An entry is None if the
        message was added to a partial result. An entry is bytes if the message itself contained tables of partial
        results, which were merged. Any other entry is the failure or status of a message that could not be reduced.
        """

    @abstractmethod
    def start(self) -> None:
        """Start reducing the batch. The outcomes are reported once all of its messages have been handled."""

    def withdraw(self) -> None:
        """Called when some messages of the batch have been cancelled or returned to their sender. The default
        implementation does nothing, because such messages are skipped when the reduction reaches them.
        """

    def _begin(self, index: int) -> Status | None:
        """Return CANCELLED or EXPIRED if the message at `index` must be skipped. Otherwise call the `begins` callback
        for the message, and return None.
        """
        context, batch = self._context, self.effect.batch
        if index in self.abandoned:
            return Status.CANCELLED
        if context.outcomes.has_passed(self.effect.expires):
            return Status.EXPIRED
        if context.begins is not None:
            context.begins(batch.header, batch.sequences[index], self.attempt(index))
        return None

    def _finish(self, partials: Sequence[PartialResult]) -> None:
        self._report(*self._table_columns(partials))

    def _report(self, sequences: list[int], payloads: list[Payload], statuses: bytearray) -> None:
        """Report the batch's outcomes. The arguments describe the messages that were added to partial results."""
        if self._item_outcomes.count(None) != len(self.order):  # the other messages have outcomes of their own
            outcomes = zip(select_items(self.effect.batch.sequences, self.order), self._item_outcomes, strict=True)
            own = {Span(item, 1) if type(end) is bytes else item: end for item, end in outcomes if end is not None}
            event = finished(self.effect, list(own), list(own.values()))
            sequences, payloads = [*own, *sequences], event.payloads + payloads
            statuses = bytearray(status or Status.FOLDED for status in event.statuses or bytes(len(own))) + statuses
        self._context.reporter.finish_fold(self, sequences, payloads, statuses, self._key_failures.values())

    def _fail_key(self, index: int, key: Key, failure: Failure) -> bytes:
        """Record that the reduce function failed for a key, and return the error that replaces the key's value."""
        self._key_failures[index] = failure
        if failure.status and key == b"":  # an answer's text is for end users, and this reduction has no keys
            return encode_failure(failure)
        return encode_failure(failure._replace(text=f"key {encoding_and_identity(key)[0]!r:.200}: {failure.text}"))

    def _encode_table(self, table: Table, attempt: int) -> bytes | Failure:
        encoded = encode_table(table)
        if len(encoded) > PAYLOAD_CEILING_BYTES or len(table.keys) > MAX_KEYS:
            return self._too_large(len(encoded), len(table.keys), attempt)
        return encoded

    def _too_large(self, size_bytes: int, keys: int, attempt: int = 1) -> Failure:
        text = (
            f"produced a table of {size_bytes} bytes and {keys} keys, over the limits of {PAYLOAD_CEILING_BYTES} and "
            f"{MAX_KEYS} for one message (send smaller messages, or keep less for each key)"
        )
        return self._failure("TOO_LARGE", "PayloadTooLarge", text, attempt)

    def _failure(self, reason: str, kind: str, text: str, attempt: int) -> Failure:
        return self._context.outcomes.exception_failure(self._name, RefusedResult(reason, kind, text), attempt)

    def _table_columns(self, partials: Sequence[PartialResult]) -> tuple[list[int], list[Payload], bytearray]:
        """Return the outcomes of the messages in these partial results, in order. The statuses are bytes, because they
        will be searched and counted many times.
        """
        sequences: list[int] = []
        payloads: list[Payload] = []
        statuses = bytearray()
        for result in partials:
            table, first = encode_partial(result) if result.encoded is None else result.encoded, len(sequences)
            span = result.span
            sequences += span.sequences
            if len(table) > PAYLOAD_CEILING_BYTES or len(result.values) > MAX_KEYS:
                payloads += [self._too_large(len(table), len(result.values))] * span.count
                statuses += bytes([Status.FAILED]) * span.count
                continue
            payloads += [b""] * span.count
            statuses += bytes([Status.ABSORBED]) * span.count
            sequences[first], payloads[first], statuses[first] = span, table, Status.FOLDED
        return sequences, payloads, statuses


@dataclass(slots=True)
class _SharedTables:
    """The partial results of consecutive batches of one job."""

    folding: Folding | MapFolding
    calls: list[FoldCall]
    """The unreported batches, in order. All are reported when the last has been handled."""


class FoldCall(RunningFold):
    """A reduction whose user functions run in the instance's own process instead of in child processes."""

    def __init__(
        self,
        context: CallContext,
        name: str,
        reducing: ReductionSettings,
        pairs: PairCodec | None,
        finisher: Finisher | None,
        effect: Invoke,
    ) -> None:
        super().__init__(context, name, effect)
        self.maps = pairs is not None
        self._finisher = finisher
        self._error_bytes = 0
        function: Any = context.outcomes.function(name)  # a reducer takes two payloads
        check_first = getattr(function, CHECK_ATTRIBUTE, None)
        checked_value = partial(_checked_value, self._limit)
        self._code = UserCode(
            function, reducing.key, check_first, _checked_key, checked_value, self._limit, _is_cancelled
        )
        folding: Folding | MapFolding
        if pairs is None:
            folding = Folding(self._code, every=reducing.every, limit_bytes=self._partial_bytes)
        else:
            mapper, every = context.outcomes.function("map"), reducing.every
            folding = MapFolding(
                mapper, function, pairs, every=every, max_value_bytes=self._limit, is_cancelled=_is_cancelled
            )
        self._shared = _SharedTables(folding, [self])
        self._first_sequence = effect.batch.sequences[self.order[0]]
        self._last_sequence = effect.batch.sequences[self.order[-1]]

    def continue_from(self, previous: FoldCall) -> None:
        """Add this batch to the partial results of the previous batch, if they are still unreported and end where this
        batch begins. Batches with a deadline do not wait for one another, and a cancellation may have spoilt a table.
        """
        earlier, later = previous.effect, self.effect
        if (
            previous._shared.calls
            and not previous.unwanted
            and earlier.batch.header == later.batch.header
            and earlier.expires is later.expires is None
            and previous._last_sequence + 1 == self._first_sequence
            and later.batch.header.form != PayloadForm.TABLES
        ):
            self._shared = previous._shared
            self._shared.calls.append(self)

    def start(self) -> None:
        self._context.executor.execute(self._name, next, [self._run_each()] * len(self.order), self.done)

    # -- where user code runs -----------------------------------------------------------------------------------------

    def _run_each(self) -> Iterator[object]:
        """Add each message to the reduction, and yield its outcome in the format described for `_item_outcomes`."""
        batch, folding = self.effect.batch, self._shared.folding
        work = Work(batch, self.effect.expires, self._context.host.now, invocation=self)
        CURRENT.set(work)
        RING.set(self._context.ring)
        must_admit = work.expires is not None or self._context.begins is not None
        form, sequences = batch.header.form, batch.sequences
        payloads = cast(list[bytes], batch.payloads)  # failures never get here
        last_index = self.order[-1]

        def failed(user_error: UserCodeError, key: Key) -> bytes:
            return self._error_for(index, user_error, key)

        would_skip_finish = self._finisher is not None and not decode_metadata(batch.header.metadata).finishes
        for index in self.order:
            work.index = index
            outcome: object = self._begin(index) if must_admit or self.abandoned else None
            if outcome is None:
                try:
                    if form and form == PayloadForm.TABLES:
                        outcome = copy_context().run(self._fold_tables, index, payloads[index], self.attempt(index))
                    elif would_skip_finish:
                        outcome = self._failure("BAD_REQUEST", "BadRequest", _CANNOT_FINISH, self.attempt(index))
                    else:
                        parts = decode_parts(payloads[index]) if form else (payloads[index],)
                        if isinstance(folding, MapFolding):
                            copy_context().run(folding.add, int(sequences[index]), parts, failed)
                        elif errors := copy_context().run(folding.add, int(sequences[index]), parts):
                            for key, key_error in errors.items():
                                folding.partials[-1].failed[key] = self._key_failed(index, key_error, key)
                except UserCodeError as user_error:
                    outcome = Status.CANCELLED
                    if not self.is_cancelled(index):
                        outcome = self._user_failure(user_error, self.attempt(index))
                except BadFrame as error:
                    text = f"received invalid input: {error}"
                    outcome = self._failure("BAD_REQUEST", "BadFrame", text, self.attempt(index))
            # The list only grows, so the batch that reports the tables has always passed this test.
            if index == last_index and isinstance(folding, MapFolding) and self is self._shared.calls[-1]:
                as_columns = decode_metadata(batch.header.metadata).ends_in_map_reduce
                folding.encode_partials(failed, as_columns=as_columns)
            yield outcome

    def _fold_tables(self, index: int, payload: bytes, attempt: int) -> bytes | Failure:
        folding, failed = self._shared.folding, partial(self._key_failed, index)
        if self._finisher is not None and payload.startswith(FINISH):
            return self._finish_keys(self._finisher, payload, failed, attempt)
        if isinstance(folding, MapFolding):
            merged = folding.merge(payload, failed)
        else:
            merged = fold_tables(decode_tables(payload), self._code.combine, failed)
        return merged if isinstance(merged, bytes) else self._encode_table(merged, attempt)

    def _finish_keys(self, finisher: Finisher, request: bytes, failed: KeyFailed, attempt: int) -> bytes | Failure:
        if not request.startswith(FINISH_REQUEST):  # such a client would read only the first row of each key
            text = f"refused a job: {old_peer_refusal('its client')}"
            return self._failure("BAD_REQUEST", "BadRequest", text, attempt)
        keys = finisher.finish_table(decode_tables(request), failed, full_bytes=FULL_ANSWER_BYTES)
        encoded = encode_finished(keys)
        if len(encoded) > PAYLOAD_CEILING_BYTES:
            return self._too_large(len(encoded), len(keys.table.keys), attempt)
        return FINISH + encoded

    def _key_failed(self, index: int, user_error: UserCodeError, key: Key) -> bytes:
        if self.is_cancelled(index):
            raise user_error  # the calls for the remaining keys would count as clean-up, and run to their end
        return self._error_for(index, user_error, key)

    def _error_for(self, index: int, user_error: UserCodeError, key: Key) -> bytes:
        failure = self._user_failure(user_error, self.attempt(index))
        if self.maps and self._error_bytes > MAX_DETAILED_ERROR_BYTES:
            failure = failure._replace(text=shorten(failure.text, SHORT_ERROR_TEXT_BYTES), remote_traceback="")
            if len(failure.details) > SHORT_ERROR_TEXT_BYTES:
                failure = failure._replace(details="")
        encoded = self._fail_key(index, key, failure)
        self._error_bytes += len(encoded)
        return encoded

    def _user_failure(self, user_error: UserCodeError, attempt: int) -> Failure:
        hook = "map" if self.maps else "key"
        name = hook if user_error.key is None else self._name
        failure = self._context.outcomes.exception_failure(name, user_error.error, attempt)
        drop_tracebacks([user_error.error])
        return failure

    # -- on the host's thread -----------------------------------------------------------------------------------------

    def done(self, outcomes: list[Any]) -> None:
        """Record the outcomes of some messages, and report the reduction's results once the whole batch has been
        handled.
        """
        self._item_outcomes += outcomes
        if len(self._item_outcomes) < len(self.order) or self is not self._shared.calls[-1]:
            return
        folds, self._shared.calls = self._shared.calls, []
        sequences, payloads, statuses = self._table_columns(self._shared.folding.partials)
        stop = 0
        for fold in folds:
            start, stop = stop, bisect_right(sequences, fold._last_sequence)
            fold._report(sequences[start:stop], payloads[start:stop], statuses[start:stop])


def _is_cancelled() -> bool:
    work = CURRENT.get()
    return work is not None and work.is_cancelled()


def _checked_value(limit: int, value: object) -> bytes:
    if type(value) is not bytes:
        hint = ": encode it, e.g. result.encode()" if isinstance(value, str) else ""
        raise RefusedResult("BAD_RESULT", "TypeError", f"returned {type(value).__name__}, but bytes are needed{hint}")
    if len(value) > limit:
        text = f"returned {len(value)} bytes, over the limit of {limit} (keep less for each key)"
        raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
    return value


def _checked_key(key: object) -> Key:
    if type(key) is EncodedKey:
        return key
    if isinstance(key, str):
        return key.encode().decode()  # a plain `str`, and only this message fails if it cannot be encoded
    if key is None:
        return NONE_KEY
    text = f"returned {type(key).__name__}, but bytes or str are needed unless the return hint names another type"
    raise RefusedResult("BAD_RESULT", "TypeError", text)
