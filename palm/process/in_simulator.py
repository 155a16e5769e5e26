"""Wraps a program written in a language other than Python as a server class for the simulator.

Each simulated server process runs its functions in a separate real process, which exits when the simulated process
does. Simulated time stops while the real process is working.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from itertools import islice
from typing import Any

from palm.core.backoff import Backoff
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.message import Batch
from palm.errors import PalmError
from palm.net.children.blocking_worker import BlockingWorker, WorkerDied
from palm.ports.child import ChildMessages, Notice
from palm.process.palm_command import environment
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.envelope import CURRENT, Work, all_current
from palm.runtime.user_code.process_context import context_of
from palm.runtime.user_code.results.outcomes import ForeignError, RetriableForeignError
from palm.runtime.user_code.results.routing import RefusedResult
from palm.server.answers import call_result, execute_blocking
from palm.server.other_languages import server_class
from palm.server.servers import RegisteredServer
from palm.sim.host import Host
from palm.sim.user_code import sandbox
from palm.sim.user_code.environment import current_environment
from palm.wire.worker import encode_answer, encode_refusal
from palm.wire.worker_messages import (
    BAD_PAYLOAD,
    CallResults,
    Cancelled,
    FunctionRequest,
    Logged,
    Outcome,
    Progress,
    RequestKind,
    Threw,
    Yielded,
)

STALL_BACKOFF = Backoff(first_ns=1_000_000, max_ns=100_000_000)
"""The polling interval, in simulated time, for a call that is blocked by another call."""


def simulated(command: Sequence[str]) -> type[RegisteredServer]:
    """Start a server program written in another language, and return a Python server class that wraps it. Raises
    BadRequest if the program does not define a server.
    """
    waiting = [BlockingWorker(command, environment())]
    """The worker process that was started to list the program's functions. The first simulated server instance reuses
    this worker process instead of starting a new one.
    """
    plain = server_class(waiting[0].offers)

    def start() -> BlockingWorker:
        return waiting.pop() if waiting else BlockingWorker(command, environment())

    functions = {
        offered.name: _function(getattr(plain, offered.name), start) for offered in waiting[0].offers.functions
    }
    members = {"__module__": "program", "_process": None, "on_stop": _on_stop, **functions}
    return type(plain.__name__, (plain,), members)


def _on_stop(self: Any) -> None:
    if self._process is not None:
        _outside_sandbox(self._process.end)


_on_stop.__module__ = "program"  # hooks defined in PALM's modules are treated as empty defaults


def _function(plain: Callable[..., Any], start: Callable[[], BlockingWorker]) -> Callable[..., Any]:
    """Return a server method that forwards its calls to the real worker process. The returned method has the same name
    and options as the function that is passed as the `plain` argument.
    """
    name = plain.__name__
    concurrent = options_of(plain).shares_process

    def call(server: Any, payloads: tuple[Any, ...]) -> Generator[object, None, Any]:
        context = current_environment()
        assert context is not None and isinstance(context.process, Host), "it runs in a simulated process"
        try:
            if server._process is None:
                server._process = _outside_sandbox(
                    functools.partial(_start_worker, start, context_of(server).server, context.process)
                )
            process, messages = server._process, _messages(payloads)
            number = _outside_sandbox(lambda: process.submit(name, messages, concurrent=concurrent))
            return (
                yield from _run_until_finished(
                    server, context.process, process, number, is_batch=isinstance(payloads[0], list)
                )
            )
        except WorkerDied:
            context.exit()

    @functools.wraps(plain)
    def run(self: Any, *payloads: Any) -> Any:
        results = call(self, payloads)
        try:
            return _prepend(next(results), results)
        except StopIteration as not_streamed:
            return not_streamed.value

    return run


def _prepend(first: object, rest: Generator[object, None, Any]) -> Iterator[object]:
    with closing(rest):
        yield first
        yield from rest


def _start_worker(start: Callable[[], BlockingWorker], server: str, host: Host) -> BlockingWorker:
    process = start()
    host.at_end(process.kill)
    process.begin(server, host.transport.peer, MAX_PAYLOAD_BYTES)
    return process


def _messages(payloads: tuple[Any, ...]) -> list[ChildMessages]:
    """Return the messages of the current call, given the arguments of its function."""
    [first, *others] = payloads
    if others:  # the operands of a reduction
        first = payloads
    elif isinstance(first, int):  # a term
        first = b"%d" % first
    batch = first if isinstance(first, list) else [first]
    return [
        # Omit the message's deadline, because the worker process would measure it in real time instead of simulated
        # time.
        ChildMessages(
            0,
            Batch(
                work.batch.header,
                0,
                [work.batch.sequences[work.index]],
                [payload],
                attempts=[message.attempt],
                tries=message.tries - 1,
                metadata=work.batch.metadata,
            ),
        )
        for work, message, payload in zip(_works(), all_current(), batch, strict=True)
    ]


def _run_until_finished(
    server: RegisteredServer, host: Host, process: BlockingWorker, call: int, *, is_batch: bool
) -> Generator[object, None, Any]:
    """Handle the worker process's requests and log lines until a call ends. If the user's function streams its results,
    this generator yields each result. Otherwise, this generator returns the results when the call ends.
    """
    streamed, stalls, is_closed = 0, 0, False
    while True:
        match _outside_sandbox(lambda: process.next_event(call)):
            case None:
                host.block(STALL_BACKOFF.delay_ns(stalls := stalls + 1))
            case FunctionRequest() as request:
                reply = _answer_request(server, request)
                _outside_sandbox(functools.partial(process.cancel, call, _notice()))
                _outside_sandbox(functools.partial(process.answer, request, reply))
            case Logged() as line:
                if line.mark:
                    server.mark(line.mark)
                else:
                    server.log.log(line.level, "%s", line.text)
            case Progress(fence, stage, value, _, is_read):
                work = _works()[0]
                if is_read:
                    work.resume(work.index)
                elif work.invocation is not None:
                    work.invocation.report_progress(fence, stage, work.checkpoint_of(work.index, value))
            case Yielded() as early if not is_closed:
                streamed += 1
                try:
                    yield early.result
                except GeneratorExit:  # the call must still end before the process can make another
                    is_closed = True
                    _outside_sandbox(lambda: process.cancel(call, Notice.CANCEL))
            case list() if is_closed:
                return None
            case list() as outcomes if is_batch:
                return [_batch_item_result(outcome) for outcome in outcomes]
            case list([outcome]) if streamed:
                yield from islice(_result(outcome) or (), streamed, None)
                return None
            case list([outcome]):
                return _result(outcome)


def _notice() -> Notice:
    """Return what the current function call must be told about its cancellation."""
    work = CURRENT.get()
    assert work is not None and work.invocation is not None, "a message is being handled"
    if work.is_cancelled():
        return Notice.CANCEL
    return Notice.REQUEST if work.invocation.is_requested(work.index) else Notice.NONE


def _works() -> Sequence[Work]:
    """Return the context (`Work`) of each message in the current function call."""
    work = CURRENT.get()
    assert work is not None, "a message is being handled"
    return work.together or [work]


def _batch_item_result(outcome: Outcome) -> Any:
    if isinstance(outcome, CallResults):
        return outcome.results
    try:
        return _result(outcome)
    except (ForeignError, RefusedResult) as error:
        return error


def _outside_sandbox(action: Callable[[], Any]) -> Any:
    """Call `action` outside the simulator's sandbox, so that it can do real I/O."""
    with sandbox.entered(None):
        return action()


def _result(outcome: Outcome) -> Any:
    if isinstance(outcome, Cancelled):
        for work in _works():
            if work.invocation is not None:
                work.invocation.mark_seen(work.index)
        return iter([b""])  # a cancelled message is abandoned at its next result
    if isinstance(outcome, Threw):
        if outcome.kind == BAD_PAYLOAD:
            raise RefusedResult("BAD_REQUEST", "BadPayload", outcome.text)
        raise (RetriableForeignError if outcome.may_retry else ForeignError)(outcome)
    return iter(outcome.results) if isinstance(outcome, CallResults) else outcome


def _answer_request(server: RegisteredServer, request: FunctionRequest) -> bytes:
    """Execute a worker process's request to call a server or use the store, blocking in simulated time.
    `palm.server.answers` does the same in production.
    """
    try:
        if request.op == RequestKind.CALL:
            result = server.call(request.key, request.value, timeout=request.timeout_s, headers=request.headers)
            return encode_answer(request.number, call_result(result))
        return encode_answer(request.number, execute_blocking(server.store, request))
    except PalmError as error:
        return encode_refusal(request.number, error)
