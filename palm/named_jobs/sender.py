"""Sends the inputs of a named (durable) job to the servers by submitting ordinary in-memory jobs, and collects the
outcomes. Each message keeps the same id across restarts.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, count, pairwise
from typing import Any, Callable, Iterator, Mapping, Protocol, Sequence

from palm.core.effect import ResultKey
from palm.core.message import Peer, Status
from palm.core.route import Route
from palm.errors import ClientClosed, PalmError
from palm.messaging.core import ClientCore
from palm.messaging.jobs.result_buffer import Chunk, ReducedIndexes, endings_of
from palm.messaging.jobs.result_wait import ResultWait
from palm.messaging.jobs.runner import JobRunner, MessageMetadata
from palm.messaging.payloads import form_of_results
from palm.messaging.steps import client_closed_error, run_steps
from palm.named_jobs.interim_answers import InterimQueue
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.progress import Ending, Inputs, JobStopped, Progress
from palm.named_jobs.records import NumberedIds, results_of
from palm.named_jobs.row_values import restore_numbers
from palm.named_jobs.source_records import records_of
from palm.named_jobs.unfinished import ReducedMessages, UnfinishedMessages
from palm.payloads.declared import StringForm
from palm.runtime.user_code.scope import complete, raise_if
from palm.wire.metadata import encode_metadata
from palm.wire.monitoring import InterimAnswer
from palm.wire.source_record import NO_RECORD, encode_record

ROTATE_AFTER_MESSAGES = 16_384
"""A named job sends its messages through ordinary in-memory jobs. The named job starts a new in-memory job when the
current one is this many messages ahead of its oldest unfinished message.

An in-memory job stops sending when it is 32,768 messages ahead of its oldest unfinished message. Switching to a new job
at half that distance prevents one slow message from leaving the workers idle.
"""
MAX_SEGMENTS = 16
"""A named job sends its messages through ordinary in-memory jobs. This value limits how many of those in-memory jobs
run at a time. Each ordinary job needs two threads.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class SendOptions:
    """The options of `Client.run` that apply to sending."""

    window: int | None
    deadline: float | None
    session: str
    priority: int
    headers: Mapping[str, str] | None

    def create_runner(
        self, core: ClientCore, payloads: Any, route: Route, metadata: MessageMetadata | None = None
    ) -> JobRunner:
        """Create an ordinary job with these options. Raises BadRequest if an option is invalid."""
        spec = core.job_spec(
            route,
            deadline=self.deadline,
            window=self.window,
            priority=self.priority,
            session=self.session,
            headers=self.headers,
        )
        runner = core.new_runner(JobRunner, payloads, route, spec, message_metadata=metadata)
        runner.is_part_of_named_job = True
        return runner


@dataclass(frozen=True, slots=True)
class JobClient:
    """The client through which a named job sends its messages, with what the ordinary jobs need to know of that job."""

    core: ClientCore
    threads: JobThreads
    prefix: str
    """The job's name and token, with which numbered ids start."""
    explain_holdup: Callable[[], str]
    """Says why the named job is not supplying inputs that it has read, for the warning about a stalled job."""


