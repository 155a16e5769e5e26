"""Sends splits to the workers, one for each, and passes their answers to the plan.

The splits are the messages of an ordinary job, which finds the workers and resends a split whose worker is lost.
"""

from __future__ import annotations

import dataclasses
import time
from collections import Counter, deque
from dataclasses import dataclass, fields
from functools import partial
from itertools import count
from math import inf
from typing import Any, NamedTuple, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.connector import FilesInternals
from palm.connectors.files.formats.conventions import Survey
from palm.connectors.files.formats.csv_cells import NUMBER_KINDS
from palm.connectors.files.formats.portable import encode_options
from palm.connectors.files.source.source_surveys import SourceSurveys
from palm.core.event import RowSummary
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.message import Peer, Status
from palm.core.route import Route, Stage
from palm.direct.client import sizing
from palm.direct.client.file_server import FileServer
from palm.direct.client.grant import Grant
from palm.direct.client.plan import Plan
from palm.direct.client.publisher import Publisher
from palm.direct.client.surveys import Surveys
from palm.direct.client.workers import Workers
from palm.direct.messages import Answer, Problem, SplitRequest
from palm.direct.splits import InputSplit
from palm.errors import BadRequest, ConnectorError, DeadLettered, Forbidden, PalmError
from palm.messaging.core import ClientCore
from palm.messaging.jobs.runner import JobRunner, MessageMetadata
from palm.named_jobs.isolation import describe_rejected_result
from palm.named_jobs.progress import Ending, Inputs
from palm.named_jobs.sender import Segment, SendOptions
from palm.named_jobs.sender_context import SenderContext

_ERRORS: dict[str, type[PalmError]] = {"Forbidden": Forbidden, "Refused": BadRequest}
"""The exception for each `Problem.error_class` that is not a `ConnectorError`."""


class _Sent(NamedTuple):
    key: bytes
    split: InputSplit
    survey: Survey | None
    sent_at: float


