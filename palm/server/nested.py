"""Calls, tasks and store operations made from inside a server function.

Each server process has one client for these requests, created on first use. A call inherits the headers, trace id,
priority and remaining deadline of the message being processed, and is told if that message is cancelled meanwhile.
"""

from __future__ import annotations

import asyncio
import inspect
import weakref
from functools import partial
from typing import Any, Callable, Mapping, TypedDict

from palm.client.aclient import AsyncClient
from palm.client.client import Client
from palm.core.client.window import WINDOW
from palm.core.limits import MAX_PAYLOAD_BYTES, WINDOW_BYTES
from palm.core.route import RouteText, Stage, parse_route
from palm.errors import BadRequest, DeadlineExpired, JobCancelled, with_definite
from palm.messaging.calls.caller import CALL_TIMEOUT_S
from palm.messaging.core import ClientCore
from palm.messaging.middleware import Headers
from palm.messaging.origin import Origin
from palm.messaging.store.handles import AsyncStore, Store, StoreOperations
from palm.runtime.user_code.declarations.functions import method_name_for
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.process_context import ProcessContext, context_of
from palm.runtime.user_code.python_internals import current_task, is_handling_cancellation
from palm.runtime.user_code.scope import complete
from palm.server.call_limits import ORIGIN, CallLimit
from palm.server.cancellation import (
    BlockingWait,
    StreamWait,
    options_for,
    request_if_awaited,
    waiters_of,
    warn_of_interruption,
)
from palm.server.local_reads import LocalReads
from palm.server.store_origin import Origins
from palm.tasks.requests import TaskOptions
from palm.wire.metadata import metadata_of

REFUSAL_PAUSE_S = 0.01
"""How long a coroutine's refused call takes, so that a loop with a bare `except` cannot block the event loop."""


class NestedCallOptions(TypedDict, total=False):
    """The options of a server's `call` and `remote` that do not affect the result type."""

    timeout: float | None
    headers: Headers
    affinity: str | None


class Nested:
    """The blocking client and the asyncio client of one server process, which share one connection."""

    def __init__(self, context: ProcessContext) -> None:
        self.core = new_core(context, "handlers")
        self.core.find_origin = ORIGIN.get
        self.core.call = LocalReads(context, self.core.call).call
        self.client = Client.of(self.core)
        self.aclient = AsyncClient.of(self.core)
        self.origins = Origins()

    def may_be_at_most_once(self, stage: Stage) -> bool:
        engine = self.core.engine
        return engine is None or not engine.directory.is_listed(stage.server) or engine.directory.is_at_most_once(stage)

    def stop(self, stopped: Callable[[], None]) -> None:
        if self.core.close():
            self.core.world.stop(stopped)
        else:
            stopped()


def new_core(context: ProcessContext, name: str) -> ClientCore:
    """Create an unconnected client in a server's process."""
    return ClientCore(
        context.world(name),
        timeout=None,
        ready_timeout=None,
        window=WINDOW,
        window_bytes=WINDOW_BYTES,
        max_payload_bytes=MAX_PAYLOAD_BYTES,
        journal=context.journal,
        namespace=context.namespace,
    )


def nested(server: object) -> Nested:
    """Return the `Nested` object of the process that runs this server object. `Nested` holds the PALM clients through
    which the server calls other servers and accesses the store.
    """
    return context_of(server).get_or_create(Nested, Nested)


def blocking_client(server: object, method: str, remedy: str = "") -> Client:
    """Return the process's `Client`, for the server's `method`.

    Raises BadRequest if that would stall the event loop of an `async def` function. A thread that the function started
    with `asyncio.to_thread` works on the same message, but does not run the loop and is therefore allowed to block.
    """
    work = CURRENT.get()
    if work is not None and work.awaits and asyncio._get_running_loop() is not None:
        remedy = remedy or f"`self.a{method}`"
        raise BadRequest(f"self.{method} would block the event loop in an async function: use {remedy}")
    return nested(server).client


def async_client(server: object) -> AsyncClient:
    return nested(server).aclient