class Segment:
    """An ordinary in-memory job that sends a part of a named job's inputs.

    The job sends the inputs in `first`, and then calls `next_inputs` for further inputs until `next_inputs` returns
    None. `sends_records` is false if their sequence numbers are not those of the named job. A route with a reduction
    needs `reduced`. `on_interim` is called on the thread of `run`, before the ending of the answer's message.
    """

    def __init__(
        self,
        client: JobClient,
        route: Route,
        options: SendOptions,
        first: Inputs,
        next_inputs: Callable[[], Inputs | None],
        *,
        sends_records: bool = True,
        reduced: ReducedMessages | None = None,
        on_interim: Callable[[Peer, InterimAnswer], None] | None = None,
    ) -> None:
        self._sends_records = sends_records
        self.form = StringForm.OTHER
        self.emitted: list[Ending] = []
        """The results of the route's reduction, if it has one."""
        self.emitted_keys: list[ResultKey | None] = []
        self.explicit_id_count = 0
        """The number of messages that had to be sent with an explicit id. Servers normally compute each id from the
        message's index, but they cannot do so after a gap in the sequence numbers.
        """
        self._client = client
        self._threads = client.threads
        self._unfinished = reduced or UnfinishedMessages()
        self._metadata: dict[int, bytes] = {}
        self._signal = client.core.world.create_signal()
        self._is_abandoned = False
        self._interims = None if on_interim is None else InterimQueue(on_interim, self._signal.set)
        self._runner = runner = options.create_runner(
            client.core,
            chain.from_iterable(self._batches(first, next_inputs)),
            route,
            partial(_pop_metadata, self._metadata),
        )
        runner.spec.reports_keys = reduced is not None
        numbering = _numbering(first, 0)
        record = b"" if numbering is None else encode_record(first.records.get(first.sequences[0], NO_RECORD), 0)
        self._common = numbering, record
        """The numbering and the record that are sent once for the whole job, instead of with each message."""
        id, id_offset = numbering or ("", None)
        runner.spec.metadata = encode_metadata(
            options.headers, id=id, id_offset=id_offset, origin=client.prefix, record=record
        )

    @property
    def window_span(self) -> int:
        """The number of messages from the oldest unfinished message to the most recently queued message, inclusive."""
        with self._threads.changed:
            return self._unfinished.span

    def run(
        self, on_endings: Callable[[Sequence[int], list[int], list[Ending]], None], *, is_first: bool = True
    ) -> None:
        """Run this segment's in-memory job until it ends, and report finished messages to the callback `on_endings`.

        `on_endings` receives three things for each finished message: its index in this segment, its sequence number in
        the named job, and its results or error. A segment that takes over from another one is not `is_first`.
        """
        runner = self._runner
        core = self._client.core
        signal, wait = self._signal, ResultWait(core, runner, None)
        wait.timeout = None  # a source may be quiet for any length of time
        if not is_first:
            wait.expect_known_servers()
        with self._threads.changed:
            self._threads.on_stop.append(signal.set)
        try:
            # Start reading the results now, so that closing the client cancels the job instead of waiting for it.
            runner.pop_chunk()
            core.start_job(runner, signal.set)
            is_cancelled = False
            while chunk := self._pop() or run_steps(wait.wait_for(signal.set, self._pop), signal):
                _, _, statuses = chunk
                # Cancelled messages stay unfinished. Only the end of the job tells who has cancelled them.
                if statuses is not None and Status.CANCELLED in statuses:
                    is_cancelled = True
                    runner.cancel()
                if not is_cancelled:
                    self._deliver(chunk, on_endings)
                runner.report_chunk(chunk)
            if (error := runner.take_error()) is not None:
                raise error
            if core.is_closed or is_cancelled:
                raise client_closed_error()
        finally:
            with self._threads.changed:
                self._threads.on_stop.remove(signal.set)
            with suppress(ClientClosed):
                runner.stop()
            if scope := runner.take_scope():
                error = sys.exception()
                raise_if(complete(scope.leave, None if isinstance(error, JobStopped) else error))

    def request_stop(self, indexes: Sequence[int]) -> None:
        """Ask the functions of these messages to stop, if they are running. Any thread may call this."""
        engine, number = self._runner.engine, self._runner.number
        if engine is not None and number is not None:
            self._client.core.world.submit(partial(engine.request_stop, number, tuple(indexes)))

    def abandon(self) -> None:
        """Make `run` cancel the unfinished messages, and end its thread. Any thread may call this."""
        self._is_abandoned = True
        self._signal.set()

    def _pop(self) -> Chunk | None:
        if self._threads.is_stopping or self._is_abandoned:
            raise JobStopped
        chunk = self._runner.pop_chunk()
        if self._interims is not None:
            self._interims.deliver()  # only now, or one might arrive between this and the chunk that ends its message
        return chunk

    def _deliver(self, chunk: Chunk, on_endings: Callable[[Sequence[int], list[int], list[Ending]], None]) -> None:
        indexes, payloads, statuses = chunk
        if isinstance(indexes, ReducedIndexes):
            self.emitted += endings_of(chunk, self._runner.route)
            self.emitted_keys += indexes.keys or [None] * len(indexes)
        else:
            with self._threads.changed:
                sequences = self._unfinished.finish(indexes)
            on_endings(indexes, sequences, endings_of((sequences, payloads, statuses), self._runner.route))

    def _batches(self, inputs: Inputs | None, next_inputs: Callable[[], Inputs | None]) -> Iterator[Sequence[bytes]]:
        engine, route = self._runner.engine, self._runner.route
        assert engine is not None, "only open jobs are read"
        assert self._runner.number is not None, "an open job has a number"
        engine.holdups[self._runner.number] = self._client.explain_holdup
        if self._interims is not None:
            self._interims.listen(engine, self._runner.number)
        payload_form, self.form = engine.directory.declared(route[0]).argument, form_of_results(engine.directory, route)
        while inputs is not None:
            with self._threads.changed:
                first = self._unfinished.next_index
                self._unfinished.add(inputs.sequences)
            self._add_metadata(inputs, first)
            yield inputs.payloads_as(payload_form)
            inputs = next_inputs()

    def _add_metadata(self, inputs: Inputs, first: int) -> None:
        """Give metadata to each of the next messages whose id or record does not follow from the job's metadata."""
        numbering = _numbering(inputs, first)
        if numbering is None:
            records = records_of(inputs.records, inputs.sequences)
            for index, id, sequence, record in zip(count(first), inputs.ids, inputs.sequences, records):
                self._metadata[index] = self._own_metadata(id, sequence, encode_record(record, index))
            return
        records_by_index = {first: NO_RECORD} | {
            first + sequence - inputs.sequences[0]: record for sequence, record in inputs.records.items()
        }
        for start, stop in pairwise([*records_by_index, first + len(inputs.ids)]):
            encoded = encode_record(records_by_index[start], start)
            if (numbering, encoded) != self._common:
                metadata = encode_metadata(id=numbering[0], id_offset=numbering[1], record=encoded)
                self._metadata.update(dict.fromkeys(range(start, stop), metadata))
                self.explicit_id_count += stop - start

    def _own_metadata(self, id: str, sequence: int, record: bytes) -> bytes:
        """Encode a message's id and record. A source may reuse its ids, so the sequence number goes along."""
        prefix = self._client.prefix
        is_reusable = self._sends_records and not id.startswith(prefix)
        return encode_metadata(id=id, origin=f"{prefix}{sequence}" if is_reusable else "", record=record)


