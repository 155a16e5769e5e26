"""`Commit` writes one transaction of a running named job: new inputs, outcomes, stream state and results for the
sinks.

After a crash, a job continues from its journal. So an input must be stored together with the source's position, and an
outcome together with its writes to the sinks. A commit does both for everything that is pending, in three steps:

1. The constructor takes the pending work from `SharedState`. The other threads go on to collect the next commit's.
2. `write` runs in the transaction. It begins with `_fence`, and writes the sinks before the outcomes, because a result
   that a sink rejects turns its message into a failure.
3. `publish` updates `SharedState`. Only now can the sender send the new inputs, and the reader acknowledge finished
   ones to the source.

Invariants:

- `write` may run any number of times: after an outage, after a sink has rolled the transaction back, or after a commit
  that succeeded but got no reply. It must therefore not consume or change the pending work, `SharedState` or `Claim`.
  Whatever it finds out for `publish` is kept on the `Commit`.
- A commit is applied at most once, and only by the job's latest owner (`_fence`).
- One commit exists at a time, on the committer's thread.

An *ending* is a message's results or its error. A commit holds three kinds of them:

    kind       kept in                    belongs to
    first      `_sequences`, `_endings`   a message of an open chunk of inputs, which it brings closer to closing
    retried    `_retried`                 a message that had failed, and is no longer counted in its chunk
    emitted    `_emitted`                 no message, but a window or a reduction

First endings may also come as a `ResultBlock`, which is stored whole, and only once: the outbox refers to it.

A commit can have tens of thousands of endings, so they are kept in parallel lists, and handled by slices and `map`.
See docs/internals/journal.md.
"""

from __future__ import annotations

import json
import time
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, chain, compress, repeat
from operator import attrgetter
from typing import Any, NamedTuple, Sequence

from palm.errors import JobTakenOver, JournalError, PalmError, ResultRejected, UnreadableRecord
from palm.named_jobs.blocks.results import ResultBlock
from palm.named_jobs.connector import Connector, Output
from palm.named_jobs.data_warnings import save_warnings
from palm.named_jobs.isolation import trace_deferred_violation, write_isolating_rejections
from palm.named_jobs.jobs import JobInfo, mark_as_having_blocks
from palm.named_jobs.outbox import output_id
from palm.named_jobs.outbox_rows import encode_form, size_of_row
from palm.named_jobs.progress import Ending, Progress
from palm.named_jobs.pruning import allow_pruning
from palm.named_jobs.queues import UnsavedInputs
from palm.named_jobs.ranks import Ranks
from palm.named_jobs.records import (
    BYTES,
    Chunk,
    NumberedIds,
    ledger_column_for,
    pack,
    pack_error,
    pack_payloads,
    results_of,
    select_ids,
)
from palm.named_jobs.rejections import MessageResults, save_emitted, save_rejections, take_queued_results
from palm.named_jobs.run_state import OpenChunk, OpenMessages
from palm.named_jobs.shared_state import SharedState
from palm.named_jobs.source_records import select_records
from palm.payloads.declared import StringForm
from palm.ports.journal import Transaction

CHUNK_MESSAGES = 4096
CHUNK_BYTES = 1 << 20
"""The maximum messages and bytes in one stored chunk of inputs. Small chunks keep restarts fast, because a restarted
job must read a whole chunk even if only one message in the chunk is unfinished. Large ones make
blocks cheaper, because each has a fixed cost.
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
    """The number of committed inputs, which is also the sequence number of the next one."""
    position: Any
    is_read: bool
    """Whether the source has been read to its end."""
    form: StringForm
    journal_sinks: Sequence[Connector] = ()
    """The sinks that are in the same database as the journal, and are written in the same transaction."""
    external_sinks: Sequence[int] = ()
    """The indexes of the sinks that are outside the journal's database."""
    has_output: bool = False
    """Whether this run of the job has produced at least one result to write to the sinks."""
    replayed_request: int = -1
    """The job's count of retries when this run last looked for rejected results to write again."""


