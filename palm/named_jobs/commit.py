"""`Commit` writes one transaction of a running named job: new inputs, outcomes, stream state and results for the
sinks.
"""

from __future__ import annotations

import json
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, chain, compress, repeat
from operator import itemgetter
from typing import Any, Sequence

from palm.errors import JobTakenOver, JournalError, PalmError, ResultRejected, UnreadableRecord
from palm.named_jobs.connector import Connector, Output
from palm.named_jobs.jobs import JobInfo
from palm.named_jobs.outbox import output_id, write_isolating_rejections
from palm.named_jobs.progress import Ending, Progress
from palm.named_jobs.ranks import Ranks
from palm.named_jobs.records import (
    BYTES,
    Chunk,
    NumberedIds,
    ledger_column_for,
    pack,
    pack_error,
    results_of,
    select_ids,
)
from palm.named_jobs.rejections import MessageResults, save_rejections, take_queued_results
from palm.named_jobs.shared_state import OpenChunk, SharedState, UnsavedInputs
from palm.named_jobs.source_records import select_records
from palm.payloads.declared import StringForm
from palm.ports.journal import Transaction

CHUNK_MESSAGES = 2048
CHUNK_BYTES = 1 << 20
"""The maximum messages and bytes in one stored chunk of inputs. Small chunks keep restarts fast, because a restarted
job must read a whole chunk even if only one message in the chunk is unfinished.
"""

_COUNT_VIOLATIONS = """SELECT count(*) FROM sqlite_master AS t, pragma_foreign_key_check(t.name)
    WHERE t.type = 'table' AND t.name NOT GLOB 'palm_*'"""


@dataclass(slots=True)
class Claim:
    """Describes a named job that this process has taken ownership of. The description includes how far the job's source
    had been read at the last commit.
    """

    job: JobInfo
    owner: str
    """A random fencing token. Every commit checks the token, so only the process that claimed the job most recently can
    write to the journal.
    """
    sent: int
    position: Any
    is_read: bool
    form: StringForm
    journal_sinks: Sequence[Connector] = ()
    """The sinks that are in the same database as the journal, and are written in the same transaction."""
    external_sinks: Sequence[int] = ()
    """The indexes of the sinks that are outside the journal's database."""
    has_output: bool = False
    """Whether this run of the job has produced at least one result to write to the sinks."""
    replayed_at: int = -1
    """The job's count of retries when this run last looked for rejected results to write again."""


class TransactionLost(Exception):
    """A sink has rejected an output by rolling back the whole transaction, as SQLite's `RAISE(ROLLBACK)` does."""


