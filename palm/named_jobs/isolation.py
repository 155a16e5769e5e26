"""Writes a batch of results to a sink, and finds the messages whose results the sink rejects.

A rejected batch is divided and written again, and a message fails only if the sink rejects it alone. Halving takes
twenty attempts for one message in a thousand. If the sink names a *suspect*, three are enough: the messages before it,
the suspect, and the rest. A wrong suspect costs only time.

Halving gives a file for each accepted part, so a Parquet sink first finds all values that it cannot store, such as a
decimal NaN. One commit fails their messages and takes them out of the outbox. The rest is then written under the
batch's id, and any release repeats that write with the same rows. A repeated write is only halved, as is a write to a
user's sink that wraps `Files`.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate, chain
from typing import Any, Callable, Mapping, NamedTuple, Sequence, TypeVar

from palm.errors import JournalError, PalmError, ResultRejected
from palm.named_jobs.connector import Connector, Output
from palm.named_jobs.records import result_ids, results_of
from palm.named_jobs.rejections import MessageResults, Rejection
from palm.named_jobs.run_state import RouteTraits
from palm.payloads.declared import StringForm
from palm.ports.journal import Transaction

MAX_SHARE = 15 / 16
"""If suspects keep leaving more than this share of a part, that is halved as well. Otherwise a batch that is full of
rejections would take quadratic time.
"""

_Error = TypeVar("_Error", bound=PalmError)


def with_suspect(error: _Error, result_index: int) -> _Error:
    """Note on a sink's error which result of the output has probably caused it, and return the error."""
    error._palm_suspect = result_index
    return error


def suspect_of(error: BaseException) -> int | None:
    """Return the index that `with_suspect` has noted on the error or on one of its causes."""
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    suspects = (cause._palm_suspect for cause in causes if isinstance(cause, PalmError))
    return next((suspect for suspect in suspects if suspect is not None), None)


def trace_deferred_violation(tx: Transaction, sinks: Sequence[Connector], error: JournalError) -> None:
    """Note a suspect on the error of a constraint that PostgreSQL has checked only after all rows, as it does Django's
    foreign keys. Call this after the write has been rolled back.

    It repeats the tables' statements with immediate checks, and undoes them. A row that then fails with another error
    is not a suspect, because it may only refer to a later row.
    """
    writes = [sent for sink in sinks if (sent := sink._palm_last_write()) is not None]
    result_indexes = [index for sent in writes for index in sent.result_indexes]
    if len(set(result_indexes)) < 2:
        return
    tx.defer("SAVEPOINT palm_trace")
    tx.defer("SET CONSTRAINTS ALL IMMEDIATE")
    try:
        tx.execute_batch([statement for sent in writes for statement in sent.statements])
    except JournalError as again:
        if again.reason == "unavailable" or again.statement_index is None:
            raise
        if again.args == error.args:
            with_suspect(error, result_indexes[again.statement_index])
    tx.defer("ROLLBACK TO palm_trace")
    tx.defer("RELEASE palm_trace")


def write_isolating_rejections(
    write: Callable[[Output], None],
    id: str,
    messages: Sequence[MessageResults],
    form: StringForm,
    traits: RouteTraits,
    warn: Callable[[str], None],
    drop_unstorable: Callable[[Output], Sequence[MessageResults]] | None = None,
) -> list[Rejection]:
    """Write the messages' results to a sink, and return the messages that it rejects, with their errors.

    If the sink rejects the whole batch, `drop_unstorable` may fail some messages itself, and returns the others.
    """
    rejections: list[Rejection] = []
    parts = [_Part(id, messages)]
    while parts:
        part = parts.pop()
        output = output_of(part.output_id, part.messages, form, traits)
        try:
            write(output)
        except ResultRejected as error:
            traits.has_set_aside = traits.is_stateful  # before any newer result is written
            if drop_unstorable is not None:
                rest = drop_unstorable(output)
                drop_unstorable = None
                if not rest:
                    break
                if len(rest) < len(messages):
                    parts.append(_Part(id, rest))
                    continue
            if len(part.messages) > 1:
                parts += reversed(_divide(part, error, traits))
                continue
            [message] = part.messages
            rejections.append(_reject(message, error, warn))
    return rejections