class SplitSender:
    """Sends the splits of one run. Its state changes only under `JobThreads.changed`.

    Splits stay here until a worker is free, because the size that suits one depends on how many are left.
    """

    def __init__(
        self,
        context: SenderContext,
        options: SendOptions,
        source: FilesInternals,
        plan: Plan,
        workers: Workers,
        publisher: Publisher,
        file_server: FileServer | None,
        source_surveys: SourceSurveys,
    ) -> None:
        self._client = context.client
        self._threads = context.threads
        self._input_queue = context.input_queue
        self._traits = context.traits
        self._route = context.route
        self._options = options
        self._source = source
        self._plan = plan
        self._workers = workers
        self._publisher = publisher
        self._file_server = file_server
        """None unless the job is shipped."""
        self._pace = sizing.Pace()
        self._queue = deque(plan.splits)
        """The keys of the splits that have not been sent, the next one first."""
        self._in_flight: dict[int, _Sent] = {}
        """The splits that have been sent, by their sequence numbers."""
        self._sequences = count()
        self._surveys = Surveys()
        self._source_surveys = source_surveys
        ranges = [file_range for split in plan.splits.values() for file_range in split.ranges]
        begun_files = (file_range.name for file_range in ranges if not file_range.is_whole_file)
        source_surveys.begin(has_begun=plan.rows > 0, begun_files=begun_files)
        self._downloaded_by: dict[bytes, Peer] = {}
        """The worker that has the start of a queued split in its cache, by the split's key."""
        self._problems: dict[bytes, Counter[Peer]] = {}
        """How often each worker has failed at a split, by the split's key."""
        self._segment: Segment | None = None
        self._is_stopping = False
        self._split_options = _SplitOptions.of(options, workers, RowSummary(context.route))

    def add(self, keys: list[bytes]) -> None:
        """Queue splits of the plan, ahead of all others."""
        with self._threads.changed:
            self._queue.extendleft(reversed(keys))
            self._threads.changed.notify_all()

    def run(self) -> None:
        """Send splits until the job's input has ended."""
        first = self._next_inputs()
        if first is None:
            return
        route = (Stage(self._route[0].server, self._workers.function),)
        self._segment = Segment(self._client, route, self._split_options, first, self._next_inputs, sends_records=False)
        self._segment.run(self._on_endings)

    def request_early_answers(self) -> bool:
        """Send no more splits, and ask for those in flight to end. Returns whether an answer can be expected.

        Repeat this while waiting, because a request can be lost, or overtake its split.
        """
        with self._threads.changed:
            self._is_stopping = True
            sequences = list(self._in_flight)
        if not sequences:
            return False
        if self._segment is not None:
            self._segment.request_stop(sequences)
        return self._workers.has_instances

    # -- requests -----------------------------------------------------------------------------------------------------

    def _next_inputs(self) -> Inputs | None:
        """Wait until a worker is free, and return the next split."""
        with self._threads.changed:
            self._threads.wait(lambda: self._input_queue.has_all_inputs or self._can_send())
            key = self._next_key()
            if key is None:
                return None
            self._queue.remove(key)
            split = self._plan.splits[key]
            survey = self._surveys.begin(split)
            request = self._request_for(split, survey)
            sequence = next(self._sequences)
            if self._file_server is not None:
                request = self._file_server.offer(sequence, request, len(self._workers))
            self._in_flight[sequence] = _Sent(key, split, survey, time.monotonic())
            self._update_patience()
            if key in self._downloaded_by:
                self._split_options.preferred[sequence] = self._downloaded_by.pop(key)
        payload = msgspec.msgpack.encode(request)
        return Inputs([sequence], [f"{self._client.prefix}split.{key.hex()}"], [payload])

    def _next_key(self) -> bytes | None:
        for key in self._queue:
            split = self._plan.splits.get(key)
            if split is not None and not self._surveys.must_wait(split):
                return key
        return None

    def _can_send(self) -> bool:
        if self._is_stopping or self._next_key() is None:
            return False
        if not self._in_flight:  # even without a worker, so that the job waits for one like any other
            return True
        return not self._is_probing and len(self._in_flight) < len(self._workers.usable)

    @property
    def _is_probing(self) -> bool:
        """Whether the next results must settle the schema of a Parquet folder, before other splits write."""
        writes_results = self._plan.is_merging or not self._traits.is_reducing
        return self._publisher.needs_schema and writes_results

    def _request_for(self, split: InputSplit, survey: Survey | None) -> SplitRequest:
        workers = len(self._workers)
        # A worker that has nearly finished its split can take a part of this one, which would otherwise end long after.
        left_bytes = self._plan.left_bytes - self._estimate_read_bytes()
        share_bytes = self._pace.share_bytes(left_bytes, workers)
        options, conventions = self._source.read_options, self._source_surveys.conventions
        kinds = {name: kind for name, kind in (conventions.types or {}).items() if name not in options.types}
        inferred = {name: NUMBER_KINDS[kind] for name, kind in kinds.items() if kind in NUMBER_KINDS}
        names = [file_range.name for file_range in split.ranges]
        snapshots = [
            replace(snapshot, files=files)
            for snapshot in conventions.snapshots
            if (files := {name: snapshot.files[name] for name in names if name in snapshot.files})
        ]
        return SplitRequest(
            split=split,
            prefix=self._client.prefix,
            functions=[stage.function for stage in self._route],
            url=self._source.url,
            options=encode_options(dataclasses.replace(options, types={**options.types, **inferred})),
            text_columns=self._plan.inputs.text_columns,
            types=self._traits.types.dump(),
            targets=self._publisher.targets(),
            deadline_s=self._options.deadline,
            max_payload_bytes=self._client.core.max_payload_bytes,
            run_s=sizing.FIRST_RUN_S if self._is_probing else self._pace.run_s(share_bytes, workers),
            settled_run_s=sizing.SETTLED_RUN_S if self._is_probing else None,
            piece_bytes=sizing.piece_bytes(split, share_bytes),
            max_pieces=1 if self._has_caches else max(2, workers),
            slices=self._plan.slices_of(split.partitions),
            conclusions=self._surveys.conclusions_for(split),
            survey=survey,
            known_directories=self._plan.inputs.known_directories,
            conventions=replace(conventions, snapshots=snapshots),
            old_files=self._source_surveys.old_files,
            inferred_types=list(inferred),
        )

    @property
    def _has_caches(self) -> bool:
        """Whether the workers keep what they have downloaded. Each then cuts off one piece, and runs that itself."""
        return self._plan.inputs.is_in_bucket or self._file_server is not None

    def _update_patience(self) -> None:
        """Tell monitoring when the job counts as stalled. Some splits rightly take any length of time."""
        is_unbounded = any(
            sent.survey or self._plan.inputs.runs_to_end(sent.split) for sent in self._in_flight.values()
        )
        self._split_options.rows.patience_s = inf if is_unbounded else 3 * sizing.RUN_S

    def _estimate_read_bytes(self) -> float:
        """Return how much of the splits in flight the workers have probably done."""
        now = time.monotonic()
        read_bytes = 0.0
        for sent in self._in_flight.values():
            if sent.key in self._plan.splits:  # otherwise its answer has just been committed
                read_bytes += min(sent.split.size_bytes, self._pace.bytes_per_s * (now - sent.sent_at))
        return read_bytes

    # -- answers ------------------------------------------------------------------------------------------------------

    def _on_endings(self, _: Sequence[int], sequences: list[int], endings: list[Ending]) -> None:
        for sequence, ending in zip(sequences, endings, strict=True):
            sent = self._in_flight[sequence]
            grant = None if self._file_server is None else self._file_server.withdraw(sequence)
            next_keys = self._on_ending(sent.key, sent.split, ending, grant)
            with self._threads.changed:
                del self._in_flight[sequence]
                self._split_options.preferred.pop(sequence, None)
                if sent.survey is not None:
                    self._surveys.end(sent.split)
                self._update_patience()
                self.add(next_keys)

    def _on_ending(self, key: bytes, split: InputSplit, ending: Ending, grant: Grant | None) -> list[bytes]:
        """Commit the end of an attempt, and return the keys of the splits to send next."""
        if key not in self._plan.splits:  # its file has changed meanwhile, and is read again
            return []
        if isinstance(ending, DeadLettered) and not split.evidence:
            # A worker will divide the split without running it, to find the row that is to blame.
            return self._plan.replace_split(key, [replace(split, evidence=ending.evidence)])
        if isinstance(ending, PalmError):
            raise ending
        assert isinstance(ending, bytes), "a split has one result"
        answer = msgspec.msgpack.decode(ending, type=Answer)
        if answer.problem is not None:
            return self._on_problem(key, Peer(answer.peer), answer.problem)
        if not self._publisher.accepts(answer.files):
            return [key]
        if grant is not None:
            grant.sync(answer)
        return self._commit(key, split, answer)

    def _commit(self, key: bytes, split: InputSplit, answer: Answer) -> list[bytes]:
        rest = self._rest_of(split, answer)
        if answer.ran_s and self._is_probing and answer.needed_survey is None:
            self._publisher.needs_schema = False  # even without results, or a strict filter would run on one worker
        self._traits.types.add_dumped(answer.types)
        self._traits.types.add_arrow_types(answer.arrow_types)
        self._traits.types.frames.report(answer.findings)
        self._add_conventions(key, rest, answer)
        keys = self._plan.commit_answer(key, rest, answer)
        if split.partitions:
            self._warn_of_rejected_totals(answer)
        else:
            _count_rows(self._split_options.rows, answer)
        with self._threads.changed:
            self._problems.pop(key, None)
            self._surveys.add_answer(split, answer)
            if keys and self._has_caches:
                self._downloaded_by[keys[0]] = Peer(answer.peer)
        return keys

    def _add_conventions(self, key: bytes, rest: list[InputSplit], answer: Answer) -> None:
        surveys = self._source_surveys
        surveys.headers.add(answer.headers)
        surveys.headers.choose_first(partial(self._plan.has_pending_before, replaced=key, rest=rest))
        if answer.conventions is not None:
            surveys.add(answer.conventions)
        if answer.needed_survey is not None:
            surveys.survey(answer.needed_survey)
        surveys.save()

    def _warn_of_rejected_totals(self, answer: Answer) -> None:
        """The ledger counts only a map-reduce's input rows, so nothing else would show that a total is missing."""
        for total in answer.failures:
            for reason in total.rejected.values():
                self._threads.warn(describe_rejected_result(total.id, reason))

    def _rest_of(self, split: InputSplit, answer: Answer) -> list[InputSplit]:
        """Learn the function's speed from an answer, and divide the rest of its split among the workers."""
        if not answer.ran_s or not split.ranges:
            return answer.rest
        if not split.is_suspect and answer.needed_survey is None:  # such attempts are too short to show the speed
            rest_bytes = sum(rest.size_bytes for rest in answer.rest)
            self._pace.record(split.size_bytes - rest_bytes, answer.ran_s)
        share_bytes = self._pace.share_bytes(self._plan.left_bytes, len(self._workers))
        groups: list[InputSplit] = []
        for rest in answer.rest:
            groups += sizing.grouped(rest, share_bytes)
        return groups

    def _on_problem(self, key: bytes, peer: Peer, problem: Problem) -> list[bytes]:
        if problem.error_class == "JobChanged":
            keys = self._plan.follow_changed_files(key)
            if keys is not None:
                return keys
        self._avoid_or_stop(key, peer, problem)
        return [key]

    def _avoid_or_stop(self, key: bytes, peer: Peer, problem: Problem) -> None:
        """Avoid a worker that cannot reach the files, or raise its error if no worker can."""
        self._workers.refresh()
        with self._threads.changed:
            problems = self._problems.setdefault(key, Counter())
            problems[peer] += 1
            if problem.has_reconnected and problems[peer] == 1:
                return  # rotated credentials fail once on every worker, and must not stop the job
            self._workers.avoid(peer)
            # Errors can take longer than a worker is avoided, so also count those that have failed at this split.
            chances = 2 if problem.has_reconnected else 1
            untried = [worker for worker in self._workers.usable if problems[worker] < chances]
            if not problem.is_local or not untried:
                error = _ERRORS.get(problem.error_class, ConnectorError)(problem.text)
                self._plan.forget_unread(key)
                self._threads.stop(error)  # under the lock, or the job could find no splits left, and finish
                raise error
        self._threads.warn(f"the worker {peer} gets no splits for now: {problem.text}")


