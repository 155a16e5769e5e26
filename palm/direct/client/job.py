"""`DirectJob` checks that a job can run directly, and then leads it through its rounds of splits."""

from __future__ import annotations

import logging
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from typing import Any, Sequence

from palm.connectors.files.connector import Files, FilesInternals, SourceState
from palm.connectors.files.formats.format_table import FORMATS, format_of
from palm.connectors.files.formats.portable import encode_options
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.source_surveys import SourceSurveys
from palm.connectors.files.storage.locations import Location, split_compression
from palm.core.kinds import kind_named
from palm.core.message import Instance
from palm.core.route import Branching, Route
from palm.core.text.names import SHIPPED, SPLIT
from palm.direct.client.file_server import FileServer
from palm.direct.client.permissions import share_like_parent
from palm.direct.client.plan import Plan
from palm.direct.client.publisher import Publisher
from palm.direct.client.sender import SplitSender
from palm.direct.client.workers import Workers
from palm.errors import BadRequest
from palm.named_jobs import empty_input
from palm.named_jobs.direct_run import DirectRun
from palm.named_jobs.failure_limit import TotalsWithheld
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.progress import Progress
from palm.named_jobs.queues import OutcomeQueue
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.table_results import writes_tables_as_rows

REPORT_INTERVAL_S = 1.0
STOP_REQUEST_INTERVAL_S = 0.1

log = logging.getLogger("palm.client.progress")


class DirectJob:
    """Implements `DirectEngine` for files. Raises BadRequest if the job cannot run directly."""

    _function = SPLIT
    _option = "direct=True"

    def __init__(self, source: Any, route: Route, sinks: Sequence[Any]) -> None:
        for connector in (source, *sinks):
            if not isinstance(connector, Files):
                raise self._refusal(f"reads and writes only Files, and not {type(connector).__name__}")
        if isinstance(route, Branching) or any(stage.server != route[0].server for stage in route):
            raise self._refusal("runs on one server, without branches", "run a job for each server")
        for stage in route:
            if stage.function.startswith("_"):
                raise self._refusal(f"cannot call {stage}")
        encode_options(FilesInternals(source).read_options, self._option)  # checks that the workers can receive them
        self._source: Files = source
        self._route = route
        self._sinks = list[Files](sinks)

    def prepare(self, context: SenderContext, instance: Instance) -> None:
        self.check_server(instance)

    def check_server(self, instance: Instance) -> None:
        kind = kind_named(instance.class_name)
        if instance.every:
            raise self._refusal(f"cannot use {self._route[0]}, which is a {kind.name} with every")
        if not kind.runs_directly:
            raise self._refusal(f"cannot use {self._route[0]}, which is a {kind.name}")
        if not kind.maps:
            return
        if not self._sinks or len(self._route) > 1:
            raise self._refusal("must write the results of a map-reduce to files", "end the route there and pass into=")

    def run(self, run: DirectRun, context: SenderContext) -> bool:
        with ExitStack() as stack:
            return self._run(run, context, stack)

    def _run(self, run: DirectRun, context: SenderContext, stack: ExitStack) -> bool:
        source = FilesInternals(self._source)
        list_input = source.start_listing(self._sinks)
        context.threads.wait_until_opened()
        workers = Workers(context.client.core, context.threads, self._route[0].server, self._function)
        workers.check_any_allowed()
        self._source.open(run.job)
        writes_tables = writes_tables_as_rows(context.traits.types, self._sinks)
        location, listing = list_input(SourceState(run.has_begun, context.id, read=context.read))
        plan = Plan(context, source, location, listing, len(workers), writes_tables=writes_tables)
        file_server = self._share_files(context, location, stack)
        publisher = Publisher(context, plan, self._sinks)
        if _sends_single_rows(source.read_options, plan):
            context.traits.types.warn_of_rows_as_text()
        surveys = SourceSurveys(location, listing, source.read_options, context.traits.types)
        sender = SplitSender(context, run.options, source, plan, workers, publisher, file_server, surveys)
        is_first_run = not plan.rows
        if plan.splits:
            publisher.prepare()
        run.has_workers_busy = True
        context.threads.spawn("sender", sender.run)

        rounds = _Rounds(run, context.threads, context.outcome_queue, plan, workers, publisher, sender)
        if not rounds.finish():
            return False
        if context.traits.is_reducing:
            if not plan.is_merging:
                _check_failures(context)
            sender.add(plan.add_merges(len(workers)))
            if not rounds.finish():
                return False
            if plan.withholds_totals:
                _check_failures(context)
            plan.release_totals()
            publisher.publish_committed()
            context.flush()
        if not plan.rows and (write := empty_input.examine(run.job)):
            context.outcome_queue.record(Progress(write=write))
            context.flush()
        if self._sinks and is_first_run and plan.rows and not plan.has_written:
            logging.getLogger("palm.client").warning(
                "job %r: none of its %d messages had a result, so no rows were written, and an output file may now be "
                "empty. Check run.failures(), and the function's return value",
                context.name,
                plan.rows,
            )
        return True

    def _share_files(self, context: SenderContext, source: Location, stack: ExitStack) -> FileServer | None:
        """Let the workers reach the job's files. Returns None if they open the files themselves."""
        for files in map(FilesInternals, self._sinks):
            assert files.file_sink is not None, "the named job has opened its sinks"
            if files.url.startswith(("/", "file://", "local://")):
                share_like_parent(Location(files.url, {}, is_output=True).root + files.file_sink.scratch)
        return None

    def _refusal(self, reason: str, remedy: str = "") -> BadRequest:
        if remedy:
            return BadRequest(f"a direct job {reason}: {remedy}, or omit {self._option}")
        return BadRequest(f"a direct job {reason}: omit {self._option}")


