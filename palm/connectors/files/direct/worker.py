"""Runs the splits of direct jobs in a server's process, each on a thread of its own."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from contextlib import ExitStack, closing
from dataclasses import replace as replace_fields
from functools import cached_property
from itertools import count
from types import NoneType
from typing import Any, Callable, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.csv_rows import CsvRows, FileDecisions
from palm.connectors.files.direct.allowed import AllowedFiles
from palm.connectors.files.direct.calls import Block, Calls, Outcome, classes_of
from palm.connectors.files.direct.cutting import NARROWING_PIECES, cut, narrow
from palm.connectors.files.direct.flat_rows import FlatRunner, flat_function
from palm.connectors.files.direct.outputs import Outputs, SinkFiles
from palm.connectors.files.direct.ranges import RangeReader, Rows
from palm.connectors.files.direct.shuffle import Shuffle
from palm.connectors.files.direct.splits import Answer, Failed, FileRange, Problem, Request, Split, version_of
from palm.connectors.files.locations import Location, error_text, without_secrets
from palm.core.effect import Invoke
from palm.core.message import Failure, Status
from palm.core.route import Stage
from palm.core.text.names import SPLIT
from palm.errors import PACKAGE, BadRequest, ConnectorError, Forbidden, JobCancelled, JobChanged
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.records import escape_for_storage
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import FunctionColumns
from palm.ports.host import Signal
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.json_schemas import describe_functions
from palm.runtime.user_code.queues.invocation import Invocation
from palm.wire.failure import encode_failure

REMEMBERED_FILES = 64
"""The number of CSV files whose decisions are kept, because making them may take another pass through the file."""


class Refused(BadRequest):
    """The server cannot run the job directly, whatever its files."""


class SplitQueue:
    """The queue of the built-in function that runs splits. Implements `CallQueue`."""

    def __init__(self, instance: ServerInstance, create_signal: Callable[[], Signal]) -> None:
        self.instance, self.create_signal = instance, create_signal
        self.allowed = AllowedFiles(instance.settings.allow_files)
        self.numbers = count()
        self.decisions: OrderedDict[bytes, FileDecisions] = OrderedDict()

    @cached_property
    def columns(self) -> dict[str, FunctionColumns]:
        """The column types of each function, as a client gets them."""
        instance = self.instance
        described = describe_functions(instance.name, instance.signatures, instance.settings.traits)
        encoded = msgspec.json.encode({name: function["columns"] for name, function in described.items()})
        return msgspec.json.decode(encoded, type=dict[str, FunctionColumns])

    def submit(self, effect: Invoke) -> None:
        context = self.instance.invoker.context
        for index in range(len(effect.batch)):
            batch = replace(
                effect.batch, sequences=[effect.batch.sequences[index]], payloads=[effect.batch.payloads[index]]
            )
            split = Invocation(replace(effect, batch=batch), context.outcomes)
            context.reporter.add(SPLIT, split)

            def report(_: int, outcome: Any, split: Invocation = split) -> None:
                context.reporter.finish_soon(split, [0], [outcome])

            context.executor.execute_in_threads(self._run, [split], report)

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        """Do nothing, because a split starts at once, and notices by itself that it has been cancelled."""

    def cancel_unstarted(self, invocation: Invocation) -> None:
        """Do nothing, as for `withdraw`."""

    def remember(self, key: bytes, decisions: FileDecisions) -> None:
        """Keep a file's decisions for its other splits. Their threads need the atomic `popitem`."""
        self.decisions[key] = decisions
        if len(self.decisions) > REMEMBERED_FILES:
            self.decisions.popitem(last=False)

    def _run(self, split: Invocation) -> bytes | Status:
        attempt = None
        try:
            [payload] = split.effect.batch.payloads
            attempt = _Attempt(self, split, msgspec.msgpack.decode(payload, type=Request))  # type: ignore[arg-type]  # failures never get here
            answer = attempt.run()
        except JobCancelled:
            return Status.CANCELLED
        except Exception as error:  # every filesystem and decompressor has its own exceptions
            is_local = (
                attempt is not None and attempt.is_checking or isinstance(error, OSError | Forbidden | JobChanged)
            )
            text = f"{attempt.subject if attempt else 'a split is invalid'}: {error_text(error)}"
            problem = Problem("ConnectorError", escape_for_storage(text), is_local)
            if isinstance(error, Forbidden | JobChanged | ConnectorError | Refused):
                problem = Problem(type(error).__name__, escape_for_storage(str(error)), is_local)
            answer = Answer(problem=problem)
        if answer is None:
            return Status.BUSY
        answer.peer = self.instance.host.transport.peer
        return msgspec.msgpack.encode(answer)