class _Replay(NamedTuple):
    """A rejected result of a window or reduction, which a user has asked to write again."""

    sink: int | None
    """The external sink that rejected it. None means a sink in the journal's database, so that no sink has it yet."""
    message: MessageResults


class TransactionLost(Exception):
    """A sink has rejected an output by rolling back the whole transaction, as SQLite's `RAISE(ROLLBACK)` does."""


class Commit:
    """One database transaction that saves a named job's pending inputs and outcomes."""

    def __init__(self, shared: SharedState, claim: Claim) -> None:
        self._shared = shared
        self._claim = claim
        self._id = claim.job.id
        self._number = shared.journal.commits + 1
        with shared.threads.changed:
            self._unsaved = shared.input_queue.unsaved
            shared.input_queue.unsaved = None
            self._progress = shared.outcome_queue.take_reports()
            shared.threads.changed.notify_all()
        self._chunks = [] if self._unsaved is None else _chunks_of(self._unsaved, claim.sent, claim.job.prefix)
        self._sequences, self._endings = _in_order(self._progress)
        self._emitted = [pair for progress in self._progress for pair in progress.emitted]
        self._has_single_results = set(map(type, self._endings)) <= {bytes} and not self._emitted
        """Whether every finished message has exactly one result, and there are no other results."""
        self._form = _form_of(self._progress, claim.form)
        self._retried = self._take_retried()
        """The endings of retried messages by sequence number, in ascending order. They are not in `_endings`."""
        self._by_chunk = self._group_by_chunk()
        self._blocks = sorted((block for progress in self._progress for block in progress.blocks), key=_first_of)
        self._blocks_by_chunk = self._group_blocks()
        self._ended_by_chunk = Counter({start: part.stop - part.start for start, part in self._by_chunk.items()})
        """The number of first endings of each chunk."""
        for start, blocks in self._blocks_by_chunk.items():
            self._ended_by_chunk[start] += sum(block.succeeded for block in blocks)
        self._has_sinks = bool(claim.journal_sinks or claim.external_sinks)
        self._can_replay = not (shared.threads.pending_opens or shared.threads.is_draining)
        """Whether the sinks are open, and their writers are not about to finish."""
        if self._has_sinks and shared.traits.types.has_untyped_results():
            results = self._all_endings()
            if not self._has_single_results:
                results = list(chain.from_iterable(map(results_of, results)))
            shared.traits.types.add_results(results)
            for block in self._blocks:
                shared.traits.types.add_results(block.payloads())
        self._types = shared.traits.types.dump()
        self._arrow_types = shared.traits.types.arrow_types
        self._warnings = shared.traits.types.warnings.unsaved()

        # `write` sets these for `publish`.
        self._outbox_bytes: dict[int, int] = {}
        self._has_output = False
        self._retry_requests = 0
        self._replayed_request = claim.replayed_request

        # These carry what one attempt at the transaction has learned to the next.
        self._fatal_outputs: dict[str, ResultRejected] = {}
        """The errors of the outputs that have ended an earlier attempt at this transaction, by output id."""
        self.checks_foreign_keys = False
        """Whether to scan a SQLite database for violations of deferred foreign keys after each output. It is slow, so
        the runner sets this only after the transaction has failed on such a key.
        """

    def write(self, tx: Transaction) -> None:
        """Write everything in the transaction `tx`. Raises JobTakenOver if another process owns the job."""
        if not self._fence(tx):
            return
        self._outbox_bytes = {}  # an attempt that was rolled back may have had results that this one rejects
        for progress in self._progress:
            if progress.write is not None:
                progress.write(tx)
        self._shared.traits.types.save(tx, self._id, self._types)
        self._shared.traits.types.save_arrow_types(tx, self._id, self._arrow_types)
        save_warnings(tx, self._id, self._warnings)
        if self._blocks or self._unsaved is not None and self._unsaved.raw:
            mark_as_having_blocks(tx, self._id)
        counts = Counter[str]()
        self._write_inputs(tx, counts)
        rejected = self._write_sinks(tx)
        self._write_outcomes(tx, rejected, counts)
        position, is_read = self._claim.position, self._claim.is_read
        if self._unsaved is not None:
            position = self._unsaved.position
            is_read = is_read or self._unsaved.is_last
        tx.defer(
            "UPDATE palm_jobs SET sent = sent + ?, delivered = delivered + ?, failed = failed + ?, "
            "expired = expired + ?, dead_lettered = dead_lettered + ?, position = ?, is_read = ?, acked = ?, form = ? "
            "WHERE id = ?",
            [
                *(counts[column] for column in ("sent", "delivered", "failed", "expired", "dead_lettered")),
                json.dumps(position),
                int(is_read),
                self._shared.open_messages.acked,
                self._form.value,
                self._id,
            ],
        )

    def publish(self) -> None:
        """Make the effects visible to the other threads. Call this once, after the transaction has committed."""
        shared, claim = self._shared, self._claim
        with shared.threads.changed:
            for start, ended in self._ended_by_chunk.items():
                chunk = shared.open_messages.chunks[start]
                chunk.remaining -= ended
                assert chunk.remaining >= 0, f"a message of the chunk at {start} has ended twice"
                if not chunk.remaining:
                    del shared.open_messages.chunks[start]
            for sequence in self._retried:
                del shared.open_messages.retrying[sequence]
            if self._unsaved is not None:
                self._publish_inputs(self._unsaved)
            for index, size in self._outbox_bytes.items():
                shared.outbox_bytes[index] += size
            claim.form, shared.traits.types.saved = self._form, self._types
            shared.traits.types.saved_arrow_types = self._arrow_types
            shared.traits.types.warnings.mark_saved(self._warnings)
            claim.has_output |= self._has_output
            claim.replayed_request = self._replayed_request
            shared.open_messages.ackable = ackable_position(shared.open_messages, claim)
            shared.journal.commits, shared.journal.retries = self._number, self._retry_requests
            shared.outcome_queue.mark_committed(self._progress)
            shared.threads.changed.notify_all()

    def _publish_inputs(self, unsaved: UnsavedInputs) -> None:
        shared, claim = self._shared, self._claim
        # Unreadable records have already failed, so the sender will never take them out of the backlog.
        shared.input_queue.remove_backlog([unsaved.payloads[sequence - claim.sent] for sequence in unsaved.unreadable])
        for chunk in self._chunks:
            readable = self._readable(chunk)
            if readable:
                # Only the position before all the new inputs is known, so every chunk gets that one.
                shared.open_messages.chunks[chunk.start] = OpenChunk(claim.position, chunk.ids, len(readable))
                shared.input_queue.ready.append(chunk.inputs(readable))
        claim.sent += len(unsaved.payloads)
        claim.position = unsaved.position
        claim.is_read = shared.input_queue.has_all_inputs = unsaved.is_last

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
        if not is_new:  # either the number or the owner has changed
            rows = tx.execute("SELECT retries FROM palm_jobs WHERE id = ? AND owner = ?", ownership)
        if not rows:
            raise takeover_error(tx, self._claim.job)
        [(self._retry_requests,)] = rows
        return is_new

    # -- inputs -------------------------------------------------------------------------------------------------------

    def _write_inputs(self, tx: Transaction, counts: Counter[str]) -> None:
        if self._unsaved is None:
            return
        for write in self._unsaved.writes:
            write(tx)
        now, previous = time.time(), json.dumps(self._claim.position)
        for chunk in self._chunks:
            ids = None if isinstance(chunk.ids, NumberedIds) else pack(chunk.ids)  # numbered ids can be computed again
            data = pack_payloads(chunk.type_codes, chunk.payloads)
            row = [self._id, chunk.start, chunk.sequences.stop, now, ids, data]
            tx.defer("INSERT INTO palm_inputs VALUES (?, ?, ?, ?, ?, ?)", row)
            if chunk.records:
                records = pack(chunk.records)
                tx.defer("INSERT INTO palm_input_records VALUES (?, ?, ?)", [self._id, chunk.start, records])
            if self._readable(chunk):  # otherwise no outcome would ever close the chunk
                tx.defer("INSERT INTO palm_open_inputs VALUES (?, ?, ?)", [self._id, chunk.start, previous])
        counts["sent"] = len(self._unsaved.payloads)
        errors: dict[int, PalmError] = {}
        for sequence, reason in self._unsaved.unreadable.items():
            errors[sequence] = error = UnreadableRecord(reason)
            error.sequence = sequence
        self._write_failures(tx, errors, counts)

    def _readable(self, chunk: Chunk) -> Sequence[int]:
        """Return the sequence numbers of the chunk's messages that can be sent."""
        if self._unsaved is None or not self._unsaved.unreadable:
            return chunk.sequences
        return [sequence for sequence in chunk.sequences if sequence not in self._unsaved.unreadable]

    # -- outcomes -----------------------------------------------------------------------------------------------------

    def _take_retried(self) -> dict[int, Ending]:
        """Remove the endings of retried messages from `_sequences` and `_endings`, and return them."""
        retrying = self._shared.open_messages.retrying
        if not retrying:
            return {}
        endings = dict(zip(self._sequences, self._endings, strict=True))
        retried = {sequence: endings.pop(sequence) for sequence in self._sequences if sequence in retrying}
        self._sequences, self._endings = list(endings), list(endings.values())
        return retried

    def _all_endings(self) -> list[Any]:
        """Return the retried, the first and the emitted endings. `_results` relies on this order."""
        return [*self._retried.values(), *self._endings, *[result for _, result in self._emitted]]

    def _group_by_chunk(self) -> dict[int, slice]:
        """Return the part of `_sequences` that belongs to each stored chunk of inputs, by the chunk's first sequence
        number.
        """
        sequences = self._sequences
        chunks = self._shared.open_messages.chunks
        if not sequences:
            return {}
        starts = list(chunks)
        groups, index = {}, 0
        while index < len(sequences):  # both lists are sorted
            start = starts[bisect_right(starts, sequences[index]) - 1]
            stop = bisect_left(sequences, start + len(chunks[start].ids), index)
            assert 0 < stop - index <= chunks[start].remaining, f"message {sequences[index]} has ended twice"
            groups[start], index = slice(index, stop), stop
        return groups

    def _group_blocks(self) -> dict[int, list[ResultBlock]]:
        groups: dict[int, list[ResultBlock]] = {}
        starts = list(self._shared.open_messages.chunks) if self._blocks else []
        for block in self._blocks:
            groups.setdefault(starts[bisect_right(starts, block.first) - 1], []).append(block)
        return groups

    def _write_outcomes(self, tx: Transaction, rejected: dict[int, PalmError], counts: Counter[str]) -> None:
        """Store the endings. The messages in `rejected` count as failed, although they have results."""
        shared, retried = self._shared, self._retried
        errors: dict[int, PalmError] = {}
        if not self._has_single_results:
            pairs = chain(zip(self._sequences, self._endings, strict=True), retried.items())
            errors = {sequence: ending for sequence, ending in pairs if isinstance(ending, PalmError)}
        errors |= rejected

        # The slices are copies, so appending to them leaves the pending work unchanged.
        groups = {start: (self._sequences[part], self._endings[part]) for start, part in self._by_chunk.items()}
        for start, ended in self._ended_by_chunk.items():
            groups.setdefault(start, ([], []))
            if ended == shared.open_messages.chunks[start].remaining:
                tx.defer("DELETE FROM palm_open_inputs WHERE job = ? AND start = ?", [self._id, start])
        for sequence, ending in retried.items():
            sequences, endings = groups.setdefault(shared.open_messages.retrying[sequence].start, ([], []))
            sequences.append(sequence)
            endings.append(ending)
        if retried:  # those that have failed again get a new row below
            rows = [(self._id, sequence) for sequence in retried]
            tx.executemany("DELETE FROM palm_failures WHERE job = ? AND sequence = ?", rows)
            allow_pruning(tx, self._id, {shared.open_messages.retrying[sequence].start for sequence in retried})

        for start, (sequences, endings) in groups.items():
            if errors:
                has_succeeded = [sequence not in errors for sequence in sequences]
                sequences, endings = list(compress(sequences, has_succeeded)), list(compress(endings, has_succeeded))
            if sequences or start in self._blocks_by_chunk:
                data = pack((sequences, endings, *self._blocks_by_chunk.get(start, ())))
                tx.defer("INSERT INTO palm_results VALUES (?, ?, ?, ?)", [self._id, start, self._number, data])
        counts["delivered"] = self._ended_by_chunk.total() + len(retried) - len(errors)
        self._write_failures(tx, errors, counts)
        if self._emitted:
            save_emitted(tx, self._id, self._number, self._emitted)

    def _write_failures(self, tx: Transaction, errors: dict[int, PalmError], counts: Counter[str]) -> None:
        if errors:
            rows = [
                (self._id, sequence, _state_for(error), ledger_column_for(error), pack_error(error))
                for sequence, error in errors.items()
            ]
            tx.executemany("INSERT INTO palm_failures VALUES (?, ?, ?, ?, ?)", rows)
            counts.update(map(ledger_column_for, errors.values()))
            if first_chunks := self._shared.traits.first_chunks:
                first_chunks.add_failures(errors)

    # -- sinks --------------------------------------------------------------------------------------------------------

    def _write_sinks(self, tx: Transaction) -> dict[int, PalmError]:
        """Write results directly to each sink that is in the journal's database. For every other sink, queue the
        results in the outbox table.

        Returns the error for each message whose results were rejected, by sequence number.
        """
        claim, retrying = self._claim, self._shared.open_messages.retrying
        messages = self._results() if self._has_sinks else []
        replays: list[_Replay] = []
        has_new_retry_request = claim.replayed_request != self._retry_requests
        if self._can_replay and has_new_retry_request:
            replays = list(map(_Replay._make, take_queued_results(tx, self._id)))
            self._replayed_request = self._retry_requests
        messages = [replay.message for replay in replays if replay.sink is None] + messages
        self._has_output = bool(messages or replays)
        # Only an external sink has rejected these messages, so the sinks in the journal's database already have them.
        already_queued = {sequence for sequence in self._retried if retrying[sequence].had_results}

        # The journal's sinks come first, so that a result that they reject reaches no sink at all.
        rejected: dict[int, PalmError] = {}
        new_messages = []
        if claim.journal_sinks:
            new_messages = [message for message in messages if message.sequence not in already_queued]
        if new_messages:
            write = partial(self._write_journal_sinks, tx)
            id = output_id(self._number)
            rejections = write_isolating_rejections(
                write, id, new_messages, self._form, self._shared.traits, self._shared.threads.warn
            )
            if rejections:
                rejected.update(save_rejections(tx, self._id, None, rejections, self._shared.traits.is_stateful))
                # An emitted result has no sequence number, so the key includes the id.
                rejected_keys = {(message.sequence, message.id) for message, _ in rejections}
                messages = [message for message in messages if (message.sequence, message.id) not in rejected_keys]
        if claim.external_sinks and (messages or replays):
            self._write_outbox(tx, messages, already_queued, replays)
        return rejected

    def _write_journal_sinks(self, tx: Transaction, output: Output) -> None:
        """Write the output to the sinks in the journal's database. If one of them rejects it, undo all the writes."""
        if output.id in self._fatal_outputs:  # writing it would roll the transaction back again
            raise self._fatal_outputs[output.id]
        violations = tx.execute(_COUNT_VIOLATIONS) if self.checks_foreign_keys else None
        tx.execute("SAVEPOINT palm_output")  # not deferred, or an earlier statement's error would count as a rejection
        is_written = False
        try:
            for sink in self._claim.journal_sinks:
                sink.write_in(tx, output)
            is_written = True
            if self._shared.journal.dialect == "postgresql":  # check now, or the whole commit would fail
                tx.execute_batch([("SET CONSTRAINTS ALL IMMEDIATE", ()), ("SET CONSTRAINTS ALL DEFERRED", ())])
            elif violations is not None and tx.execute(_COUNT_VIOLATIONS) > violations:
                raise ResultRejected("FOREIGN KEY constraint failed")
        except (ResultRejected, JournalError) as error:
            if isinstance(error, JournalError) and error.reason != "data":  # not the fault of the results
                raise
            rejection = ResultRejected(f"{sink.describe()} rejected a result: {error}")
            try:
                tx.execute("ROLLBACK TO palm_output")
            except JournalError as lost:
                if lost.reason != "refused":
                    raise
                # The savepoint is gone, and with it the transaction.
                self._fatal_outputs[output.id] = rejection
                raise TransactionLost from error
            if is_written and isinstance(error, JournalError):
                trace_deferred_violation(tx, self._claim.journal_sinks, error)
            tx.defer("RELEASE palm_output")
            raise rejection from error
        tx.defer("RELEASE palm_output")

    def _write_outbox(
        self,
        tx: Transaction,
        messages: list[MessageResults],
        already_queued: set[int],
        replays: list[_Replay],
    ) -> None:
        """Queue results in the outbox table for the sinks outside the journal's database.

        `already_queued` holds the sequence numbers of retried messages whose results from an earlier attempt were
        already queued. The new results of such a message go only to the sinks that rejected the message's earlier
        results.
        """
        delete_sql = "DELETE FROM palm_rejections WHERE job = ? AND sequence = ? RETURNING sink"
        rejected_by = defaultdict[int, set[int | None]](set)
        if already_queued:
            for message in messages:
                if message.sequence in already_queued:
                    for (sink,) in tx.execute(delete_sql, [self._id, message.sequence]):
                        rejected_by[sink].add(message.sequence)
        # The inputs from this message on are not pruned while the row exists, because a sink may still reject them.
        lowest = min([*self._retried, *self._sequences[:1], *map(_first_of, self._blocks[:1])], default=None)
        is_same_for_all_sinks = not (already_queued or replays)
        form = encode_form(self._form, sum(len(block.data) for block in self._blocks if block.has_results))
        data = b""
        for index in self._claim.external_sinks:
            sink_messages = [replay.message for replay in replays if replay.sink == index]
            already_has = already_queued - rejected_by[index]
            if already_has:
                sink_messages += [message for message in messages if message.sequence not in already_has]
            else:
                sink_messages += messages
            if not sink_messages:
                continue
            if not (data and is_same_for_all_sinks):
                data = pack(sink_messages)
            row = [self._id, index, self._number, lowest, form, data]
            tx.defer("INSERT INTO palm_outbox VALUES (?, ?, ?, ?, ?, ?)", row)
            self._outbox_bytes[index] = size_of_row(form, len(data))

    def _results(self) -> list[MessageResults]:
        """Return the endings that have results, with their sequence numbers and ids."""
        shared = self._shared
        emitted_ids = [id for id, _ in self._emitted]
        ids = [shared.open_messages.retrying[sequence].id for sequence in self._retried]
        for start, part in self._by_chunk.items():
            ids += select_ids(shared.open_messages.chunks[start].ids, start, self._sequences[part])
        ids += emitted_ids
        sequences = chain(self._retried, self._sequences, repeat(None))
        # A stream's results have ranks, which give the order in which they supersede each other.
        ranks = dict[int | str, Ranks]()
        for progress in self._progress:
            ranks.update(progress.ranks)
        names = chain[int | str](self._retried, self._sequences, emitted_ids)
        messages = list(map(MessageResults, sequences, ids, self._all_endings(), map(ranks.get, names)))
        if not self._has_single_results:
            messages = [message for message in messages if results_of(message.results)]
        if ranks and (self._retried or self._emitted):  # the results of a partly failed message belong among the others
            messages.sort(key=MessageResults.all_ranks)
        if self._blocks:
            messages += [
                MessageResults(block.first, self._claim.job.prefix, (), block_row=(start, self._number))
                for start, blocks in self._blocks_by_chunk.items()
                for block in blocks
                if block.has_results
            ]
            messages.sort(key=attrgetter("sequence"))
        return messages