def _pop_metadata(metadata: dict[int, bytes], indexes: range) -> list[bytes] | None:
    return [metadata.pop(index, b"") for index in indexes] if metadata else None


def _numbering(inputs: Inputs, index: int) -> tuple[str, int] | None:
    """Return a prefix and an offset that let servers compute the id of each message. Returns None if the ids are not
    numbered consecutively.

    Each id is the prefix followed by the sum of the offset and the message's index in the job. The argument `index` is
    the index that the first message of `inputs` has in the job.
    """
    ids = inputs.ids
    if isinstance(ids, NumberedIds) and isinstance(ids.sequences, range):
        return ids.prefix, ids.sequences.start - index
    return None


def send(client: JobClient, options: SendOptions, route: Route, inputs: Inputs) -> tuple[list[Ending], StringForm]:
    """Send messages through `route`, which may be a part of the job's route, and wait for them to finish.

    Returns each message's results or error, in the order of the messages, and the encoding of string results. Several
    threads may call this function at the same time.
    """
    by_index: dict[int, Ending] = {}
    form = send_each(client, options, route, inputs, lambda *pair: by_index.update(zip(*pair, strict=True)))
    return [by_index.get(index, ()) for index in range(len(inputs.payloads))], form


def send_each(
    client: JobClient,
    options: SendOptions,
    route: Route,
    inputs: Inputs,
    on_endings: Callable[[Sequence[int], list[Ending]], None],
) -> StringForm:
    """Like `send`, but pass the indexes and endings of messages to `on_endings` as they finish."""
    segment = Segment(client, route, options, inputs, lambda: None, sends_records=False)
    segment.run(lambda indexes, _, endings: on_endings(indexes, endings))
    return segment.form


