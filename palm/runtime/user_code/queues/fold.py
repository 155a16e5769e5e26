"""Runs the functions of a server that reduces (folds) many messages into one result per key.

The messages of each batch are combined in sequence order, into a table that holds one partial result for each key. A
message that cannot be combined fails without affecting the other messages. The whole table is reported only once, as
the result of the first message that was combined into the table. Batches of one job that are waiting together share
their tables, which leaves fewer tables for the client to merge.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Sequence
from contextvars import copy_context
from typing import Any, Callable, NamedTuple
from weakref import ref

from palm.core.effect import Invoke
from palm.core.kinds import Traits
from palm.core.limits import MAX_PAYLOAD_BYTES, PAYLOAD_CEILING_BYTES
from palm.core.message import Failure, Payload, PayloadForm, Status
from palm.core.reduction.folding import MAX_KEYS, Folding, PartialResult, Span, Table, UserCodeError, fold_tables
from palm.core.reduction.keys import NONE_KEY, EncodedKey, Key
from palm.core.server.spread import Columns
from palm.errors import BadFrame
from palm.observe.log_ring import RING
from palm.runtime.user_code.declarations.type_hints import DECODER_ATTRIBUTE, with_codec
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.queues.context import CallContext
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.results.outcomes import Lost
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire.failure import encode_failure
from palm.wire.fold import decode_parts, decode_tables, encode_table


class ReductionSettings(NamedTuple):
    """The settings of a server that reduces messages.

    `key` is the server's key function; if there is none, all messages are reduced together. `every` is the number of
    messages that are reduced into each emitted result.
    """

    key: Callable[[bytes], object] | None = None
    every: int = 0

    @classmethod
    def of(cls, traits: Traits) -> ReductionSettings | None:
        """Return the server's reduction settings, or None if it is not a reducer."""
        if not traits.kind.reduces:
            return None
        return cls(None if traits.key is None else with_codec(traits.key, "key", keys=True), traits.every)


class FoldQueue:
    """The queue for a reduce function. The queue starts one `RunningFold`, created by the `make` callback, for each
    batch of messages. Implements `palm.runtime.user_code.queues.context.CallQueue`.
    """

    def __init__(self, context: CallContext, name: str, make: Callable[[Invoke], RunningFold]) -> None:
        self._context = context
        self._name = name
        self._make = make
        self._latest: ref[RunningFold] | None = None

    def submit(self, effect: Invoke) -> None:
        fold = self._make(effect)
        self._context.reporter.add(self._name, fold)
        previous, self._latest = self._latest and self._latest(), ref(fold)
        if isinstance(previous, FoldCall) and isinstance(fold, FoldCall):
            fold.continue_from(previous)
        fold.start()

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        for fold in invocations:
            assert isinstance(fold, RunningFold), "this queue has no other invocations"
            fold.withdraw()

    def cancel_unstarted(self, invocation: Invocation) -> None:
        """Do nothing. The messages of a batch are reduced together, so a single message cannot be cancelled and
        returned to its sender.
        """