class Commit:
    """One database transaction that saves a named job's pending inputs and outcomes.

    The constructor takes the pending work from the `SharedState`, the state that the job's threads share. `write`
    changes only the database, so it can be repeated if the journal was unavailable. Once the transaction has committed,
    `publish` makes its effects visible to the other threads.
    """

    def __init__(self, shared: SharedState, claim: Claim) -> None:
        self._shared = shared
        self._claim = claim
        self._id = claim.job.id
        self._number = shared.commits + 1
        with shared.changed:
            self._unsaved, shared.unsaved = shared.unsaved, None
            self._progress, shared.progress = shared.progress, []
            shared.progress_count = shared.progress_bytes = 0
            shared.changed.notify_all()
        self._chunks = [] if self._unsaved is None else _chunks_of(self._unsaved, claim.sent, claim.job.prefix)
        self._sequences, self._endings = _in_order(self._progress)
        self._emitted = [pair for progress in self._progress for pair in progress.emitted]
        self._has_single_results = set(map(type, self._endings)) <= {bytes} and not self._emitted
        """Whether every finished message has exactly one result, and there are no other results."""
        self._form = next((progress.form for progress in self._progress if _has_results(progress)), claim.form)
        self._retried = self._take_retried()
        """The endings of retried messages by sequence number, in ascending order. They are not in `_endings`."""
        self._by_chunk = self._group_by_chunk()
        self._outbox_bytes: dict[int, int] = {}
        self._has_output = False
        self._retries = 0
        self._replayed_at = claim.replayed_at
        self._can_replay = not (shared.pending_opens or shared.is_draining)
        if (claim.journal_sinks or claim.external_sinks) and shared.types.has_untyped_results():
            endings: list[Any] = self._all_endings()
            shared.types.add_results(
                endings if self._has_single_results else [one for ending in endings for one in results_of(ending)]
            )
        self._types = shared.types.dump()
        self._fatal_outputs: dict[str, ResultRejected] = {}
        """The errors of the outputs that have ended an earlier attempt at this transaction, by output id."""
        self.checks_foreign_keys = False
        """Whether to scan a SQLite database for violations of deferred foreign keys after each output. It is slow."""

    def write(self, tx: Transaction) -> None:
        if not self._fence(tx):
            return
        for progress in self._progress:
            if progress.write is not None:
                progress.write(tx)
        self._shared.types.save(tx, self._id, self._types)
        counts = Counter[str]()
        self._write_inputs(tx, counts)
        self._write_outcomes(tx, self._write_sinks(tx), counts)
        claim, unsaved = self._claim, self._unsaved
        tx.execute(
            "UPDATE palm_jobs SET sent = sent + ?, delivered = delivered + ?, failed = failed + ?, "
            "expired = expired + ?, dead_lettered = dead_lettered + ?, position = ?, is_read = ?, acked = ?, form = ? "
            "WHERE id = ?",
            [
                *(counts[column] for column in ("sent", "delivered", "failed", "expired", "dead_lettered")),
                json.dumps(claim.position if unsaved is None else unsaved.position),
                int(claim.is_read or (unsaved is not None and unsaved.is_last)),
                self._shared.acked,
                self._form.value,
                self._id,
            ],
        )

    def publish(self) -> None:
        shared, claim, unsaved = self._shared, self._claim, self._unsaved
        with shared.changed:
            for start, part in self._by_chunk.items():
                chunk = shared.open_chunks[start]
                chunk.remaining -= part.stop - part.start
                if not chunk.remaining:
                    del shared.open_chunks[start]
            for sequence in self._retried:
                del shared.retrying[sequence]
            if unsaved is not None:
                shared.add_backlog([unsaved.payloads[sequence - claim.sent] for sequence in unsaved.unreadable], -1)
                for new_chunk in self._chunks:
                    if readable := self._readable(new_chunk):
                        shared.open_chunks[new_chunk.start] = OpenChunk(claim.position, new_chunk.ids, len(readable))
                        shared.ready.append(new_chunk.inputs(readable))
                claim.sent += len(unsaved.payloads)
                claim.position = unsaved.position
                claim.is_read = shared.has_all_inputs = unsaved.is_last
            for index, size in self._outbox_bytes.items():
                shared.outbox_bytes[index] += size
            claim.form, shared.types.saved = self._form, self._types
            claim.has_output |= self._has_output
            claim.replayed_at = self._replayed_at
            shared.ackable = ackable_position(shared, claim)
            shared.commits, shared.retries = self._number, self._retries
            shared.committed += len(self._progress)
            shared.changed.notify_all()

    def _fence(self, tx: Transaction) -> bool:
        """Lock the job's row, and check that this process still owns the job.

        Returns False if this commit is already in the database. A commit can already be there if an earlier attempt
        reported an error but actually succeeded.
        """
        ownership = [self._id, self._claim.owner]
        rows = tx.execute(
            "UPDATE palm_jobs SET commits = commits + 1, updated_at = ? WHERE id = ? AND owner = ? AND commits = ? "
            "RETURNING retries",
            [time.time(), *ownership, self._number - 1],
        )
        is_new = bool(rows)
        rows = rows or tx.execute("SELECT retries FROM palm_jobs WHERE id = ? AND owner = ?", ownership)
        if not rows:
            raise takeover_error(tx, self._claim.job)
        [(self._retries,)] = rows
        return is_new

    # -- inputs -------------------------------------------------------------------------------------------------------

    def _write_inputs(self, tx: Transaction, counts: Counter[str]) -> None:
        if self._unsaved is None:
            return
        now, previous = time.time(), json.dumps(self._claim.position)
        for chunk in self._chunks:
            ids = None if isinstance(chunk.ids, NumberedIds) else pack(chunk.ids)
            row = [self._id, chunk.start, chunk.sequences.stop, now, ids, pack((chunk.type_codes, chunk.payloads))]
            tx.execute("INSERT INTO palm_inputs VALUES (?, ?, ?, ?, ?, ?)", row)
            if chunk.records:
                tx.execute("INSERT INTO palm_input_records VALUES (?, ?, ?)", [*row[:2], pack(chunk.records)])
            if self._readable(chunk):
                tx.execute("INSERT INTO palm_open_inputs VALUES (?, ?, ?)", [self._id, chunk.start, previous])
        counts["sent"] = len(self._unsaved.payloads)
        errors: dict[int, PalmError] = {}
        for sequence, reason in self._unsaved.unreadable.items():
            errors[sequence] = error = UnreadableRecord(reason)
            error.sequence = sequence
        self._write_failures(tx, errors, "final", counts)

    def _readable(self, chunk: Chunk) -> Sequence[int]:
        unreadable = {} if self._unsaved is None else self._unsaved.unreadable
        return (
            [sequence for sequence in chunk.sequences if sequence not in unreadable] if unreadable else chunk.sequences
        )

    # -- outcomes -----------------------------------------------------------------------------------------------------

    def _take_retried(self) -> dict[int, Ending]:
        retrying = self._shared.retrying
        if not retrying:
            return {}
        endings = dict(zip(self._sequences, self._endings, strict=True))
        retried = {sequence: endings.pop(sequence) for sequence in self._sequences if sequence in retrying}
        self._sequences, self._endings = list(endings), list(endings.values())
        return retried

    def _all_endings(self) -> list[Any]:
        return [*self._retried.values(), *self._endings, *map(itemgetter(1), self._emitted)]

    def _group_by_chunk(self) -> dict[int, slice]:
        """Return the part of `_sequences` that belongs to each stored chunk of inputs, by the chunk's first sequence
        number.
        """
        sequences = self._sequences
        chunks = self._shared.open_chunks
        starts = list(chunks) if sequences else []
        groups, index = {}, 0
        while index < len(sequences):
            start = starts[bisect_right(starts, sequences[index]) - 1]
            stop = bisect_left(sequences, start + len(chunks[start].ids), index)
            assert 0 < stop - index <= chunks[start].remaining, f"message {sequences[index]} has ended twice"
            groups[start], index = slice(index, stop), stop
        return groups

    def _write_outcomes(self, tx: Transaction, rejected: dict[int, PalmError], counts: Counter[str]) -> None:
        shared, retried = self._shared, self._retried
        failed = (
            () if self._has_single_results else [*zip(self._sequences, self._endings, strict=True), *retried.items()]
        )
        errors = {sequence: ending for sequence, ending in failed if isinstance(ending, PalmError)} | rejected
        groups = {start: (self._sequences[part], self._endings[part]) for start, part in self._by_chunk.items()}
        for start, (sequences, _) in groups.items():
            if len(sequences) == shared.open_chunks[start].remaining:
                tx.execute("DELETE FROM palm_open_inputs WHERE job = ? AND start = ?", [self._id, start])
        for sequence, ending in retried.items():
            sequences, endings = groups.setdefault(shared.retrying[sequence].start, ([], []))
            sequences.append(sequence)
            endings.append(ending)
        if retried:
            rows = [(self._id, sequence) for sequence in retried]
            tx.executemany("DELETE FROM palm_failures WHERE job = ? AND sequence = ?", rows)
        for start, (sequences, endings) in groups.items():
            if errors:
                has_succeeded = [sequence not in errors for sequence in sequences]
                sequences, endings = list(compress(sequences, has_succeeded)), list(compress(endings, has_succeeded))
            if sequences:
                data = pack((sequences, endings))
                tx.execute("INSERT INTO palm_results VALUES (?, ?, ?, ?)", [self._id, start, self._number, data])
        counts["delivered"] = len(self._endings) + len(retried) - len(errors)
        self._write_failures(tx, errors, "failed", counts)
        if self._emitted:
            emitted = [
                (id, pack_error(result), True) if isinstance(result, PalmError) else (id, result, False)
                for id, result in self._emitted
            ]
            failures = sum(is_error for _, _, is_error in emitted)
            row = [self._id, self._number, time.time(), failures, pack(emitted)]
            tx.execute("INSERT INTO palm_emitted VALUES (?, ?, ?, ?, ?)", row)

    def _write_failures(self, tx: Transaction, errors: dict[int, PalmError], state: str, counts: Counter[str]) -> None:
        if errors:
            rows = [
                (self._id, sequence, state, ledger_column_for(error), pack_error(error))
                for sequence, error in errors.items()
            ]
            tx.executemany("INSERT INTO palm_failures VALUES (?, ?, ?, ?, ?)", rows)
            counts.update(map(ledger_column_for, errors.values()))

    # -- sinks --------------------------------------------------------------------------------------------------------

    def _write_sinks(self, tx: Transaction) -> dict[int, PalmError]:
        """Write results directly to each sink that is in the journal's database. For every other sink, queue the
        results in the outbox table.

        Returns the error for each message whose results were rejected, by sequence number.
        """
        claim, retrying = self._claim, self._shared.retrying
        messages = self._results() if claim.journal_sinks or claim.external_sinks else []
        replays: list[tuple[int | None, MessageResults]] = []
        if self._can_replay and claim.replayed_at != self._retries:
            replays, self._replayed_at = take_queued_results(tx, self._id), self._retries
        messages = [message for sink, message in replays if sink is None] + messages
        self._has_output = bool(messages or replays)
        rejected: dict[int, PalmError] = {}
        already_queued = {sequence for sequence in self._retried if retrying[sequence].had_results}
        if claim.journal_sinks and (
            new_messages := [message for message in messages if message.sequence not in already_queued]
        ):
            write = partial(self._write_journal_sinks, tx)
            id = output_id(self._number)
            if rejections := write_isolating_rejections(write, id, new_messages, self._form, self._shared):
                rejected.update(save_rejections(tx, self._id, None, rejections, self._shared.is_stateful))
                rejected_keys = {(message.sequence, message.id) for message, _ in rejections}
                messages = [message for message in messages if (message.sequence, message.id) not in rejected_keys]
        if claim.external_sinks and (messages or replays):
            self._write_outbox(tx, messages, already_queued, replays)
        return rejected

    def _write_journal_sinks(self, tx: Transaction, output: Output) -> None:
        """Write the output to the sinks in the journal's database. If one of them rejects it, undo all the writes."""
        if output.id in self._fatal_outputs:
            raise self._fatal_outputs[output.id]
        violations = tx.execute(_COUNT_VIOLATIONS) if self.checks_foreign_keys else None
        tx.execute("SAVEPOINT palm_output")
        try:
            for sink in self._claim.journal_sinks:
                sink.write_in(tx, output)
            if self._shared.core.journal.dialect == "postgresql":  # check now, or the whole commit would fail
                tx.execute("SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED")
            elif violations is not None and tx.execute(_COUNT_VIOLATIONS) > violations:
                raise ResultRejected("FOREIGN KEY constraint failed")
        except (ResultRejected, JournalError) as error:
            if isinstance(error, JournalError) and error.reason != "data":
                raise
            rejection = ResultRejected(f"{sink.describe()} rejected a result: {error}")
            try:
                tx.execute("ROLLBACK TO palm_output")
            except JournalError as lost:
                if lost.reason != "refused":
                    raise
                self._fatal_outputs[output.id] = rejection
                raise TransactionLost from error
            tx.execute("RELEASE palm_output")
            raise rejection from error
        tx.execute("RELEASE palm_output")

    def _write_outbox(
        self,
        tx: Transaction,
        messages: list[MessageResults],
        already_queued: set[int],
        replays: list[tuple[int | None, MessageResults]],
    ) -> None:
        """Queue results in the outbox table for the sinks outside the journal's database.

        `already_queued` holds the sequence numbers of retried messages whose results from an earlier attempt were
        already queued. The new results of such a message go only to the sinks that rejected the message's earlier
        results. `replays` are rejected results of windows and reductions, each with the sink that gets it.
        """
        delete_sql = "DELETE FROM palm_rejections WHERE job = ? AND sequence = ? RETURNING sink"
        sequences = (
            [message.sequence for message in messages if message.sequence in already_queued] if already_queued else []
        )
        rejections = {
            (sequence, sink) for sequence in sequences for (sink,) in tx.execute(delete_sql, [self._id, sequence])
        }
        data, lowest = b"", min([*self._retried, *self._sequences[:1]], default=None)
        for index in self._claim.external_sinks:
            skipped = {sequence for sequence in already_queued if (sequence, index) not in rejections}
            wanted = [message for message in messages if message.sequence not in skipped] if skipped else messages
            if sink_messages := [message for sink, message in replays if sink == index] + wanted:
                data = data if data and not (already_queued or replays) else pack(sink_messages)
                row = [self._id, index, self._number, lowest, self._form.value, data]
                tx.execute("INSERT INTO palm_outbox VALUES (?, ?, ?, ?, ?, ?)", row)
                self._outbox_bytes[index] = len(data)

    def _results(self) -> list[MessageResults]:
        shared = self._shared
        ids = [shared.retrying[sequence].id for sequence in self._retried]
        for start, part in self._by_chunk.items():
            ids += select_ids(shared.open_chunks[start].ids, start, self._sequences[part])
        ids += map(itemgetter(0), self._emitted)
        sequences = chain(self._retried, self._sequences, repeat(None))
        ranks = dict[int | str, Ranks]()
        for progress in self._progress:
            ranks.update(progress.ranks)
        names = chain(self._retried, self._sequences, map(itemgetter(0), self._emitted))
        messages = list(map(MessageResults, sequences, ids, self._all_endings(), map(ranks.get, names)))
        if not self._has_single_results:
            messages = [one for one in messages if results_of(one.results)]
        if ranks and (self._retried or self._emitted):  # the results of a partly failed message belong among the others
            messages.sort(key=MessageResults.all_ranks)
        return messages