def ackable_position(open_messages: OpenMessages, claim: Claim) -> tuple[int, Any]:
    """Return how far the source can be acknowledged, as a sequence number and a source position.

    The source can be acknowledged up to the start of the oldest input chunk that still has an unfinished message.
    """
    for start, chunk in open_messages.chunks.items():
        return start, chunk.previous_position
    return claim.sent, claim.position


def takeover_error(tx: Transaction, job: JobInfo) -> JobTakenOver:
    if tx.execute("SELECT 1 FROM palm_jobs WHERE id = ?", [job.id]):
        return JobTakenOver(f"another process has taken over the job {job.name!r}, and continues from its last commit")
    return JobTakenOver(f"the job {job.name!r} was deleted while it was running")


def _first_of(block: ResultBlock) -> int:
    return block.first


def _state_for(error: PalmError) -> str:
    """Return the state of a new failure. An unreadable record has no payload that a retry could send."""
    return "final" if isinstance(error, UnreadableRecord) else "failed"


def _in_order(reports: list[Progress]) -> tuple[list[int], list[Ending]]:
    """Return the sequence numbers of all finished messages in ascending order, and their endings."""
    sequences, endings = list[int](), list[Ending]()
    # Each report is usually one ascending run, so ordering the reports orders the messages.
    for progress in sorted(reports, key=lambda report: list(report.sequences[:1])):
        sequences += progress.sequences
        endings += progress.endings
    assert len(sequences) == len(endings), "each message has an ending"
    ascending = sorted(sequences)
    if ascending != sequences:
        ending_of = dict(zip(sequences, endings, strict=True))
        endings = list(map(ending_of.__getitem__, ascending))
    return ascending, endings


