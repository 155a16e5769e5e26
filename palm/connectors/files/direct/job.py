"""`DirectFiles`, the source of a direct job. It sends splits to the workers, and commits and publishes their answers.

The job's journal has no rows but the failed ones, which are retried as ordinary messages. Its state is the splits that
are left. One commit replaces a split with the rest of it, and adds its counts, failures and files. The files are then
published by the job's reader thread, which has nothing else to read.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from dataclasses import dataclass, field, fields
from functools import partial
from itertools import count
from math import ceil
from typing import Any, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.connector import Files
from palm.connectors.files.direct.plan import MAX_SPLIT_BYTES, MIN_SPLIT_BYTES, Plan, grouped, load_failed_keys
from palm.connectors.files.direct.splits import Answer, Problem, Request, Split, Target, WrittenFile, encode_options
from palm.connectors.files.file_sink import FileSink
from palm.connectors.files.locations import Location
from palm.core.kinds import kind_named
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.message import Instance, Peer
from palm.core.route import Branching, Route, Stage
from palm.core.text.names import SPLIT
from palm.errors import BadRequest, ConnectorError, DeadLettered, Forbidden, PalmError
from palm.messaging.core import ClientCore
from palm.messaging.jobs.runner import JobRunner, MessageMetadata
from palm.named_jobs.connector import Batch, JobContext
from palm.named_jobs.jobs import DIRECT_PREFIX
from palm.named_jobs.progress import Ending, Inputs
from palm.named_jobs.sender import Segment, SendOptions
from palm.named_jobs.sender_context import SenderContext, SplitSource
from palm.payloads.column_types import kind_of, scalars_in

RUN_S = 10.0
"""How long a worker runs a split before it answers. This bounds lost work, and lets idle workers share the rest."""

FIRST_RUN_S = 1.0
"""The same for a split whose results must settle the schema of a Parquet folder before any other runs."""

LAST_RUN_S = 2.0
"""The same near the end of a job, and while the function's speed is unknown."""

MIN_RUN_S = 0.5
"""No split is cut into pieces that would be quicker than this."""

AVOID_S = 30.0
"""How long a worker that could not reach the files gets no splits, and how long a job waits for one that may."""

REPORT_INTERVAL_S = 1.0

_ERRORS: dict[str, type[PalmError]] = {"Forbidden": Forbidden, "Refused": BadRequest}

log = logging.getLogger("palm.client.progress")


@dataclass(frozen=True, slots=True, kw_only=True)
class _SplitOptions(SendOptions):
    avoided: set[Peer] = field(default_factory=set)

    def create_runner(
        self, core: ClientCore, payloads: Any, route: Route, metadata: MessageMetadata | None = None
    ) -> JobRunner:
        runner = SendOptions.create_runner(self, core, payloads, route, metadata)
        runner.spec.avoided, runner.encoder.max_bytes = self.avoided, PAYLOAD_CEILING_BYTES
        return runner