class ShippedJob(DirectJob):
    """A direct job whose client serves the files to the workers. The journal does not tell the two apart."""

    _function = SHIPPED
    _option = 'direct="shipped"'

    def __init__(self, source: Any, route: Route, sinks: Sequence[Any]) -> None:
        super().__init__(source, route, sinks)
        if FilesInternals(source).url.startswith(("http://", "https://")):
            reason = "cannot ship files from a web server, because not every HTTP server can send parts of a file"
            raise self._refusal(reason, "download them first, use direct=True")

    def _share_files(self, context: SenderContext, source: Location, stack: ExitStack) -> FileServer:
        sinks = []
        for files in map(FilesInternals, self._sinks):
            assert files.file_sink is not None, "the named job has opened its sinks"
            sinks.append(files.file_sink)
        return stack.enter_context(closing(FileServer(context, source, sinks)))


@dataclass(frozen=True, slots=True)
class _Rounds:
    """Watches over the splits while the sender runs them."""

    run: DirectRun
    threads: JobThreads
    outcome_queue: OutcomeQueue
    plan: Plan
    workers: Workers
    publisher: Publisher
    sender: SplitSender

    def finish(self) -> bool:
        """Publish files as they are committed, until no split is left. Returns False if the run is interrupted."""
        plan = self.plan
        progress = _ProgressLog(plan)
        while not self.run.is_interrupted:
            self.threads.wait(self._has_work, REPORT_INTERVAL_S)
            with self.threads.changed:
                is_finished = not plan.splits
            self.publisher.publish_committed()
            self.workers.refresh()
            if is_finished:
                self.outcome_queue.flush()  # the sinks may delete their hidden directories next
                return True
            self.workers.check_still_allowed()
            progress.report()
        self._collect_finished_rows()
        return False

    def _has_work(self) -> bool:
        can_publish = bool(self.plan.unpublished) and not self.plan.withholds_totals
        return can_publish or not self.plan.splits or self.run.is_interrupted

    def _collect_finished_rows(self) -> None:
        while self.sender.request_early_answers():
            self.threads.wait(lambda: False, STOP_REQUEST_INTERVAL_S)
        self.publisher.publish_committed()


class _ProgressLog:
    """Logs the progress if it has changed, at most once in `REPORT_INTERVAL_S`."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._reported_at = time.monotonic()
        self._reported_rows = 0

    def report(self) -> None:
        now = time.monotonic()
        rows = self._plan.rows + self._plan.bundled_rows
        if now - self._reported_at < REPORT_INTERVAL_S or rows == self._reported_rows:
            return
        self._reported_at = now
        self._reported_rows = rows
        log.info("%s rows, %d%% of the input", f"{rows:,}", 100 * self._plan.share_done)


def _sends_single_rows(options: ReadOptions, plan: Plan) -> bool:
    """Whether the rest of the input has rows that are messages of their own, as far as the files' names show."""
    if options.chunk:
        return False
    names = {file_range.file.lower() for split in plan.splits.values() for file_range in split.ranges}
    formats = {options.format or format_of(split_compression(name)[0]) for name in names}
    return any(FORMATS[format].has_rows for format in formats if format)


def _check_failures(context: SenderContext) -> None:
    """Stop a map-reduce that is above its limit. Its tables and totals stay in the hidden directory."""
    if context.read(partial(context.traits.failure_limit.is_exceeded, job=context.id)):
        raise TotalsWithheld
