"""Sends a named job's messages along a route with a reduction, and commits the results.

Partial results exist only in memory, so a run reduces all unfinished messages together, in one *pass*. Its messages
finish once every key has a result. If some keys fail, the results of the others are committed, but the messages stay
unfinished. The next run reduces them again, and commits only the keys that are missing.

Messages that have failed and are retried form a later pass, whose results cover only those messages. It is refused if
they could replace the totals of an earlier pass in a keyed sink.

A message may fail only when its pass is repeated. The results that were committed before then include it, so its retry
leaves out their keys.
"""

from __future__ import annotations

from functools import partial
from typing import Sequence

import msgspec

from palm.core.effect import ResultKey
from palm.core.kinds import kind_named
from palm.core.message import Instance
from palm.errors import BadRequest, PalmError
from palm.named_jobs.connector import Sink
from palm.named_jobs.iterable_sources import hooks_of
from palm.named_jobs.jobs import OLD_OUTPUT_STAYS, JobInfo
from palm.named_jobs.progress import Ending, Progress
from palm.named_jobs.records import load_unfinished, pack, results_of
from palm.named_jobs.rejections import save_failed_results
from palm.named_jobs.sender import Segment, SendOptions
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import RecordKind, ReductionHistory
from palm.named_jobs.streams.tables import StateTable
from palm.named_jobs.unfinished import ReducedMessages
from palm.ports.journal import Transaction

_HISTORY_KEY = (0, b"")