class DirectFiles(SplitSource):
    """Raises BadRequest if the job cannot run directly."""

    _plan: Plan
    _location: Location
    _report_at: float
    _allowed_at: float

    def __init__(self, source: Any, route: Route, sinks: Sequence[Any]) -> None:
        for connector in (source, *sinks):
            if not isinstance(connector, Files):
                raise _refusal(f"reads and writes only Files, and not {type(connector).__name__}")
        if isinstance(route, Branching) or any(stage.server != route[0].server for stage in route):
            raise _refusal("runs on one server, without branches", "run a job for each server")
        if builtin := next((stage for stage in route if stage.function.startswith("_")), None):
            raise _refusal(f"cannot call {builtin}")
        self._source: Files = source
        self._route, self._sinks = route, list[Files](sinks)
        self._read_options = encode_options(source._options)

    def describe(self) -> str:
        return DIRECT_PREFIX + self._source.describe()  # so an earlier release raises JobChanged

    def start(self, context: SenderContext, options: SendOptions, instance: Instance) -> None:
        kind = kind_named(instance.class_name)
        if not kind.runs_directly or instance.every:
            raise _refusal(f"cannot use {self._route[0]}, which is a {kind.name}{' with every' * bool(instance.every)}")
        if kind.maps and (not self._sinks or len(self._route) > 1):
            raise _refusal("must write the results of a map-reduce to files", "end the route there and pass into=")
        self._context, self._shared, self._is_reducing = context, context.shared, kind.maps
        self._deadline_s = options.deadline
        values: dict[str, Any] = {field.name: getattr(options, field.name) for field in fields(options)}
        values["deadline"] = None  # it applies to each row
        self._options = _SplitOptions(**values)
        self._workers: set[str] = set()
        self._problems: dict[str, float] = {}
        """When each avoided worker failed to reach the files."""
        self._queue: deque[bytes] = deque()
        """The keys of the splits that have not been sent, the next one first."""
        self._in_flight: dict[int, tuple[bytes, float]] = {}
        """The key of each split that has been sent, and when, by its sequence number."""
        self._sequences = count()
        self._bytes_per_s = 0.0
        self._is_started = self._needs_schema = False
        self._reported_rows = 0
        self._load_failed_key()

    def open(self, job: JobContext) -> None:
        self._job = job

    def ack(self, position: Any) -> None:
        """Do nothing, because files need no acknowledgement."""

    # -- the reader's thread ------------------------------------------------------------------------------------------

    def read(self, position: Any) -> Batch | None:
        """Publish the files that have been committed. Returns no rows, and None once the job is done."""
        shared = self._shared
        if not self._is_started:
            self._begin()
        plan = self._plan
        shared.wait(lambda: plan.unpublished or not plan.splits, REPORT_INTERVAL_S)
        with shared.changed:
            unpublished, is_idle = dict(plan.unpublished), not plan.splits
        if unpublished or is_idle:
            shared.flush()
        for files in unpublished.values():
            for file in files:
                self._file_sinks[file.sink].publish(file.name, file.id)
        if unpublished:
            plan.commit(published=list(unpublished))
        self._count_workers()
        if time.monotonic() - self._allowed_at >= AVOID_S and not is_idle:
            raise self._missing_permission()
        if is_idle and not (self._is_reducing and self._start_merging()):
            shared.flush()  # the sinks delete the hidden directory next
            self._load_failed_key()
            return None
        if time.monotonic() >= self._report_at and plan.rows != self._reported_rows:
            self._report_at, self._reported_rows = time.monotonic() + REPORT_INTERVAL_S, plan.rows
            log.info("%s rows, %d%% of the input", f"{plan.rows:,}", 100 * plan.share_done)
        return Batch((), position)

    def _begin(self) -> None:
        shared, types = self._shared, self._shared.types
        self._is_started, self._report_at = True, time.monotonic() + REPORT_INTERVAL_S
        self._file_sinks: list[FileSink] = [sink._sink for sink in self._sinks if sink._sink is not None]
        self._count_workers()
        if not self._workers:
            raise self._missing_permission()
        self._source.open(self._job)
        self._location = self._source._locate(is_output=False)
        self._source._check_sinks(self._location)
        self._plan = Plan(self._context, self._location, len(self._workers))
        self._queue += self._plan.splits
        self._schemas = [sink.stored_schema() for sink in self._file_sinks]
        declared = set(map(kind_of, scalars_in(types.declared_columns())))
        is_open = types.has_untyped_results() or not declared.isdisjoint(("decimal", "timestamp"))
        self._needs_schema = is_open and any(
            sink.is_parquet_folder and not schema for sink, schema in zip(self._file_sinks, self._schemas, strict=True)
        )
        shared.spawn("sender", self._send)

    def _missing_permission(self) -> BadRequest:
        return BadRequest(
            f"no instance of {self._route[0].server!r} may read and write files: start it with `palm run "
            "--allow-files PATH` (a release after 0.6.0), or omit direct=True"
        )

    def _load_failed_key(self) -> None:
        """Make the run raise the error of a map-reduce's first failed key, once the others have been written."""
        if self._is_reducing and (failed := self._context.read(partial(load_failed_keys, self._context.id))):
            self._shared.late_error = failed[0][1]

    def _start_merging(self) -> bool:
        """Queue the second round of a map-reduce, unless it has been queued before."""
        keys = self._plan.add_merges(len(self._workers))
        with self._shared.changed:
            self._queue += keys
            self._shared.changed.notify_all()
        return bool(keys)

    def _count_workers(self) -> None:
        core, server = self._shared.core, self._route[0].server
        engine = core.run_steps(core.connect)
        links = core.run_steps(lambda wake: core.call_on_io_thread(wake, engine.node.instances))
        links = [link for link in links if link.instance.server == server]
        # Like any job, this one waits for a server that has no instances.
        if not links or any(link.instance.allows_files for link in links):
            self._allowed_at = time.monotonic()
        with self._shared.changed:
            self._workers = {link.instance.peer for link in links if link.instance.runs_splits and not link.draining}
            for peer, since in list(self._problems.items()):
                if time.monotonic() - since >= AVOID_S:
                    del self._problems[peer]
                    self._options.avoided.discard(Peer(peer))
            self._shared.changed.notify_all()

    # -- sending ------------------------------------------------------------------------------------------------------

    def _send(self) -> None:
        if (first := self._next_inputs()) is not None:
            route = (Stage(self._route[0].server, SPLIT),)
            segment = Segment(self._shared, route, self._options, first, self._next_inputs, sends_records=False)
            segment.run(self._on_endings)

    def _next_inputs(self) -> Inputs | None:
        """Wait until a worker is free, and return the next split. Splits stay here until then, because the size that
        suits one depends on how many are left.
        """
        shared = self._shared

        def is_ready() -> bool:
            room = 1 if self._is_probing else max(1, len(self._workers - self._problems.keys()))
            return shared.has_all_inputs or bool(self._queue) and len(self._in_flight) < room

        with shared.changed:
            shared.wait(is_ready)
            if not self._queue:
                return None
            key, sequence = self._queue.popleft(), next(self._sequences)
            request = self._request_for(self._plan.splits[key])
            self._in_flight[sequence] = key, time.monotonic()
        return Inputs([sequence], [f"{shared.prefix}split.{key.hex()}"], [msgspec.msgpack.encode(request)])

    @property
    def _is_probing(self) -> bool:
        """Whether the next results must settle the schema of a Parquet folder, before other splits write."""
        return self._needs_schema and (self._plan.is_merging or not self._is_reducing)

    def _share_bytes(self, read_bytes: float = 0) -> int:
        """Return one worker's share of the rest, but no less than is worth a split."""
        share = ceil((self._plan.left_bytes - read_bytes) / max(1, len(self._workers)))
        return max(share, ceil(self._bytes_per_s * MIN_RUN_S) or MIN_SPLIT_BYTES)

    def _run_s(self, share_bytes: int) -> float:
        """Return how long a split may run. Workers differ in speed, so a slow one must hand back the rest of its share
        before the others have finished theirs.
        """
        if len(self._workers) == 1:
            return RUN_S
        share_s = share_bytes / self._bytes_per_s if self._bytes_per_s else 0
        return min(RUN_S, max(LAST_RUN_S, share_s / 2))

    def _request_for(self, split: Split) -> Request:
        # A worker that has nearly finished its split can take a part of this one, which would otherwise end long after.
        now, splits = time.monotonic(), self._plan.splits
        running = [(splits[key].size_bytes, now - since) for key, since in self._in_flight.values() if key in splits]
        share_bytes = self._share_bytes(sum(min(size, self._bytes_per_s * ran_s) for size, ran_s in running))
        is_large = len(split.ranges) == 1 and split.size_bytes > 1.5 * share_bytes and not split.is_suspect
        targets = [
            Target(files._url, files.describe(), sink.scratch, sink.format, *sink.csv_options, schema)
            for files, sink, schema in zip(self._sinks, self._file_sinks, self._schemas, strict=True)
        ]
        return Request(
            split=split,
            prefix=self._shared.prefix,
            functions=[stage.function for stage in self._route],
            url=self._source._url,
            options=self._read_options,
            text_columns=self._plan.text_columns,
            types=self._shared.types.dump(),
            targets=targets,
            deadline_s=self._deadline_s,
            max_payload_bytes=self._shared.core.max_payload_bytes,
            run_s=FIRST_RUN_S if self._is_probing else self._run_s(share_bytes),
            piece_bytes=min(share_bytes, MAX_SPLIT_BYTES) if is_large else 0,
            max_pieces=max(2, len(self._workers)),
            slices=self._plan.slices_of(split.partitions),
        )

    # -- answers ------------------------------------------------------------------------------------------------------

    def _on_endings(self, _: Sequence[int], sequences: list[int], endings: list[Ending]) -> None:
        for sequence, ending in zip(sequences, endings, strict=True):
            key = self._in_flight[sequence][0]
            keys = self._on_ending(key, self._plan.splits[key], ending)
            with self._shared.changed:
                del self._in_flight[sequence]
                self._queue.extendleft(reversed(keys))
                self._shared.changed.notify_all()

    def _on_ending(self, key: bytes, split: Split, ending: Ending) -> list[bytes]:
        """Commit the end of an attempt, and return the keys of the splits to send next."""
        if isinstance(ending, DeadLettered) and not split.evidence:
            evidence = str(ending).partition("(")[2].removesuffix(")")
            return self._plan.commit(key, [replace(split, evidence=evidence)])
        if isinstance(ending, PalmError):
            raise ending
        answer = msgspec.msgpack.decode(ending, type=Answer)  # type: ignore[arg-type]  # a split has one result
        if answer.problem is not None:
            self._on_problem(key, answer.peer, answer.problem)
            return [key]
        if not all(map(self._accepts, reversed(answer.files))):
            return [key]
        rest = answer.rest
        if answer.ran_s and split.ranges:
            done_bytes = split.size_bytes - sum(one.size_bytes for one in rest)
            self._bytes_per_s = self._bytes_per_s if split.is_suspect else max(1, done_bytes) / answer.ran_s
            rest = [part for one in rest for part in grouped(one, self._share_bytes())]
        if answer.ran_s and self._is_probing:
            self._needs_schema = False  # even without results, or a strict filter would run on one worker
        self._shared.types.add_dumped(answer.types)
        return self._plan.commit(key, rest, answer)

    def _on_problem(self, key: bytes, peer: str, problem: Problem) -> None:
        """Avoid a worker that cannot reach the files, or raise its error if no worker can."""
        if problem.error_class == "JobChanged":
            self._plan.check_files()
        self._count_workers()
        with self._shared.changed:
            self._problems[peer] = time.monotonic()
            self._options.avoided.add(Peer(peer))
            if not problem.is_local or self._workers <= self._problems.keys():
                error = _ERRORS.get(problem.error_class, ConnectorError)(problem.text)
                self._plan.forget_unread(key)
                self._shared.stop(error)  # under the lock, or the reader could find no splits left, and finish
                raise error
        self._shared.warn(f"the worker {peer} gets no splits for now: {problem.text}")

    def _accepts(self, file: WrittenFile) -> bool:
        """Check a file before its commit. Returns False if another split has given the folder a different schema."""
        sink = self._file_sinks[file.sink]
        if os.path.basename(file.name) != file.name or not sink.has_attempt(file.name):
            self._shared.transact(self._shared.check_owner, read_only=True)
            raise ConnectorError(f"a worker's file {file.name!r:.80} is missing from {self._sinks[file.sink]}")
        if file.schema is None or file.schema == self._schemas[file.sink]:
            return True
        self._shared.wait(lambda: not self._plan.unpublished)  # the earlier files may have to be written again
        is_accepted = self._shared.retry(partial(sink.adopt_schema, file.schema))
        self._schemas[file.sink] = self._shared.retry(sink.stored_schema)
        return is_accepted


def _refusal(reason: str, remedy: str = "") -> BadRequest:
    return BadRequest(f"a direct job {reason}: {f'{remedy}, or ' if remedy else ''}omit direct=True")