class RunningFold(Invocation, ABC):
    """The reduction of one batch of messages. Within this class, an "item" is the index of a message in the batch."""

    def __init__(self, context: CallContext, name: str, effect: Invoke) -> None:
        super().__init__(effect, context.outcomes)
        batch = effect.batch
        self.order = sorted(range(len(batch)), key=batch.sequences.__getitem__)
        """The indices of all messages in the batch, sorted by sequence number."""
        self._context = context
        self._name = name
        self._limit = context.outcomes.config.max_payload_bytes
        """The size limit, in bytes, for the reduced value of one key."""
        self._partial_bytes = min(self._limit, MAX_PAYLOAD_BYTES) // 2
        """The size in bytes at which a partial result is considered full, so that further messages go into a new
        partial result.
        """
        self.merge_failures: dict[int, Failure] = {}
        """The errors that occurred while merging tables of partial results, by message index. Only one error is kept
        per message, even if several of its keys failed.
        """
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

    def _report(self, sequences: list[int], payloads: list[Payload], statuses: list[int]) -> None:
        """Report the batch's outcomes. The arguments describe the messages that were added to partial results."""
        own = self._own_columns()
        columns = own[0] + sequences, own[1] + payloads, own[2] + statuses
        self._context.reporter.finish_fold(self, *columns, self.merge_failures.values())

    def _encode_table(self, entries: Table, attempt: int) -> bytes | Failure:
        table = encode_table(entries)
        if len(table) > PAYLOAD_CEILING_BYTES or len(entries) > MAX_KEYS:
            return self._too_large(len(table), len(entries), attempt)
        return table

    def _too_large(self, size_bytes: int, keys: int, attempt: int = 1) -> Failure:
        text = (
            f"produced a table of {size_bytes} bytes and {keys} keys, over the limits of {PAYLOAD_CEILING_BYTES} and "
            f"{MAX_KEYS} for one message (send smaller messages, or keep less for each key)"
        )
        return self._failure("TOO_LARGE", "PayloadTooLarge", text, attempt)

    def _failure(self, reason: str, kind: str, text: str, attempt: int) -> Failure:
        return self._context.outcomes.exception_failure(self._name, RefusedResult(reason, kind, text), attempt)

    def _own_columns(self) -> Columns:
        """Return the outcomes of the messages that were not added to a partial result."""
        sequences: list[int] = []
        payloads: list[Payload] = []
        statuses: list[int] = []
        for index, outcome in zip(self.order, self._item_outcomes, strict=True):
            if outcome is None:
                continue
            sequence = self.effect.batch.sequences[index]
            if isinstance(outcome, bytes):
                sequences.append(Span(sequence, 1))
                payloads.append(outcome)
                statuses.append(Status.FOLDED)
            elif isinstance(outcome, Lost):
                sequences.append(sequence)
                payloads.append(outcome.evidence)
                statuses.append(outcome.status)
            else:
                sequences.append(sequence)
                payloads.append(outcome if isinstance(outcome, Failure) else b"")
                statuses.append(Status.FAILED if isinstance(outcome, Failure) else outcome)
        return sequences, payloads, statuses

    def _table_columns(self, partials: Sequence[PartialResult]) -> Columns:
        """Return the outcomes of the messages in these partial results, in order of sequence number."""
        sequences: list[int] = []
        payloads: list[Payload] = []
        statuses: list[int] = []
        for partial in partials:
            table = encode_table(partial.table())
            if len(table) > PAYLOAD_CEILING_BYTES:
                sequences += partial.span.sequences
                payloads += [self._too_large(len(table), len(partial.values))] * partial.count
                statuses += [Status.FAILED] * partial.count
                continue
            sequences += _message_ids(partial)
            payloads += [table, *[b""] * (partial.count - 1)]
            statuses += [Status.FOLDED, *[Status.ABSORBED] * (partial.count - 1)]
        return sequences, payloads, statuses