def call(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    client = blocking_client(server, "call", "`await self.acall(...)`, or `self.aremote` in place of `self.remote`")
    end_wait, end_call = _prepare_call(server, route, options), _begin_call(server, route)
    try:
        result = client.call(route, payload, **options)
    except BaseException as error:  # re-raised
        end_call(error)
        complete(_before_raising, ORIGIN.get(), error)
        raise
    finally:
        if end_wait is not None:
            end_wait()
    end_call(None)
    return result


async def acall(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    try:
        end_wait = _prepare_call(server, route, options)
    except JobCancelled:
        await asyncio.sleep(REFUSAL_PAUSE_S)
        raise
    end_call = _begin_call(server, route)
    try:
        result = await async_client(server).call(route, payload, **options)
    except BaseException as error:  # re-raised
        end_call(error)
        await _before_raising(ORIGIN.get(), error)
        raise
    finally:
        if end_wait is not None:
            end_wait()
    end_call(None)
    return result


def stream(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    client = blocking_client(server, "remote")
    return _start_stream(server, client, route, payload, options)


def astream(server: object, route: RouteText, payload: Any, **options: Any) -> Any:
    return _start_stream(server, async_client(server), route, payload, options)


def _start_stream(server: object, client: Any, route: RouteText, payload: Any, options: dict[str, Any]) -> Any:
    _begin_call(server, route)(None)  # a stream counts as run, whatever its outcome

    def on_interrupt() -> None:
        if (job := weak_job()) is not None:
            job.cancel()

    def on_change() -> None:
        if end_wait is not None and (job := weak_job()) is not None and job.has_ended:
            end_wait()

    end_wait = _prepare_call(server, route, options, on_interrupt)
    results = client.stream(route, payload, **options)
    job = results._reader.job
    weak_job = weakref.ref(job)  # the job holds these callbacks, and a cycle would keep its payload
    if (work := CURRENT.get()) is not None:
        job.origin.on_error = partial(_on_stream_error, work, work.index)
    job.watch(on_change)
    return results


def _prepare_call(
    server: object, route: RouteText, options: dict[str, Any], on_interrupt: Callable[[], None] | None = None
) -> Callable[[], object] | None:
    """Add what a call inherits from the message being processed to its `options`, and set its origin.

    If a coroutine function waits for the call, returns the function that ends the wait. Raises DeadlineExpired if the
    user has set a deadline for the message, and it has passed, and JobCancelled if the function has no time left.
    """
    if (work := CURRENT.get()) is None:
        ORIGIN.set(None)
        return None
    batch, invocation = work.batch, work.invocation
    if batch.metadata or batch.header.metadata or batch.header.trace:
        options["headers"], options["trace"] = _inherited_metadata(work, options.get("headers"))
    deadline_s, patience_s = work.time_left()
    if deadline_s == 0:
        text = f"{parse_route(route)[0]} was not called: the deadline of the current message has passed"
        raise with_definite(DeadlineExpired(text), True)
    options["deadline"], options["priority"] = deadline_s, batch.header.effective_priority // 2
    # Once the caller has stopped waiting, only the call's own timeout limits it.
    ORIGIN.set(
        origin := Origin(batch.header.target.function, patience_s if deadline_s is None and patience_s else None)
    )
    if work.is_generating or work.idle_timer is not None:
        origin.must_finish = work.has_idled_out
    if invocation is None:
        return None
    function_options = options_for(server, work)
    cancellable = function_options.cancellable
    is_later = invocation.is_cancelled(work.index) or invocation.is_requested(work.index)
    task = None
    if work.awaits and (loop := asyncio._get_running_loop()) is not None:
        task, work.loop = current_task(), work.loop or loop
    is_stream, is_generator = on_interrupt is not None, batch.header.early and _is_generator(server, work)
    origin.limit = limit = CallLimit(
        work, work.index, function_options, work.now(), is_later, is_stream, is_generator, task
    )
    if not limit.allows_start(origin):
        reason = "the reader of this stream has left" if is_generator else "the current message has timed out"
        text = f"{parse_route(route)[0]} was not called: {reason}"
        raise with_definite(JobCancelled(text), True)
    if is_later:
        if not (work.awaits or work.is_in_final_grace or cancellable):
            origin.watch = wait = BlockingWait(cancellable, work, invocation, work.index, is_later=True)
            origin.must_finish = wait.must_finish
        return None
    if work.awaits and asyncio._get_running_loop() is not None:
        if on_interrupt is not None:
            return work.begin_wait(StreamWait(work, origin).request_if_awaited, on_interrupt)
        return work.begin_wait(partial(request_if_awaited, work, origin, current_task()))
    origin.watch = BlockingWait(cancellable, work, invocation, work.index, is_later=False)
    if work.awaits and cancellable is None:
        return work.begin_wait(partial(request_if_awaited, work, origin, None))
    return None


def _is_generator(server: object, work: Work) -> bool:
    if work.awaits:
        return work.busy_checks is not None
    method: Any = getattr(server, method_name_for(work.batch.header), None)
    return inspect.isgeneratorfunction(inspect.unwrap(method))


def _begin_call(server: object, route: RouteText) -> Callable[[BaseException | None], None]:
    """Add a call to those of the current message, and return the function that takes the call's error, or None."""
    if (work := CURRENT.get()) is None:
        return lambda error: None
    calls = work.calls_of(work.index)
    token, index = calls.begin(parse_route(route), nested(server).may_be_at_most_once), work.index
    is_awaited = None if work.busy_checks is None else _watch_generators_call(work.busy_checks)

    def end(error: BaseException | None) -> None:
        calls.end(token, error)
        if work.busy_checks is not None:
            work.busy_checks.discard(is_awaited)
        if work.is_idle_cancelled and isinstance(error, asyncio.CancelledError):
            warn_of_interruption(work)
        _note_cancellation(work, index, error)

    return end


def _watch_generators_call(busy_checks: set[Callable[[Any], object]]) -> Callable[[Any], object]:
    """Add the check that says whether an asynchronous generator is waiting for the current call, and return it."""
    task = None if asyncio._get_running_loop() is None else current_task()
    busy_checks.add(is_awaited := partial(waiters_of, ORIGIN.get(), task))
    return is_awaited


def _note_cancellation(work: Work, index: int, error: BaseException | None) -> None:
    """Treat a `JobCancelled` as a request that the function has seen: it may catch it, and return a partial result."""
    if isinstance(error, JobCancelled) and work.invocation is not None:
        work.invocation.mark_seen(index)
        if work.busy_checks is not None:
            work.busy_checks.add(is_handling_cancellation)


async def _on_stream_error(work: Work, index: int, origin: Origin, error: BaseException) -> None:
    _note_cancellation(work, index, error)
    await _before_raising(origin, error)


async def _before_raising(origin: Origin | None, error: BaseException) -> None:
    if isinstance(error, JobCancelled) and origin is not None and origin.before_cancelled is not None:
        await origin.before_cancelled()


def store(server: object) -> Store:
    """Return a blocking handle on the server's own store."""
    return Store(
        _store_operations(server),
        lambda steps: blocking_client(server, "store", "`await self.astore...`")._run_steps_inline(steps),
    )


def astore(server: object) -> AsyncStore:
    """Return an asyncio handle on the server's own store."""
    return AsyncStore(_store_operations(server), async_client(server)._run_steps)


def _store_operations(server: object) -> StoreOperations:
    clients = nested(server)
    attach = partial(clients.origins.attach, server)
    return StoreOperations(clients.core, context_of(server).server, "", _store_timeout(), attach)


def _store_timeout() -> float | None:
    """Return the seconds that a store operation may take: until the current message's deadline, but at least 1 ms.

    A caller's timeout can only extend the default, because it must not stop a function between two writes.
    """
    deadline_s, patience_s = (None, None) if (work := CURRENT.get()) is None else work.time_left()
    if deadline_s is not None:
        return max(0.001, deadline_s)
    return None if patience_s is None else max(patience_s, CALL_TIMEOUT_S)


def task_options(options: TaskOptions) -> TaskOptions:
    """Return a task's `options` with the headers and trace id that it inherits from the message being processed."""
    if (work := CURRENT.get()) is None:
        return options
    headers, trace = _inherited_metadata(work, options.get("headers"))
    return options | {"headers": headers, "trace": options.get("trace") or trace}


def _inherited_metadata(work: Work, headers: Headers) -> tuple[Headers, bytes]:
    """Return the headers and the trace id for a call that a server function makes. The headers are the current
    message's headers merged with the argument `headers`, and the trace id is the current message's trace id.

    A batch function handles messages from several callers at once. Calls made by a batch function inherit only the
    headers that are equal in all messages of the batch. This rule ensures that one caller's credentials are never used
    on behalf of another caller.
    """
    metadata = metadata_of(work.batch, work.index)
    inherited = metadata.headers
    for other in work.together if inherited else ():
        other_headers = metadata_of(other.batch, other.index).headers
        inherited = {name: value for name, value in inherited.items() if other_headers.get(name) == value}
    if inherited and (headers is None or isinstance(headers, Mapping)):  # the client raises an error for other types
        headers = {**inherited, **(headers or {})}
    return headers, metadata.trace
