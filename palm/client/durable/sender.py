"""Sends a named job's inputs through ordinary in-memory jobs, with stable message ids, and collects the outcomes."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Callable, Iterator, Mapping, Sequence

from palm.client.client_core import ClientCore
from palm.client.durable.exchange import Exchange
from palm.client.durable.flow import Ending, Inputs, JobStopped, Progress
from palm.client.durable.records import NumberedIds, results_of
from palm.client.job_runner import JobRunner
from palm.client.payloads import form_of_results
from palm.client.result_buffer import Chunk, ReducedIndexes, endings_of
from palm.client.result_wait import ResultWait
from palm.client.results import run_steps
from palm.client.steps import client_closed_error
from palm.core.message import Status
from palm.core.route import Route
from palm.errors import ClientClosed, PalmError
from palm.runtime.user_code.scope import complete, raise_if
from palm.wire.declared import Form
from palm.wire.metadata import encode_metadata

ROTATE_AFTER = 16_384
"""How far an ordinary job may get ahead of its oldest unfinished message before a named job starts another one.

An ordinary job stops sending at a distance of 32,768 messages. Switching to a new job at half that distance prevents
one slow message from leaving the workers idle.
"""
MAX_SEGMENTS = 16
"""The maximum number of ordinary jobs that one named job uses at a time. Each ordinary job needs two threads."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SendOptions:
    """The options of `Client.run` that apply to sending."""

    window: int | None
    deadline: float | None
    session: str
    priority: int
    headers: Mapping[str, str] | None

    def runner(self, core: ClientCore, payloads: Any, route: Route) -> JobRunner:
        """Create an ordinary job with these options. Raises BadRequest if an option is invalid."""
        runner = core.new_runner(
            payloads,
            route,
            ordered=False,
            errors="yield",
            deadline=self.deadline,
            at_most_once=False,
            window=self.window,
            trace=b"",
            priority=self.priority,
            session=self.session,
            runner_class=JobRunner,
            headers=self.headers,
        )
        runner.is_part_of_named_job = True
        return runner


class Segment:
    """An ordinary in-memory job that sends a part of a named job's inputs.

    The job sends the inputs in `first`, and then calls `more` for further inputs until `more` returns None.
    """

    def __init__(
        self, exchange: Exchange, route: Route, options: SendOptions, first: Inputs, more: Callable[[], Inputs | None]
    ) -> None:
        self.form = Form.OTHER
        self.emitted: list[Ending] = []
        """The results of the route's reduction, if it has one."""
        self.own_ids = 0
        """The number of messages that needed individual id metadata because their sequence numbers follow a gap."""
        self._exchange = exchange
        self._fed = 0
        self._sequences: dict[int, int] = {}
        """Maps the index of each unfinished message in this segment to its sequence number in the named job. The keys
        are in ascending order.
        """
        self._metadata: dict[int, bytes] = {}
        self._runner = runner = options.runner(exchange.core, self._payloads(first, more), route)
        runner.message_metadata = self._pop_metadata
        self._numbering = _numbering(first, 0)
        if self._numbering is not None:
            runner.metadata = encode_metadata(options.headers, id=self._numbering[0], id_offset=self._numbering[1])

    @property
    def lead(self) -> int:
        """The number of messages that have been queued since the oldest unfinished one, including that message."""
        with self._exchange.changed:
            return self._fed - next(iter(self._sequences), self._fed)

    def run(self, on_endings: Callable[[Sequence[int], list[int], list[Ending]], None]) -> None:
        """Run the job until it ends, and report finished messages to `on_endings`.

        The callback receives the messages' indexes in this segment, their sequence numbers in the named job, and their
        results or errors.
        """
        exchange, runner, core = self._exchange, self._runner, self._exchange.core
        signal, wait = core.world.create_signal(), ResultWait(core, runner, None)
        wait.timeout = None  # a source may be quiet for any length of time
        with exchange.changed:
            exchange.on_stop.add(signal.set)
        try:
            # Start reading the results now, so that closing the client cancels the job instead of waiting for it.
            runner.pop_chunk()
            core.start_job(runner, signal.set)
            while chunk := self._pop() or run_steps(wait.wait_for(signal.set, self._pop), signal):
                self._deliver(chunk, on_endings)
            if (error := wait.take_error()) is not None:
                raise error
            if core.is_closed:
                raise client_closed_error()
        finally:
            with exchange.changed:
                exchange.on_stop.discard(signal.set)
            with suppress(ClientClosed):
                runner.stop()
            if scope := runner.take_scope():
                error = sys.exception()
                raise_if(complete(scope.leave(None if isinstance(error, JobStopped) else error)))

    def _pop(self) -> Chunk | None:
        if self._exchange.is_stopping:
            raise JobStopped
        return self._runner.pop_chunk()

    def _deliver(self, chunk: Chunk, on_endings: Callable[[Sequence[int], list[int], list[Ending]], None]) -> None:
        indexes, payloads, statuses = chunk
        if statuses is not None and Status.CANCELLED in statuses:
            raise client_closed_error()  # these messages stay unfinished
        if isinstance(indexes, ReducedIndexes):
            self.emitted += endings_of(chunk, self._runner.route)
        else:
            with self._exchange.changed:
                sequences = list(map(self._sequences.pop, indexes))
            on_endings(indexes, sequences, endings_of((sequences, payloads, statuses), self._runner.route))
        self._runner.report_chunk(chunk)

    def _payloads(self, inputs: Inputs | None, more: Callable[[], Inputs | None]) -> Iterator[bytes]:
        engine, route = self._runner.engine, self._runner.route
        assert engine is not None, "only open jobs are read"
        takes, self.form = engine.directory.declared(route[0]).takes, form_of_results(engine.directory, route)
        while inputs is not None:
            numbering = _numbering(inputs, self._fed)
            if numbering is None:
                self._metadata.update(zip(count(self._fed), (encode_metadata(id=id) for id in inputs.ids)))
            elif numbering != self._numbering:
                shared = encode_metadata(id=numbering[0], id_offset=numbering[1])
                self._metadata.update(dict.fromkeys(range(self._fed, self._fed + len(inputs.ids)), shared))
                self.own_ids += len(inputs.ids)
            with self._exchange.changed:
                self._sequences.update(zip(count(self._fed), inputs.sequences))
                self._fed += len(inputs.sequences)
            yield from inputs.payloads_as(takes)
            inputs = more()

    def _pop_metadata(self, indexes: range) -> list[bytes] | None:
        own = self._metadata
        return [own.pop(index, b"") for index in indexes] if own else None