def _count_rows(rows: RowSummary, answer: Answer) -> None:
    rows.succeeded += answer.delivered
    for row in answer.failures:
        status = Status.FAILED if row.failed is None else row.failed.status
        if status == Status.EXPIRED:
            rows.expired += 1
        elif status == Status.DEAD_LETTERED:
            rows.dead_lettered += 1
        else:
            rows.failed += 1


@dataclass(frozen=True, slots=True, kw_only=True)
class _SplitOptions(SendOptions):
    """The options of the ordinary job whose messages are the splits."""

    workers: Workers
    preferred: dict[int, Peer]
    rows: RowSummary

    @classmethod
    def of(cls, options: SendOptions, workers: Workers, rows: RowSummary) -> _SplitOptions:
        values: dict[str, Any] = {field.name: getattr(options, field.name) for field in fields(options)}
        values["deadline"] = None  # it applies to each row
        return cls(workers=workers, preferred={}, rows=rows, **values)

    def create_runner(
        self, core: ClientCore, payloads: Any, route: Route, metadata: MessageMetadata | None = None
    ) -> JobRunner:
        runner = SendOptions.create_runner(self, core, payloads, route, metadata)
        runner.spec.avoided = self.workers.avoided
        runner.spec.preferred = self.preferred
        runner.spec.rows = self.rows
        runner.encoder.max_bytes = PAYLOAD_CEILING_BYTES
        return runner
