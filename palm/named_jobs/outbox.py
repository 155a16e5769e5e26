"""Copies a named job's committed results to the sinks outside the journal's database."""

from __future__ import annotations

from contextlib import closing, contextmanager, nullcontext
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Iterator

import msgspec

from palm.errors import ResultRejected
from palm.named_jobs.connector import FileConnector, JobContext, Output, Sink, is_one_file, replaces_folder
from palm.named_jobs.isolation import output_of, split_rejected, write_isolating_rejections
from palm.named_jobs.iterable_sources import description_of, hooks_of
from palm.named_jobs.job_journal import START_RETRY_S, JobJournal
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.jobs import JobInfo
from palm.named_jobs.outbox_rows import decode_form, expand_blocks, load_payloads, size_of_row
from palm.named_jobs.progress import Progress
from palm.named_jobs.queues import OutboxBytes, OutcomeQueue
from palm.named_jobs.records import pack, pack_error, results_of
from palm.named_jobs.rejections import MessageResults, Rejection, save_rejections
from palm.named_jobs.run_state import RouteTraits
from palm.named_jobs.table_results import writes_tables_as_rows
from palm.payloads.declared import StringForm
from palm.ports.journal import Row, Transaction

MAX_OUTPUT_BYTES = 2 << 20
MAX_OUTPUT_COMMITS = 10_000
"""Two limits on a single write to a sink. One limits the total size of the results in the write. The other limits the
number of journal commits that the write covers.
"""

MAX_TABLE_OUTPUT_BYTES = 32 << 20
"""The size limit for tables that go to files. A write waits for up to two commits before it begins, so it must cover
several to keep up.
"""

MAX_BLOCK_OUTPUT_BYTES = 8 << 20
"""The size limit for blocks that a sink converts without splitting them. A file's fixed cost would dominate."""

MAX_UPLOAD_OUTPUT_BYTES = 16 << 20
"""The size limit for results that each become an object in a bucket. Only the uploads of one write overlap."""

_unpack_messages = msgspec.msgpack.Decoder(list[MessageResults]).decode


def output_id(commit: int) -> str:
    return f"{commit:012d}"


@contextmanager
def _without_zeroing(tx: Transaction) -> Iterator[None]:
    """Keep SQLite from filling the pages that it frees with zeros, as Debian's build does.

    That would write each result once more, although the journal keeps a copy of it, and soon uses the pages again.
    """
    [(secure_delete,)] = tx.execute("PRAGMA secure_delete")
    if secure_delete != 1:
        yield
        return
    tx.execute("PRAGMA secure_delete = FAST")
    try:
        yield
    finally:
        tx.execute("PRAGMA secure_delete = ON")