class RowSupply(Protocol):
    """Gives `send_all` its inputs, and takes their outcomes."""

    def next_inputs(self) -> Inputs | None:
        """Wait for more inputs. Returns None if `send_all` is to end."""

    def record(self, progress: Progress) -> None: ...


def send_all(
    client: JobClient,
    options: SendOptions,
    route: Route,
    types: JobTypes,
    can_rotate: bool,
    keeps_digits: bool,
    results: RowSupply,
    is_first: bool = True,
) -> None:
    """Send each input of a named job as soon as the input is available, and pass each outcome to `results`. The job's
    route must have only stateless stages.

    With `keeps_digits`, a long number that a function has passed on as a float gets its digits back, and text that has
    replaced bytes is reported.
    """
    originals: dict[int, bytes] = {}

    def read_inputs() -> Inputs | None:
        inputs = results.next_inputs()
        if not keeps_digits or inputs is None:
            return inputs
        if types.inherited_bytes() or types.may_lose_digits(b" ".join(inputs.payloads)):
            originals.update(zip(inputs.sequences, inputs.payloads, strict=True))
        return inputs

    def next_inputs() -> Inputs | None:
        is_due = max(segment.window_span, segment.explicit_id_count) >= ROTATE_AFTER_MESSAGES
        if not (can_rotate and is_due and client.threads.running["sender"] < MAX_SEGMENTS):
            return read_inputs()
        client.threads.spawn(
            "sender",
            partial(send_all, client, options, route, types, can_rotate, keeps_digits, results, is_first=False),
        )
        return None

    def record(_: Sequence[int], sequences: list[int], endings: list[Ending]) -> None:
        if originals:
            payloads = [originals.pop(number, b"") for number in sequences]
            _warn_of_replaced_bytes(client.threads, types, endings, payloads)
            endings = list(map(partial(_with_digits, types), endings, payloads))
        results.record(Progress(sequences, endings, form=segment.form))

    if (inputs := read_inputs()) is not None:
        segment = Segment(client, route, options, inputs, next_inputs)
        segment.run(record, is_first=is_first)


def _warn_of_replaced_bytes(threads: JobThreads, types: JobTypes, endings: list[Ending], payloads: list[bytes]) -> None:
    names = types.inherited_bytes()
    for ending, payload in zip(endings, payloads, strict=True) if names else ():
        for name in types.find_replaced_bytes(names, b"\n".join(results_of(ending)), payload) if payload else ():
            threads.warn(
                f"the function returned new text in the bytes column {name!r}, which tables and Parquet files decode "
                "as base64: to keep it as text, rename the column or give it the type str in the return hint"
            )


def _with_digits(types: JobTypes, ending: Ending, payload: bytes) -> Ending:
    if isinstance(ending, PalmError) or ending == payload:
        return ending
    if isinstance(ending, bytes):
        return with_digits([ending], payload, types)[0]
    return tuple(with_digits(ending, payload, types))


def with_digits(results: Sequence[bytes], payload: bytes, types: JobTypes) -> Sequence[bytes]:
    """Give each long number that a function has passed on as a float the digits that it had in the payload."""
    if not payload.startswith(b"{") or not types.may_lose_digits(payload):
        return results
    return [restore_numbers(result, payload, types.source) for result in results]