class FoldCall(RunningFold):
    """A reduction whose user functions run in the instance's own process instead of in child processes."""

    def __init__(self, context: CallContext, name: str, reducing: ReductionSettings, effect: Invoke) -> None:
        super().__init__(context, name, effect)
        self._function: Callable[[bytes, bytes], Any] = context.outcomes.function(name)  # type: ignore[assignment]  # a reducer takes two payloads
        self._key = reducing.key
        self._folding = Folding(
            self._combine,
            None if reducing.key is None else self._key_of,
            every=reducing.every,
            limit_bytes=self._partial_bytes,
            check=getattr(self._function, DECODER_ATTRIBUTE, None),
        )
        self._work = Work(effect.batch, effect.expires, context.host.now)
        self._sharing: list[FoldCall] = [self]
        """The unreported batches that share `_folding`, in order. All are reported when the last has been handled."""

    def continue_from(self, previous: FoldCall) -> None:
        """Add this batch to the partial results of the previous batch, if that is still running and ends where this
        batch begins. Batches with a deadline do not wait for one another.
        """
        earlier, later = previous.effect, self.effect
        if (
            previous._sharing
            and earlier.batch.header == later.batch.header
            and earlier.expires is later.expires is None
            and max(earlier.batch.sequences) + 1 == min(later.batch.sequences)
            and later.batch.header.form != PayloadForm.TABLES
        ):
            self._folding, self._sharing = previous._folding, previous._sharing
            self._sharing.append(self)

    def start(self) -> None:
        self._context.executor.execute(self._name, self.run, self.order, self.done)

    # -- where user code runs -----------------------------------------------------------------------------------------

    def run(self, index: int) -> object:
        """Add the message at `index` to the reduction, and return its outcome in the format described for
        `_item_outcomes`.
        """
        context, work, batch = self._context, self._work, self.effect.batch
        is_checked = self.abandoned or work.expires is not None or context.begins is not None
        if is_checked and (skip := self._begin(index)) is not None:
            return skip
        work.index = index
        if CURRENT.get() is not work:
            CURRENT.set(work)
            RING.set(context.ring)
        payload, form = batch.payloads[index], batch.header.form
        assert isinstance(payload, bytes), "failures never get here"
        try:
            if form and form == PayloadForm.TABLES:
                return self._fold_tables(index, payload, self.attempt(index))
            self._folding.add(int(batch.sequences[index]), decode_parts(payload) if form else (payload,))
        except UserCodeError as user_error:
            return self._user_failure(user_error, self.attempt(index))
        except BadFrame as error:
            return self._failure("BAD_REQUEST", "BadFrame", f"received invalid input: {error}", self.attempt(index))
        return None

    def _fold_tables(self, index: int, payload: bytes, attempt: int) -> bytes | Failure:
        def failed(user_error: UserCodeError, key: bytes) -> bytes:
            failure = self.merge_failures[index] = self._user_failure(user_error, attempt)
            return encode_failure(failure._replace(text=f"key {key!r:.200}: {failure.text}"))

        return self._encode_table(fold_tables(decode_tables(payload), self._combine, failed), attempt)

    def _combine(self, left: bytes, right: bytes) -> bytes:
        result = copy_context().run(self._function, left, right)
        if type(result) is not bytes:
            hint = ": encode it, e.g. result.encode()" if isinstance(result, str) else ""
            raise RefusedResult(
                "BAD_RESULT", "TypeError", f"returned {type(result).__name__}, but bytes are needed{hint}"
            )
        if len(result) > self._limit:
            text = f"returned {len(result)} bytes, over the limit of {self._limit} (keep less for each key)"
            raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
        return result

    def _key_of(self, payload: bytes) -> Key:
        assert self._key is not None, "only called for a reducer with a key"
        key = self._key(payload)
        if type(key) is bytes or type(key) is EncodedKey:
            return key
        if isinstance(key, str):
            return key.encode().decode()  # a plain `str`, and only this message fails if it cannot be encoded
        if key is None:
            return NONE_KEY
        raise RefusedResult("BAD_RESULT", "TypeError", f"returned {type(key).__name__}, but bytes or str are needed")

    def _user_failure(self, user_error: UserCodeError, attempt: int) -> Failure:
        error = user_error.__cause__
        assert error is not None, "a UserCodeError has a cause"
        return self._context.outcomes.exception_failure("key" if user_error.key is None else self._name, error, attempt)

    # -- on the host's thread -----------------------------------------------------------------------------------------

    def done(self, outcomes: list[Any]) -> None:
        """Record the outcomes of some messages, and report the reduction's results once the whole batch has been
        handled.
        """
        self._item_outcomes += outcomes
        if len(self._item_outcomes) < len(self.order) or self is not self._sharing[-1]:
            return
        folds, self._sharing[:] = self._sharing[:], []
        sequences, payloads, statuses = self._table_columns(self._folding.partials)
        stop = 0
        for fold in folds:
            start, stop = stop, bisect_right(sequences, max(fold.effect.batch.sequences))
            fold._report(sequences[start:stop], payloads[start:stop], statuses[start:stop])


def _message_ids(partial: PartialResult) -> list[int]:
    return [partial.span, *partial.span.sequences[1:]]
