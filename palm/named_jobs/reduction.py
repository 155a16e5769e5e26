"""Sends a named job's messages along a route with a reduction, and commits the results.

Partial results exist only in memory, so a run reduces all unfinished messages together, in one *pass*. Its messages
finish once every key has a result. If some keys fail, the results of the others are committed, but the messages stay
unfinished. The next run reduces them again, and commits only the keys that are missing.

Above `max_failures`, a pass commits only its failures. The next run reduces the unfinished and the retried messages
together.

Once a pass has committed results, retried messages form a later pass, whose results cover only those messages. It is
refused if it could give a second total for a key.

A message may fail only when its pass is repeated. The results that were committed before then include it, so its retry
leaves out their keys.

With `every` or a second reduction, such a retry is refused.
"""

from __future__ import annotations

from functools import partial
from typing import Sequence, TypeVar

import msgspec

from palm.core.effect import ResultKey
from palm.core.kinds import kind_named
from palm.core.message import Instance
from palm.errors import BadRequest, PalmError, format_exception_line
from palm.named_jobs.connector import Sink
from palm.named_jobs.failure_limit import TotalsMissing, TotalsWithheld
from palm.named_jobs.iterable_sources import hooks_of
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.jobs import OLD_OUTPUT_STAYS, JobInfo
from palm.named_jobs.progress import Ending, Progress
from palm.named_jobs.records import load_unfinished, pack, results_of
from palm.named_jobs.rejections import load_failed_keys, save_failed_results
from palm.named_jobs.sender import Segment, SendOptions
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import RecordKind, ReductionHistory
from palm.named_jobs.unfinished import ReducedMessages
from palm.ports.journal import Transaction

Outcome = TypeVar("Outcome", bytes, PalmError)