def _numbering(inputs: Inputs, index: int) -> tuple[str, int] | None:
    """Return a prefix and an offset from which servers can compute the messages' ids, or None if there are none.

    Each id is the prefix followed by the sum of the offset and the message's index in the job. The first message is
    sent at `index`.
    """
    ids = inputs.ids
    if isinstance(ids, NumberedIds) and isinstance(ids.sequences, range):
        return ids.prefix, ids.sequences.start - index
    return None


def send(exchange: Exchange, options: SendOptions, route: Route, inputs: Inputs) -> tuple[list[Ending], Form]:
    """Send a batch of messages and wait for their results, as described in `FlowJob.send`."""
    by_index: dict[int, Ending] = {}
    segment = Segment(exchange, route, options, inputs, lambda: None)
    segment.run(lambda indexes, _, endings: by_index.update(zip(indexes, endings, strict=True)))
    return [by_index.get(index, ()) for index in range(len(inputs.payloads))], segment.form


def send_all(exchange: Exchange, options: SendOptions, route: Route, can_rotate: bool) -> None:
    """Send a named job's inputs along a stateless route as they arrive, and record each outcome immediately."""
    inputs = exchange.take()
    if inputs is None:
        return

    def more() -> Inputs | None:
        is_due = max(segment.lead, segment.own_ids) >= ROTATE_AFTER
        if not (can_rotate and is_due and exchange.threads["flow"] < MAX_SEGMENTS):
            return exchange.take()
        exchange.spawn("flow", partial(send_all, exchange, options, route, can_rotate))
        return None

    segment = Segment(exchange, route, options, inputs, more)
    segment.run(lambda _, sequences, endings: exchange.record(Progress(sequences, endings, form=segment.form)))


def reduce_all(exchange: Exchange, options: SendOptions, route: Route, prefix: str) -> None:
    """Send a named job's inputs along a route that has a `ReduceServer`.

    The partial results of the reduction exist only in memory. No message is therefore recorded as finished until the
    whole reduction is, and a restart sends all the messages again.
    """
    inputs = exchange.take()
    if inputs is None:
        return
    taken = [inputs.sequences]
    ended: dict[int, Ending] = {}

    def more() -> Inputs | None:
        following = exchange.take()
        taken.append(() if following is None else following.sequences)
        return following

    segment = Segment(exchange, route, options, inputs, more)
    segment.run(lambda _, sequences, endings: ended.update(zip(sequences, endings, strict=True)))
    for ending in segment.emitted:
        if isinstance(ending, PalmError):
            raise ending
    results = [result for ending in segment.emitted for result in results_of(ending)]
    emitted = [(f"{prefix}reduced.{exchange.commits}.{index}", result) for index, result in enumerate(results)]
    sequences = [sequence for group in taken for sequence in group]
    exchange.record(Progress(sequences, [ended.get(one, ()) for one in sequences], emitted, segment.form))
