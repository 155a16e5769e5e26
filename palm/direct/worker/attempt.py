"""One attempt at a split: the worker checks the request, and then either divides the split or runs its rows."""

from __future__ import annotations

import dataclasses
from contextlib import closing
from math import ceil
from typing import Iterable

import msgspec

from palm.connectors.files.storage.locations import without_secrets
from palm.core.message import Failure, Status
from palm.core.route import Stage
from palm.direct.messages import Answer, Failed, SplitRequest
from palm.direct.splits import InputSplit
from palm.direct.worker import cutting
from palm.direct.worker.bypass import Bypass
from palm.direct.worker.calls import Calls
from palm.direct.worker.file_access import FileAccess
from palm.direct.worker.flat_rows import FlatRunner
from palm.direct.worker.inputs import SplitInput
from palm.direct.worker.outcomes import Block, Outcome
from palm.direct.worker.outputs import Outputs
from palm.direct.worker.problems import Refused, Step
from palm.direct.worker.ranges import BLOCK_ROWS, Rows
from palm.direct.worker.rest import Rest
from palm.direct.worker.row_messages import RowMessages
from palm.direct.worker.shuffle import Shuffle
from palm.direct.worker.sink_files import SinkFiles
from palm.direct.worker.turn import SplitMessage, Turn
from palm.direct.worker.worker import Worker
from palm.errors import ConnectorError, Forbidden
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.runtime.user_code.declarations.options import options_of
from palm.wire.failure import encode_failure