class _Attempt:
    """One attempt at a split.

    Attributes:
        subject: The beginning of the message for an error that is raised now.
        is_checking: Whether such an error only shows that this worker cannot reach the files.
    """

    _location: Location

    def __init__(self, queue: SplitQueue, split: Invocation, request: Request) -> None:
        self.subject, self.is_checking = f"{without_secrets(request.url)} cannot be opened", True
        self._queue, self._instance, self._split, self._request = queue, queue.instance, split, request
        self._route = tuple(Stage(queue.instance.name, function) for function in request.functions)
        self._types = JobTypes(self._route, lambda stage: queue.columns[stage.function])
        self._types.source, self._types.marked = msgspec.json.decode(request.types)
        self._answer = Answer()

    def run(self) -> Answer | None:
        """Return None if the split must go to another instance."""
        request, split, batch = self._request, self._request.split, self._split.effect.batch
        self._check_functions()
        if not all(map(self._instance.can_run, request.functions)):
            return None
        self._location = self._queue.allowed.locate(request.url)
        if request.targets:
            self._types.fetch_result()
        sinks = []
        for index, target in enumerate(request.targets):
            self.subject = f"{without_secrets(target.url)} cannot be written"
            sinks.append(SinkFiles(index, target, self._queue.allowed, self._types, self._answer))
        self.is_checking = False

        # The first crash is usually not the fault of the split.
        has_crashed = bool(split.evidence) or len(batch.deaths) > (not split.is_suspect)
        if split.partitions and split.evidence:
            raise ConnectorError(f"the tables of the map-reduce cannot be merged: {split.evidence}")
        if has_crashed and split.ranges and not split.is_single:
            return Answer(rest=self._narrow())
        if request.piece_bytes:
            with ExitStack() as stack:
                source = self._open(split.ranges[0], stack)
                if not source.runs_to_end and (pieces := cut(source, request.piece_bytes, request.max_pieces))[1:]:
                    return Answer(rest=pieces)
        began = self._instance.host.now()
        with closing(
            Calls(self._instance, self._split, request, self._queue.create_signal(), self._queue.numbers)
        ) as calls:
            self._call_and_write(calls, sinks)
        self._answer.types, self._answer.ran_s = self._types.dump(), (self._instance.host.now() - began + 1) / 1e9
        return self._answer

    def _check_functions(self) -> None:
        instance, header = self._instance, self._split.effect.batch.header
        kind = instance.settings.traits.kind
        if not kind.runs_directly or len(header.route) > 1 or kind.maps and not self._request.targets:
            raise Refused(f"a {kind.name} cannot run this job directly")
        for stage, (_, function) in enumerate(self._route):
            if function not in instance.functions:
                raise Refused(f"the worker has no function {function!r}")
            code = getattr(inspect.unwrap(instance.functions[function]), "__code__", None)
            if code is not None and code.co_filename.startswith(PACKAGE):  # it stands for a function in another program
                raise Refused("a direct job needs a server that is written in Python: omit direct=True")
            if reason := instance.denial_reason(replace_fields(header, route=self._route, stage=stage)):
                raise Forbidden(reason)

    def _narrow(self) -> list[Split]:
        ranges = self._request.split.ranges
        if len(ranges) == 1:
            with ExitStack() as stack:
                return narrow(self._open(ranges[0], stack))
        step = -(-len(ranges) // NARROWING_PIECES)
        return [Split(ranges[start : start + step], is_suspect=True) for start in range(0, len(ranges), step)]

    def _open(self, one: FileRange, stack: ExitStack) -> RangeReader:
        location, request = self._location, self._request
        self.subject, self.is_checking = f"{one.file} in {location.url} cannot be read", True
        self._queue.allowed.check_name(request.url, location, one.file)
        self._check_version(one)
        self.is_checking = False
        source = RangeReader(location, one, request, self._types, stack)
        if isinstance(reader := source.reader, CsvRows):
            key = msgspec.msgpack.encode((request.url, one.name, one.version, request.options, request.functions))
            reader.decisions = self._queue.decisions.get(key, reader.decisions)
            stack.callback(self._queue.remember, key, reader.decisions)
        return source

    def _check_version(self, one: FileRange) -> None:
        found = self._location.file_info(one.file)
        if found is None or version_of(found) != one.version:
            raise JobChanged(
                f"the worker sees {'no' if found is None else 'another'} file {one.file} in {self._location.url}: use "
                "a disk or bucket that it shares with the client"
            )

    def _blocks(self, *, as_columns: bool) -> Iterator[Rows]:
        for one in self._request.split.ranges:
            with ExitStack() as stack:
                source, subject = self._open(one, stack), self.subject
                for rows in source.blocks(as_columns=as_columns):
                    yield rows
                    self.subject = subject
                self._check_version(one)

    def _call_and_write(self, calls: Calls, sinks: list[SinkFiles]) -> None:
        instance, request = self._instance, self._request
        name, kind = request.functions[0], instance.settings.traits.kind
        outputs = Outputs(self._answer, sinks, self._types, instance.signatures[request.functions[-1]].declared.result)
        shuffle, flat, blocks = None, None, None
        shortcut: Callable[[Rows], list[Outcome] | None] = lambda rows: None  # noqa: E731  # replaced below
        if request.split.evidence:
            shortcut = self._dead_letters
        elif kind.maps:
            flat = flat_function(instance, instance.invoker.outcomes.function("map"), "map", has_flat_results=False)
            shuffle = Shuffle(calls, name, sinks[0], self._answer, flat)
            shortcut, blocks = shuffle.run_block, shuffle.merged_blocks(request) if request.split.partitions else None
        elif self._may_bypass_scheduler():
            flat = flat_function(instance, instance.functions[name], name, has_flat_results=True)
            if flat is not None:
                shortcut, outputs.flat_fields = FlatRunner(calls, name, flat).run_block, flat.result_fields
        self._write(calls, outputs, blocks or calls.run(self._blocks(as_columns=flat is not None), shortcut))
        if shuffle is not None:
            shuffle.flush()

    def _may_bypass_scheduler(self) -> bool:
        instance, [name, *later] = self._instance, self._request.functions
        is_plain = instance.capacities[name].is_plain and not instance.settings.traits.kind.names_branches
        return is_plain and not later and self._request.deadline_s is None and instance.invoker.context.begins is None

    def _dead_letters(self, rows: Rows) -> list[Outcome]:
        failure = encode_failure(Failure("WORKER_LOST", "WorkerLost", self._request.split.evidence))
        return [one if isinstance(one, Unreadable) else Failed(Status.DEAD_LETTERED, failure) for one in rows.records]

    def _write(self, calls: Calls, outputs: Outputs, blocks: Iterable[Block]) -> None:
        """Write the outcomes, and put the rows that have not run into the answer as a new split."""
        split, last = self._request.split, None
        rest: dict[int, FileRange] = {}
        writing = f"{', '.join(without_secrets(target.url) for target in self._request.targets)} cannot be written"
        for rows, outcomes in blocks:
            last, self.subject = rows.range, writing
            if last.number in rest or NoneType in classes_of(outcomes):
                # The unreadable rows of a chunk have its line, and are read again with it.
                unrun = {line for line, outcome in zip(rows.lines, outcomes, strict=True) if outcome is None}
                outcomes[:] = [None if line in unrun else one for line, one in zip(rows.lines, outcomes, strict=True)]
                left = rest.get(last.number) or replace(last, start=rows.position_of(outcomes.index(None)))
                done = [line for line in {*left.done, *rows.lines} - unrun if line > left.start.line]
                rest[last.number] = replace(left, done=done)
            outputs.add(rows, outcomes)
            calls.is_full = outputs.is_full
        self.subject = writing
        outputs.finish()
        calls.check_cancelled()
        if rest and last is not None:
            unread = split.ranges[split.ranges.index(last) + 1 :] if calls.has_unread_rows else []
            self._answer.rest = [replace(split, ranges=[*rest.values(), *unread])]