def ackable_position(shared: SharedState, claim: Claim) -> tuple[int, Any]:
    """Return how far the source can be acknowledged, as a sequence number and a source position.

    The source can be acknowledged up to the start of the oldest input chunk that still has an unfinished message.
    """
    for start, chunk in shared.open_chunks.items():
        return start, chunk.previous_position
    return claim.sent, claim.position


def takeover_error(tx: Transaction, job: JobInfo) -> JobTakenOver:
    if tx.execute("SELECT 1 FROM palm_jobs WHERE id = ?", [job.id]):
        return JobTakenOver(f"another process has taken over the job {job.name!r}, and continues from its last commit")
    return JobTakenOver(f"the job {job.name!r} was deleted while it was running")


def _in_order(reports: list[Progress]) -> tuple[list[int], list[Ending]]:
    """Return the sequence numbers of all finished messages in ascending order, and their endings."""
    sequences, endings = list[int](), list[Ending]()
    for progress in reports:
        sequences += progress.sequences
        endings += progress.endings
    assert len(sequences) == len(endings), "each message has an ending"
    if (ascending := sorted(sequences)) != sequences:
        endings = list(map(dict(zip(sequences, endings, strict=True)).__getitem__, ascending))
    return ascending, endings


def _has_results(progress: Progress) -> bool:
    return bool(progress.endings or progress.emitted)


def _chunks_of(unsaved: UnsavedInputs, first: int, prefix: str) -> list[Chunk]:
    payloads, type_codes = unsaved.payloads, "".join(unsaved.type_codes)
    chunks, index = [], 0
    while index < len(payloads):
        chunk_payloads = payloads[index : index + CHUNK_MESSAGES]
        if sum(map(len, chunk_payloads)) > CHUNK_BYTES:
            chunk_payloads = chunk_payloads[: bisect_left(list(accumulate(map(len, chunk_payloads))), CHUNK_BYTES) + 1]
        sequences, chunk_codes = (
            range(first + index, first + index + len(chunk_payloads)),
            type_codes[index : index + len(chunk_payloads)],
        )
        ids: Sequence[str] = NumberedIds(prefix, sequences)
        if unsaved.ids:
            ids = [unsaved.ids.get(sequence) or f"{prefix}{sequence}" for sequence in sequences]
        records = select_records(unsaved.records, sequences)
        chunks.append(
            Chunk(sequences.start, ids, chunk_payloads, chunk_codes if chunk_codes.strip(BYTES) else "", records)
        )
        index += len(chunk_payloads)
    return chunks