class ReductionSender:
    """Runs one pass. Create it before the reader starts. `instances` has one instance for each stage of the route."""

    def __init__(
        self,
        context: SenderContext,
        job: JobInfo,
        instances: Sequence[Instance],
        sinks: Sequence[Sink],
    ) -> None:
        self._client = context.client
        self._threads = context.threads
        self._journal = context.journal
        self._input_queue = context.input_queue
        self._outcome_queue = context.outcome_queue
        self._open_messages = context.open_messages
        self._job = job
        self._route = context.route
        self._instances = instances
        self._has_groups = any(instance.every for instance in instances)
        self._has_one_reduction = sum(kind_named(instance.kind).reduces for instance in instances) == 1
        self._sinks = sinks
        self._states = StateTable(job.id, RecordKind.REDUCTION)
        self._history = self._journal.transact(self._load_history, read_only=True)
        self._open_messages.postponed = self._history.failed_messages

    def run(self, options: SendOptions) -> None:
        inputs = self._input_queue.next_inputs()
        if inputs is None:
            return
        failures: dict[int, Ending] = {}
        segment = Segment(
            self._client, self._route, options, inputs, self._input_queue.next_inputs, reduced=ReducedMessages()
        )
        segment.run(lambda _, sequences, endings: failures.update(zip(sequences, endings, strict=True)))

        retried = self._open_messages.retrying.keys() - failures.keys()
        written = set(self._history.kept)
        for messages, keys in self._history.counted:
            if retried.isdisjoint(messages):
                continue
            if self._has_groups or not self._has_one_reduction:  # a key does not stand for the same values in a retry
                self._refuse_retry(failures, "the totals from an earlier run already include some of them")
                return
            if others := retried - messages:  # these do belong in the totals of those keys
                self._postpone(others)
                return
            written |= keys

        emitted = zip(segment.emitted_keys, segment.emitted, strict=True)
        new = [(key, ending) for key, ending in emitted if key not in written]
        errors = [(key, ending) for key, ending in new if isinstance(ending, PalmError)]
        kept = [(key, ending) for key, ending in new if key is not None and not isinstance(ending, PalmError)]
        results = [result for _, ending in kept for result in results_of(ending)]
        prefix = f"{self._job.prefix}reduced.{self._journal.commits}"
        failed_results = [(f"{prefix}.failed.{index}", error) for index, (_, error) in enumerate(errors)]

        # A failure without a key has spoilt many results. Groups would begin elsewhere without the failed messages.
        would_regroup = bool(failures) and self._has_groups
        if errors and (not kept or would_regroup or any(key is None for key, _ in errors)):
            self._outcome_queue.record(Progress(write=lambda tx: save_failed_results(tx, self._job.id, failed_results)))
            if self._history.kept or self._job.ledger.delivered:  # the sinks may have yet to write those results
                self._threads.late_error = errors[0][1]
                return
            self._outcome_queue.flush()
            raise errors[0][1]
        if retried and self._would_replace([key for key, _ in new], results):
            self._refuse_retry(failures, "their totals could replace those of the other messages in a keyed sink")
            return

        history = self._next_history([key for key, _ in kept], failures, has_ended=not errors)
        endings = failures if errors else dict.fromkeys(self._open_messages.retrying, ()) | failures
        chunks = {} if errors else {start: len(chunk.ids) for start, chunk in self._open_messages.chunks.items()}

        def write(tx: Transaction) -> None:
            save_failed_results(tx, self._job.id, failed_results)
            self._states.save(tx, [(*_HISTORY_KEY, history)])
            for start, count in chunks.items():
                self._close_chunk(tx, range(start, start + count), failures)

        named_results = [(f"{prefix}.{index}", result) for index, result in enumerate(results)]
        self._outcome_queue.record(Progress(list(endings), list(endings.values()), named_results, segment.form, write))
        self._outcome_queue.flush()
        if errors:
            self._threads.late_error = errors[0][1]
        else:
            with self._threads.changed:
                self._open_messages.chunks.clear()
            self._outcome_queue.record(Progress())  # the commit lets the reader acknowledge the source

    def _close_chunk(self, tx: Transaction, sequences: range, failures: dict[int, Ending]) -> None:
        """Store a chunk's unfinished messages as delivered. A `Progress` would need memory for all chunks at once."""
        job, start = self._job.id, sequences.start
        delivered = [sequence for sequence in load_unfinished(tx, job, sequences) if sequence not in failures]
        row = [job, start, self._journal.commits + 1, pack((delivered, [()] * len(delivered)))]
        tx.execute("INSERT INTO palm_results VALUES (?, ?, ?, ?)", row)
        tx.execute("DELETE FROM palm_open_inputs WHERE job = ? AND start = ?", [job, start])
        tx.execute("UPDATE palm_jobs SET delivered = delivered + ? WHERE id = ?", [len(delivered), job])

    # -- the history --------------------------------------------------------------------------------------------------

    def _load_history(self, tx: Transaction) -> ReductionHistory:
        if stored := self._states.get(tx, _HISTORY_KEY):
            return msgspec.msgpack.decode(stored, type=ReductionHistory)
        return ReductionHistory(None if self._job.ledger.delivered else set())  # releases up to 0.6.0 store no keys

    def _next_history(self, keys: list[ResultKey], failures: dict[int, Ending], *, has_ended: bool) -> bytes | None:
        """Return the encoded history once the results for `keys` are committed, or None if no run will need it."""
        history = self._history
        failed_messages = history.failed_messages | failures.keys()
        if has_ended and not failed_messages and not history.counted:
            return None
        kept = history.kept.union(keys)
        counted = [*history.counted, (set(failures), history.kept)] if failures and history.kept else history.counted
        if not has_ended:
            return pack(ReductionHistory(history.earlier_keys, kept, failed_messages, counted))
        earlier_keys = None if history.earlier_keys is None else history.earlier_keys.union(key for _, key in kept)
        return pack(ReductionHistory(earlier_keys, counted=counted))

    # -- retries ------------------------------------------------------------------------------------------------------

    def _would_replace(self, keys: Sequence[ResultKey | None], results: Sequence[bytes]) -> bool:
        """Whether a keyed sink may already have a total to which this pass's messages belong."""
        if not self._job.ledger.delivered:
            return False
        earlier_keys = self._history.earlier_keys
        # `finish` can drop a key, and a second reduction has other keys than the first.
        shows_all_keys = self._has_one_reduction and not any(
            stage.function in instance.finishes for stage, instance in zip(self._route, self._instances, strict=True)
        )
        if shows_all_keys and earlier_keys is not None and earlier_keys.isdisjoint(key[1] for key in keys if key):
            return False
        return any(self._journal.retry(partial(hooks_of(sink).replaces_by_key, results)) for sink in self._sinks)

    def _postpone(self, messages: set[int]) -> None:
        """Discard this pass. The runner starts another without these messages, and then one for them."""
        history = msgspec.structs.replace(self._history, failed_messages=self._history.failed_messages | messages)
        self._outcome_queue.record(Progress(write=lambda tx: self._states.save(tx, [(*_HISTORY_KEY, pack(history))])))

    def _refuse_retry(self, failures: dict[int, Ending], reason: str) -> None:
        name = self._job.name
        refusal = BadRequest(
            f"the failed messages of the job {name!r} cannot be retried, because {reason}: delete the job with "
            f"`palm jobs delete` or client.named_jobs.delete({name!r}), and run it again. {OLD_OUTPUT_STAYS}"
        )
        self._threads.late_error = refusal
        sequences = list(self._open_messages.retrying)
        endings = [failures.get(sequence, refusal) for sequence in sequences]
        self._outcome_queue.record(
            Progress(sequences, endings, write=lambda tx: save_failed_results(tx, self._job.id, []))
        )