class Attempt:
    """An attempt at the split that has arrived in `message`. It keeps `step` up to date for the text of an error."""

    def __init__(
        self, worker: Worker, access: FileAccess, message: SplitMessage, request: SplitRequest, step: Step
    ) -> None:
        self._worker = worker
        self._access = access
        self._instance = worker.instance
        self._message = message
        self._request = request
        self._step = step
        self._route = tuple(Stage(worker.instance.name, function) for function in request.functions)
        self._types = JobTypes(self._route, lambda stage: worker.columns[stage.function])
        self._types.source, self._types.marked = msgspec.json.decode(request.types)
        self._answer = Answer()

    def run(self) -> Answer | None:
        """Return None if the split must go to another instance."""
        self._step.begin("the server cannot run the job", "checking")
        self._check_functions()
        if not all(map(self._instance.can_run, self._request.functions)):
            return None
        self._instance.note_split_progress(self._request.functions[0])
        known = self._worker.answers_for(self._message.effect.batch.header.job)
        source = SplitInput(self._worker, self._access, self._request, self._types, self._step, self._answer, known)
        if self._is_sure_to_run_rows():
            source.start_downloads()  # they overlap with the requests that check the sinks
        sinks = self._open_sinks()

        if self._request.survey is not None:
            source.survey(self._request.survey)
            return Answer(rest=[self._request.split], conclusions=self._answer.conclusions)
        pieces = self._divide(source)
        if pieces:
            return Answer(rest=pieces, conclusions=self._answer.conclusions)
        began = self._instance.host.now()
        self._run_rows(source, sinks)
        for sink in sinks:
            sink.sync()
        source.finish()
        self._answer.types = self._types.dump()
        self._answer.conventions = self._request.conventions
        self._answer.arrow_types = self._types.arrow_types
        self._answer.findings = self._types.frames.findings()
        self._answer.ran_s = (self._instance.host.now() - began + 1) / 1e9  # never 0, which would mean a cut
        return self._answer

    # -- checks -------------------------------------------------------------------------------------------------------

    def _check_functions(self) -> None:
        instance = self._instance
        header = self._message.effect.batch.header
        kind = instance.settings.traits.kind
        lacks_place_for_tables = kind.maps and not self._request.targets
        if not kind.runs_directly or len(header.route) > 1 or lacks_place_for_tables:
            raise Refused(f"a {kind.name} cannot run this job directly")
        for stage, function in enumerate(self._request.functions):
            if function not in instance.functions:
                raise Refused(f"the worker has no function {function!r}")
            if not self._worker.is_written_in_python(function):
                raise Refused(f"a direct job needs a server that is written in Python: omit {self._access.option}")
            if reason := instance.denial_reason(dataclasses.replace(header, route=self._route, stage=stage)):
                raise Forbidden(reason)

    def _open_sinks(self) -> list[SinkFiles]:
        if self._request.targets:
            self._types.fetch_result()
        sinks = []
        for index, target in enumerate(self._request.targets):
            self._step.begin(f"{without_secrets(target.url)} cannot be written", "checking")
            sinks.append(SinkFiles(index, target, self._access, self._types, self._answer))
        return sinks

    # -- dividing -----------------------------------------------------------------------------------------------------

    def _is_sure_to_run_rows(self) -> bool:
        if self._request.survey is not None or self._request.piece_bytes:
            return False
        return not self._has_crashed_workers()

    def _divide(self, source: SplitInput) -> list[InputSplit]:
        """Return the pieces that replace the split, or none if it is to run here."""
        request = self._request
        split = request.split
        if split.partitions and split.evidence:
            self._step.activity = "reading"  # no other worker should try
            raise ConnectorError(f"the tables of the map-reduce cannot be merged: {split.evidence}")
        if split.ranges and not split.is_single and self._has_crashed_workers():
            return self._narrow(source)
        if not request.piece_bytes:
            return []
        with source.open(split.ranges[0]) as opened:
            if opened.runs_to_end:
                return []
            pieces = cutting.cut(opened, request.piece_bytes, request.max_pieces)
        return pieces if len(pieces) > 1 else []

    def _has_crashed_workers(self) -> bool:
        split = self._request.split
        harmless_crashes = 0 if split.is_suspect else 1  # the first crash is usually not the fault of the split
        return bool(split.evidence) or len(self._message.effect.batch.deaths) > harmless_crashes

    def _narrow(self, source: SplitInput) -> list[InputSplit]:
        ranges = self._request.split.ranges
        if len(ranges) == 1:
            with source.open(ranges[0]) as opened:
                return cutting.narrow(opened)
        size = ceil(len(ranges) / cutting.NARROWING_PIECES)
        return [InputSplit(ranges[start : start + size], is_suspect=True) for start in range(0, len(ranges), size)]

    # -- running ------------------------------------------------------------------------------------------------------

    def _run_rows(self, source: SplitInput, sinks: list[SinkFiles]) -> None:
        instance = self._instance
        request = self._request
        turn = Turn(instance, self._message, request)
        messages = RowMessages(instance, self._message.effect.batch.header, request, self._worker.numbers)
        signal = self._worker.create_signal()
        outputs = Outputs(self._answer, sinks, self._types, instance.signatures[request.functions[-1]].declared.result)
        with (
            closing(Calls(instance, request.functions, turn, messages, signal)) as calls,
            closing(Bypass(instance, request.functions[0], turn, messages, signal)) as bypass,
        ):
            if request.split.evidence:
                self._write(
                    calls.run(source.blocks(calls.block_size, as_columns=False), self._dead_letters),
                    outputs,
                    calls,
                    turn,
                )
            elif instance.settings.traits.kind.maps:
                self._run_map_reduce(source, sinks[0], outputs, calls, bypass)
            else:
                self._run_functions(source, sinks, outputs, calls, bypass)

    def _run_functions(
        self, source: SplitInput, sinks: list[SinkFiles], outputs: Outputs, calls: Calls, bypass: Bypass
    ) -> None:
        name = self._request.functions[0]
        with_models = bool(sinks) and all(sink.is_parquet_folder for sink in sinks)
        flat = self._worker.flat_function(name, with_models=with_models) if self._may_bypass_scheduler() else None
        shortcut = None
        if flat is not None:
            outputs.flat_fields = flat.result_fields
            outputs.flat_model = flat.result_model
            shortcut = FlatRunner(bypass, name, flat).run_block
            if flat.needs_decoding:  # longer blocks hold more results in memory, and speed up only plain rows
                calls.block_size.max_rows = BLOCK_ROWS
        as_columns = flat.takes_columns if flat else self._takes_unencoded_tables()
        blocks = source.blocks(calls.block_size, as_columns=as_columns)
        self._write(calls.run(blocks, shortcut), outputs, calls, bypass.turn)

    def _takes_unencoded_tables(self) -> bool:
        """Whether the first function takes tables in this process. Middleware never sees a payload."""
        function = self._instance.functions[self._request.functions[0]]
        return self._types.takes_tables() and not options_of(function).process

    def _may_bypass_scheduler(self) -> bool:
        instance = self._instance
        name, *later_functions = self._request.functions
        if later_functions or self._request.deadline_s is not None:
            return False
        if self._worker.is_recording:  # a slice would have only one row
            return False
        return instance.capacities[name].is_plain and not instance.settings.traits.kind.names_branches

    def _run_map_reduce(
        self, source: SplitInput, sink: SinkFiles, outputs: Outputs, calls: Calls, bypass: Bypass
    ) -> None:
        flat = self._worker.flat_function("map")
        shuffle = Shuffle(bypass, self._request.functions[0], sink, self._answer, flat)
        if self._request.split.partitions:
            blocks = shuffle.merged_blocks(self._request)
        else:
            blocks = calls.run(source.blocks(calls.block_size, as_columns=flat is not None), shuffle.run_block)
        self._write(blocks, outputs, calls, bypass.turn)
        shuffle.flush()

    def _dead_letters(self, rows: Rows) -> list[Outcome]:
        """Give up the rows that have crashed too many workers. Implements `Shortcut`."""
        failure = encode_failure(Failure("WORKER_LOST", "WorkerLost", self._request.split.evidence))
        dead_letter = Failed(Status.DEAD_LETTERED, failure)
        return [record if isinstance(record, Unreadable) else dead_letter for record in rows.records]

    def _write(self, blocks: Iterable[Block], outputs: Outputs, calls: Calls, turn: Turn) -> None:
        """Write the outcomes, and put the rows that have not run into the answer as a new split."""
        urls = ", ".join(without_secrets(target.url) for target in self._request.targets)
        subject = f"{urls} cannot be written"
        self._step.begin(subject, "writing")  # a map-reduce reads its tables from the sink too
        rest = Rest(self._request.split)
        can_run_again = not self._instance.settings.traits.kind.maps  # a map-reduce has counted its blocks already
        for block in blocks:
            self._step.begin(subject, "writing")
            if can_run_again and not outputs.reserve(block.rows, block.outcomes):
                block.outcomes[:] = [None] * len(block.outcomes)  # leave it to the next attempt
            rest.add(block)
            result_bytes = outputs.add(block.rows, block.outcomes)
            calls.block_size.record_results(len(block.outcomes), result_bytes)
            turn.is_full = outputs.is_full
            if self._request.settled_run_s is not None and outputs.has_settled_columns:
                turn.set_run_time(self._request.settled_run_s)
        self._step.begin(subject, "writing")
        outputs.finish()
        turn.check_cancelled()
        self._answer.rest = rest.as_splits(has_unread_rows=calls.has_unread_rows)