def split_rejected(
    messages: Sequence[MessageResults], errors: Mapping[int, ResultRejected], warn: Callable[[str], None]
) -> tuple[list[Rejection], list[MessageResults]]:
    """Return the messages that have a result with an error, and the others. `errors` is keyed by a result's index."""
    rejections: list[Rejection] = []
    rest = []
    start = 0
    for message in messages:
        stop = start + len(results_of(message.results))
        own_errors = [errors[index] for index in range(start, stop) if index in errors]
        if own_errors:
            rejections.append(_reject(message, own_errors[0], warn))
        else:
            rest.append(message)
        start = stop
    return rejections, rest


def _reject(message: MessageResults, error: ResultRejected, warn: Callable[[str], None]) -> Rejection:
    error.sequence = message.sequence
    if error.sequence is None:  # no ledger counts such a result
        warn(describe_rejected_result(message.id, str(error)))
    return message, error


def describe_rejected_result(id: str, reason: str) -> str:
    return f"{reason}; to write {id} later, use `palm jobs retry`"


class _Part(NamedTuple):
    """Consecutive messages of a batch.

    An output's id must mean the same messages when a write is repeated. Halves are always the same, and add a letter to
    the id. Suspects may differ, so the parts around them add their positions.
    """

    id: str
    messages: Sequence[MessageResults]
    offset: int | None = None
    """The position of the first message among those of `id`, or None if the part has all of them."""

    @property
    def output_id(self) -> str:
        if self.offset is None:
            return self.id
        return f"{self.id}-{self.offset:09d}-{len(self.messages)}"

    def cut(self, start: int, stop: int | None) -> _Part:
        return _Part(self.id, self.messages[start:stop], (self.offset or 0) + start)

    def halves(self) -> list[_Part]:
        half = len(self.messages) // 2
        if self.offset is None:
            return [_Part(f"{self.id}a", self.messages[:half]), _Part(f"{self.id}b", self.messages[half:])]
        return [self.cut(0, half), self.cut(half, None)]


def _divide(part: _Part, error: ResultRejected, traits: RouteTraits) -> list[_Part]:
    """Divide a rejected part into smaller ones, in the order in which to write them."""
    suspect = _suspected_message(part.messages, error)
    if not traits.is_stateful:  # an update must not be tried before the insert of its row
        part = part._replace(messages=sorted(part.messages, key=lambda message: message.sequence or 0))
    if suspect is None:
        return part.halves()
    position = part.messages.index(suspect)
    is_first_suspect = part.offset is None
    pieces = []
    for piece in part.cut(0, position), part.cut(position, position + 1), part.cut(position + 1, None):
        if len(piece.messages) > MAX_SHARE * len(part.messages) and not is_first_suspect:
            pieces += piece.halves()
        elif piece.messages:
            pieces.append(piece)
    return pieces


def _suspected_message(messages: Sequence[MessageResults], error: ResultRejected) -> MessageResults | None:
    result_index = suspect_of(error)
    if result_index is None:
        return None
    result_ends = list(accumulate(len(results_of(message.results)) for message in messages))
    if result_index >= result_ends[-1]:  # a user's sink has passed another output to a `Table`
        return None
    return messages[bisect_right(result_ends, result_index)]


def output_of(id: str, messages: Sequence[MessageResults], form: StringForm, traits: RouteTraits) -> Output:
    ids = [message.id for message in messages]
    sequences: list[Any] = [message.sequence for message in messages]
    payloads: list[Any] = [message.results for message in messages]
    if set(map(type, payloads)) != {bytes}:
        groups = list(map(results_of, payloads))
        ids = list(chain.from_iterable(map(result_ids, ids, map(len, groups))))
        sequences = [sequence for sequence, group in zip(sequences, groups, strict=True) for _ in group]
        payloads = list(chain.from_iterable(groups))
    is_ordered = traits.is_stateful or None in sequences
    ranks = [rank for message in messages for rank in message.all_ranks()] if traits.has_set_aside else []
    if len(ranks) < len(payloads):  # the ranks of some stored results are unknown
        ranks = []
    return Output(id, ids, payloads, form, traits.types.result(), () if is_ordered else sequences, ranks)