def _form_of(reports: list[Progress], default: StringForm) -> StringForm:
    """Return the encoding of string results. A report without results does not know it."""
    return next((report.form for report in reports if report.endings or report.emitted or report.blocks), default)


def _chunks_of(unsaved: UnsavedInputs, first: int, prefix: str) -> list[Chunk]:
    """Divide new inputs, the first of which has the sequence number `first`, into the chunks that are stored."""
    payloads, type_codes = unsaved.payloads, "".join(unsaved.type_codes)
    chunks, index = [], 0
    while index < len(payloads):
        raw = unsaved.raw.get(first + index)
        stop = min([index + CHUNK_MESSAGES, *(start - first for start in unsaved.raw if start > first + index)])
        chunk_payloads: Any = raw or payloads[index:stop]
        if raw is None and sum(map(len, chunk_payloads)) > CHUNK_BYTES:
            # Include the payload that reaches the limit, so that a chunk is never empty.
            total_sizes = list(accumulate(map(len, chunk_payloads)))
            chunk_payloads = chunk_payloads[: bisect_left(total_sizes, CHUNK_BYTES) + 1]
        stop = index + len(chunk_payloads)
        sequences = range(first + index, first + stop)
        chunk_codes = type_codes[index:stop]
        if not chunk_codes.strip(BYTES):  # all payloads are bytes
            chunk_codes = ""
        ids: Sequence[str] = NumberedIds(prefix, sequences)
        if unsaved.ids:
            ids = [unsaved.ids.get(sequence) or f"{prefix}{sequence}" for sequence in sequences]
        records = select_records(unsaved.records, sequences)
        chunks.append(Chunk(sequences.start, ids, chunk_payloads, chunk_codes, records))
        index = stop
    return chunks