class OutboxWriter:
    """Copies committed results from the journal's outbox table to one external sink, on a thread of its own.

    Each write contains all of the sink's outbox rows up to a chosen commit number. That number is stored in the journal
    (*sealed*) before the write begins. A write that is repeated after a crash uses the stored commit number, and
    therefore has the same id and contents as the original write.
    """

    def __init__(
        self,
        job: JobInfo,
        index: int,
        sink: Sink,
        *,
        threads: JobThreads,
        journal: JobJournal,
        outcome_queue: OutcomeQueue,
        outbox_bytes: OutboxBytes,
        traits: RouteTraits,
    ) -> None:
        self._threads = threads
        self._journal = journal
        self._outcome_queue = outcome_queue
        self._outbox_bytes = outbox_bytes
        self._traits = traits
        self._job = job
        self._index = index
        self._key = [job.id, index]
        self._sink = sink
        self._is_repeating = False
        self._has_written = False

    def run(self, context: JobContext) -> None:
        sink = hooks_of(self._sink)
        context = context._replace(is_repeating=lambda: self._is_repeating)
        self._journal.retry(partial(sink.open, context), START_RETRY_S)
        with closing(sink):
            self._threads.mark_opened()
            self._threads.wait_until_opened()  # until the types of the results are known
            self._write_all(sink.linger_s)
            # Another sink may yet stop the job or reject results, and then the earlier output must stay.
            if replaces_folder(self._sink) or is_one_file(self._sink):
                self._threads.wait(lambda: not any(self._outbox_bytes.values()))
                self._outcome_queue.flush()
            self._journal.retry(sink.finish)

    def _write_all(self, linger_s: float) -> None:
        outbox_bytes = self._outbox_bytes
        index = self._index
        self._is_repeating = True
        written_commit = self._write(0, self._journal.transact(self._load_seal, read_only=True))
        self._is_repeating = False
        while True:
            self._threads.wait(lambda: outbox_bytes[index] or self._threads.is_draining)
            if not outbox_bytes[index]:
                self._outcome_queue.flush()
                return
            self._threads.wait(lambda: outbox_bytes[index] >= self._full_bytes or self._threads.is_draining, linger_s)
            last_commit = self._journal.transact(partial(self._choose_last_commit, written_commit), read_only=True)
            self._outcome_queue.record(Progress(write=partial(self._seal, last_commit)))
            self._outcome_queue.flush()
            written_commit = self._write(written_commit, last_commit)

    def _write(self, written_commit: int, last_commit: int) -> int:
        rows = self._journal.transact(partial(self._load_rows, written_commit, last_commit), read_only=True)
        if rows:
            messages = list(chain.from_iterable(_unpack_messages(data) for _, data in rows))
            form = decode_form(rows[-1][0])
            rejected = []
            has_blocks = any(map(attrgetter("block_row"), messages))
            if not (has_blocks and self._write_blocks(output_id(last_commit), messages, form)):
                if has_blocks:
                    messages = list(chain.from_iterable(expand_blocks(self._journal, self._job.id, messages)))
                rejected = write_isolating_rejections(
                    self._write_output,
                    output_id(last_commit),
                    messages,
                    form,
                    self._traits,
                    self._threads.warn,
                    partial(self._drop_unstorable, last_commit, messages),
                )
            self._has_written = True
            stored_bytes = sum(len(data) for _, data in rows)
            self._outcome_queue.record(Progress(write=partial(self._remove, last_commit, stored_bytes, rejected)))
            with self._threads.changed:
                self._outbox_bytes[self._index] -= sum(size_of_row(form, len(data)) for form, data in rows)
                self._threads.changed.notify_all()
        return last_commit

    @property
    def _flat_blocks(self) -> dict[int, bytes]:
        return self._traits.flat_blocks.get(self._index, {})

    @property
    def _full_bytes(self) -> int:
        return MAX_BLOCK_OUTPUT_BYTES if self._flat_blocks and self._has_written else MAX_OUTPUT_BYTES

    def _write_blocks(self, id: str, messages: list[MessageResults], form: StringForm) -> bool:
        """Write to files without dividing the blocks into messages. Returns False if the sink needs those."""
        if not isinstance(self._sink, FileConnector) or self._sink._palm_needs_ids or self._is_repeating:
            return False
        # Blocks take turns. In the order of their inputs, ids and times stay sorted, which makes files smaller.
        messages = sorted(messages, key=lambda message: message.sequence or 0)
        if self._flat_blocks and self._write_flat_blocks(self._sink, id, messages, form):
            return True
        payloads = load_payloads(self._journal, self._job.id, messages)
        try:
            self._write_output(Output(id, [], payloads, form, self._traits.types.result()))
        except ResultRejected:
            return False
        return True

    def _write_flat_blocks(
        self, sink: FileConnector, id: str, messages: list[MessageResults], form: StringForm
    ) -> bool:
        """Pass the flat blocks whole, and only the other results singly. Returns False if they do not fit."""
        cached = [message.block_row and self._flat_blocks.pop(message.sequence or 0, None) for message in messages]
        uncached = [message for message, data in zip(messages, cached, strict=True) if not data]
        expansions = iter(expand_blocks(self._journal, self._job.id, uncached))
        others: list[MessageResults] = []
        blocks: list[tuple[int, bytes]] = []
        result_count = 0
        for data in cached:
            if data:
                blocks.append((result_count, data))
            else:
                others += (expanded := next(expansions))
                result_count += sum(len(results_of(other.results)) for other in expanded)
        write = partial(sink._palm_write_blocks, output_of(id, others, form, self._traits), blocks)
        return bool(blocks) and self._journal.retry(write)

    def _write_output(self, output: Output) -> None:
        try:
            self._journal.retry(partial(self._sink.write, output))
        except ResultRejected as error:
            raise self._with_sink_name(error) from error

    def _with_sink_name(self, error: ResultRejected) -> ResultRejected:
        return ResultRejected(f"{description_of(self._sink)} rejected a result: {error}")

    def _drop_unstorable(
        self, last_commit: int, messages: list[MessageResults], output: Output
    ) -> list[MessageResults]:
        """Fail all messages that a file sink is known to reject, and return the rest. Halving would give many files.

        They leave the outbox before the rest is written, so that every release repeats that write without them.
        """
        if not isinstance(self._sink, FileConnector):
            return messages
        if self._is_repeating:  # halves may have been written, and their ids must keep meaning the same messages
            return messages
        found = self._journal.retry(partial(self._sink._palm_find_unstorable, output))
        if not found:
            return messages
        errors = {index: self._with_sink_name(error) for index, error in found.items()}
        rejections, rest = split_rejected(messages, errors, self._threads.warn)
        self._outcome_queue.record(Progress(write=partial(self._keep_only, last_commit, rest, output.form, rejections)))
        self._outcome_queue.flush()
        return rest

    def _keep_only(
        self,
        last_commit: int,
        rest: list[MessageResults],
        form: StringForm,
        rejections: list[Rejection],
        tx: Transaction,
    ) -> None:
        query = "SELECT min(lowest) FROM palm_outbox WHERE job = ? AND sink = ? AND number <= ?"
        [(lowest,)] = tx.execute(query, [*self._key, last_commit])
        data = pack(rest)
        self._remove(last_commit, len(data), rejections, tx)
        if rest:
            row = [*self._key, last_commit, lowest, form.value, data]
            tx.execute("INSERT INTO palm_outbox VALUES (?, ?, ?, ?, ?, ?)", row)

    def _load_seal(self, tx: Transaction) -> int:
        rows = tx.execute("SELECT sealed FROM palm_sinks WHERE job = ? AND sink = ?", self._key)
        return int(rows[0][0]) if rows else 0

    def _choose_last_commit(self, written_commit: int, tx: Transaction) -> int:
        rows = tx.execute(
            "SELECT number, form, length(data) FROM palm_outbox "
            "WHERE job = ? AND sink = ? AND number > ? AND number <= ? "
            f"ORDER BY number LIMIT {MAX_OUTPUT_COMMITS}",
            [*self._key, written_commit, self._journal.commits],
        )
        max_bytes = self._full_bytes
        if writes_tables_as_rows(self._traits.types, [self._sink]):
            max_bytes = MAX_TABLE_OUTPUT_BYTES
        elif isinstance(self._sink, FileConnector) and self._sink._palm_uploads_each_result:
            max_bytes = MAX_UPLOAD_OUTPUT_BYTES
        last_commit, total = written_commit, 0
        for number, form, data_bytes in rows:
            if total < max_bytes:
                last_commit, total = number, total + size_of_row(form, data_bytes)
        return last_commit

    def _load_rows(self, written_commit: int, last_commit: int, tx: Transaction) -> list[Row]:
        return tx.execute(
            "SELECT form, data FROM palm_outbox WHERE job = ? AND sink = ? AND number > ? AND number <= ? "
            "ORDER BY number",
            [*self._key, written_commit, last_commit],
        )

    def _seal(self, last_commit: int, tx: Transaction) -> None:
        tx.execute(
            "INSERT INTO palm_sinks VALUES (?, ?, ?) ON CONFLICT (job, sink) DO UPDATE SET sealed = excluded.sealed",
            [*self._key, last_commit],
        )

    def _remove(self, last_commit: int, size_bytes: int, rejections: list[Rejection], tx: Transaction) -> None:
        rejected = save_rejections(tx, self._job.id, self._index, rejections, self._traits.is_stateful)
        if rejected and self._traits.first_chunks:
            self._traits.first_chunks.add_failures(rejected)
        is_large_on_sqlite = size_bytes >= MAX_OUTPUT_BYTES and self._journal.dialect == "sqlite"
        with _without_zeroing(tx) if is_large_on_sqlite else nullcontext():
            tx.execute("DELETE FROM palm_outbox WHERE job = ? AND sink = ? AND number <= ?", [*self._key, last_commit])
        rows = [(self._job.id, sequence, self._index) for sequence in rejected]
        tx.executemany("INSERT INTO palm_rejections VALUES (?, ?, ?) ON CONFLICT DO NOTHING", rows)
        insert = "INSERT INTO palm_failures VALUES (?, ?, 'failed', 'failed', ?) ON CONFLICT DO NOTHING RETURNING 1"
        inserts = [(insert, [self._job.id, sequence, pack_error(error)]) for sequence, error in rejected.items()]
        failed = sum(map(len, tx.execute_batch(inserts)))
        if failed:
            tx.execute(
                "UPDATE palm_jobs SET delivered = delivered - ?, failed = failed + ? WHERE id = ?",
                [failed, failed, self._job.id],
            )