class _NewOutcomes:
    """The outcomes of a pass for the keys that no earlier run has committed."""

    def __init__(self, segment: Segment, committed_keys: set[ResultKey]) -> None:
        self.keys: list[ResultKey | None] = []
        """The key of each outcome. It is None for one that belongs to no single key."""
        self.succeeded_keys: list[ResultKey] = []
        self.results: list[bytes] = []
        self.errors: list[PalmError] = []
        self.has_keyless_error = False
        self.form = segment.form
        keys, endings = segment.emitted_keys, segment.emitted
        # A later stage can fail for only some of the rows that `finish` has yielded for a key. The next run repeats
        # whole keys, so none of that key's rows may be committed now.
        failed_keys = {key for key, ending in zip(keys, endings, strict=True) if isinstance(ending, PalmError)}
        for key, ending in zip(keys, endings, strict=True):
            if key in committed_keys:
                continue
            self.keys.append(key)
            if isinstance(ending, PalmError):
                self.errors.append(ending)
                self.has_keyless_error |= key is None
            elif key is not None and key not in failed_keys:
                self.succeeded_keys.append(key)
                self.results += results_of(ending)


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
        self._limit = context.traits.failure_limit
        self._job = job
        self._route = context.route
        self._instances = instances
        self._has_groups = any(instance.every for instance in instances)
        self._has_one_reduction = sum(kind_named(instance.kind).reduces for instance in instances) == 1
        self._sinks = sinks
        self._records = JobRecords(job.id, RecordKind.REDUCTION)
        self._history = self._journal.transact(self._load_history, read_only=True)
        self._open_messages.postponed = self._history.failed_messages

    def run(self, options: SendOptions) -> None:
        next_inputs = self._input_queue.next_inputs
        inputs = next_inputs()
        if inputs is None:
            if self._history.failed_messages:  # no other message is left, so their retries need not wait any longer
                history = self._next_history([], {}, has_ended=True)
                self._outcome_queue.record(Progress(write=lambda tx: self._records.put(tx, history)))
            return
        # A message ends on its own only if it fails. The others end with the pass.
        failures: dict[int, Ending] = {}
        segment = Segment(self._client, self._route, options, inputs, next_inputs, reduced=ReducedMessages())
        segment.run(lambda _, sequences, endings: failures.update(zip(sequences, endings, strict=True)))

        retried = self._open_messages.retrying.keys() - failures.keys()
        committed_keys = set(self._history.kept)
        for counted_messages, counted_keys in self._history.counted:
            if retried.isdisjoint(counted_messages):
                continue
            if self._has_groups or not self._has_one_reduction:  # a key does not stand for the same values in a retry
                self._refuse_retry(failures, "the totals from an earlier run already include some of them")
                return
            if other_messages := retried - counted_messages:  # these do belong in the totals of those keys
                self._postpone(other_messages)
                return
            committed_keys |= counted_keys

        outcomes = _NewOutcomes(segment, committed_keys)
        is_exceeded = not self._limit.allows(self._count_failures(outcomes, failures))
        cannot_keep = outcomes.errors and not self._can_keep_results(outcomes, failures)
        if cannot_keep and self._history.kept:
            self._fail_pass(outcomes, TotalsWithheld() if is_exceeded else _totals_missing(outcomes))
        elif cannot_keep and not is_exceeded:  # no limit accepts a reduction that has no total at all
            self._fail_pass(outcomes, outcomes.errors[0])
        elif retried and self._would_repeat_key(outcomes.keys, outcomes.results):
            self._refuse_retry(failures, "the totals of the other messages are published, and a key could get a second")
        elif is_exceeded:
            self._withhold_pass(outcomes, failures)
        else:
            self._commit_pass(outcomes, failures)

    def _can_keep_results(self, outcomes: _NewOutcomes, failures: dict[int, Ending]) -> bool:
        """Whether the results of some keys can be committed although other keys have failed."""
        if outcomes.has_keyless_error:  # it has spoilt many results
            return False
        if failures and self._has_groups:  # without the failed messages, the next run's groups would begin elsewhere
            return False
        return bool(outcomes.succeeded_keys)

    def _count_failures(self, outcomes: _NewOutcomes, failures: dict[int, Ending]) -> int:
        """Return the number of failures that the job has after this pass."""
        if self._limit.max_failures is None:
            return 0

        def count_stored(tx: Transaction) -> int:
            queued = tx.execute("SELECT sequence FROM palm_failures WHERE job = ? AND state = 'queued'", [self._job.id])
            too_late = {sequence for (sequence,) in queued} - self._open_messages.retrying.keys()
            replaced = len(load_failed_keys(self._job.id, tx))
            stored = self._limit.count(tx, self._job.id, is_finished=False)
            return stored - replaced + len(too_late - self._open_messages.postponed)

        return self._journal.transact(count_stored, read_only=True) + len(failures) + len(outcomes.errors)

    def _fail_pass(self, outcomes: _NewOutcomes, error: Exception) -> None:
        """Store only the errors of the keys, and end the run."""
        errors = _with_ids(outcomes.errors, f"{self._id_prefix()}.failed")
        self._outcome_queue.record(Progress(write=lambda tx: save_failed_results(tx, self._job.id, errors)))
        self._end_run(error)

    def _withhold_pass(self, outcomes: _NewOutcomes, failures: dict[int, Ending]) -> None:
        """Store the errors of the keys and the messages, and end the run."""
        errors = _with_ids(outcomes.errors, f"{self._id_prefix()}.failed")
        history = self._next_history([], failures, has_ended=False) if self._history.kept else None

        def write(tx: Transaction) -> None:
            save_failed_results(tx, self._job.id, errors)
            if history is not None:  # otherwise the retried messages may join the others
                self._records.put(tx, history)

        self._outcome_queue.record(Progress(list(failures), list(failures.values()), write=write))
        self._end_run(TotalsWithheld())

    def _end_run(self, error: Exception) -> None:
        if self._history.kept or self._job.ledger.delivered:  # the sinks may have yet to write those results
            self._threads.late_error = error
            return
        self._outcome_queue.flush()
        try:
            raise error
        finally:
            del error  # its traceback has this frame, and the cycle would keep the run's payloads

    def _commit_pass(self, outcomes: _NewOutcomes, failures: dict[int, Ending]) -> None:
        """Commit the results. The messages finish with them, unless a key has failed and needs them again."""
        has_ended = not outcomes.errors
        prefix = self._id_prefix()
        results = _with_ids(outcomes.results, prefix)
        errors = _with_ids(outcomes.errors, f"{prefix}.failed")
        history = self._next_history(outcomes.succeeded_keys, failures, has_ended=has_ended)
        endings = failures
        finished_chunks = []
        if has_ended:
            # A retried message is in no open chunk, so it needs an ending of its own, without results.
            endings = dict.fromkeys(self._open_messages.retrying, ()) | failures
            for start, chunk in self._open_messages.chunks.items():
                finished_chunks.append(range(start, start + len(chunk.ids)))

        def write(tx: Transaction) -> None:
            save_failed_results(tx, self._job.id, errors)
            self._records.put(tx, history)
            for sequences in finished_chunks:
                self._close_chunk(tx, sequences, failures)

        self._outcome_queue.record(Progress(list(endings), list(endings.values()), results, outcomes.form, write))
        self._outcome_queue.flush()
        if not has_ended:
            self._threads.late_error = _totals_missing(outcomes)
            return
        with self._threads.changed:
            self._open_messages.chunks.clear()
        self._outcome_queue.record(Progress())  # the commit lets the reader acknowledge the source

    def _id_prefix(self) -> str:
        """Return the start of the ids of this pass's results. The commit's number tells passes apart."""
        return f"{self._job.prefix}reduced.{self._journal.commits}"

    def _close_chunk(self, tx: Transaction, sequences: range, failures: dict[int, Ending]) -> None:
        """Store a chunk's unfinished messages as delivered. A `Progress` would need memory for all chunks at once."""
        job_id = self._job.id
        delivered = [sequence for sequence in load_unfinished(tx, job_id, sequences) if sequence not in failures]
        no_results = [()] * len(delivered)
        # A chunk is closed only once. The commit needs its own number for the chunk's retried messages.
        row = [job_id, sequences.start, 0, pack((delivered, no_results))]
        tx.execute("INSERT INTO palm_results VALUES (?, ?, ?, ?)", row)
        tx.execute("DELETE FROM palm_open_inputs WHERE job = ? AND start = ?", [job_id, sequences.start])
        tx.execute("UPDATE palm_jobs SET delivered = delivered + ? WHERE id = ?", [len(delivered), job_id])

    # -- the history --------------------------------------------------------------------------------------------------

    def _load_history(self, tx: Transaction) -> ReductionHistory:
        if stored := self._records.get(tx):
            return msgspec.msgpack.decode(stored, type=ReductionHistory)
        if self._job.ledger.delivered:  # the keys of those results are unknown
            return ReductionHistory(earlier_keys=None)
        return ReductionHistory(earlier_keys=set())

    def _next_history(self, keys: list[ResultKey], failures: dict[int, Ending], *, has_ended: bool) -> bytes:
        """Return the encoded history once the results for `keys` are committed."""
        history = self._history
        failed_messages = history.failed_messages | failures.keys()
        if has_ended and not failed_messages and not history.counted:
            return pack(ReductionHistory(earlier_keys=None))  # no run needs the keys, but this marks a reduction
        kept = history.kept.union(keys)
        counted = list(history.counted)
        if failures and history.kept:  # these messages succeeded in the run that committed those keys
            counted.append((set(failures), history.kept))
        if not has_ended:
            return pack(ReductionHistory(history.earlier_keys, kept, failed_messages, counted))
        earlier_keys = history.earlier_keys
        if earlier_keys is not None:
            earlier_keys = earlier_keys.union(key for _, key in kept)
        return pack(ReductionHistory(earlier_keys, counted=counted))

    # -- retries ------------------------------------------------------------------------------------------------------

    def _would_repeat_key(self, keys: Sequence[ResultKey | None], results: Sequence[bytes]) -> bool:
        """Whether the job may already have a total to which this pass's messages belong."""
        if not (self._job.ledger.delivered or self._history.earlier_keys):
            return False
        earlier_keys = self._history.earlier_keys
        if earlier_keys is not None and self._reports_all_keys():
            new_keys = (key for _, key in filter(None, keys))
            if earlier_keys.isdisjoint(new_keys):
                return False
        if not self._has_groups:  # with `every`, a key has many results anyway, unless a sink keeps only the last
            return True
        return any(self._journal.retry(partial(hooks_of(sink).replaces_by_key, results)) for sink in self._sinks)

    def _reports_all_keys(self) -> bool:
        """Whether the results have the key of every total to which a message has contributed."""
        for stage, instance in zip(self._route, self._instances, strict=True):
            if stage.function in instance.finishes:  # `finish` can drop a key
                return False
        return self._has_one_reduction  # a second reduction has other keys than the first

    def _postpone(self, messages: set[int]) -> None:
        """Discard this pass. The runner starts another without these messages, and then one for them."""
        history = msgspec.structs.replace(self._history, failed_messages=self._history.failed_messages | messages)
        self._outcome_queue.record(Progress(write=lambda tx: self._records.put(tx, pack(history))))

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


def _totals_missing(outcomes: _NewOutcomes) -> TotalsMissing:
    error = outcomes.errors[0]
    return TotalsMissing(format_exception_line(type(error).__name__, str(error)))


def _with_ids(outcomes: list[Outcome], prefix: str) -> list[tuple[str, Outcome]]:
    return [(f"{prefix}.{index}", outcome) for index, outcome in enumerate(outcomes)]
