"""Executes requests from functions written in other languages: calls to other servers, and store operations.

The Python instance that hosts such a function makes these requests on its behalf.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from palm.core.store_data.protocol import parse_counter
from palm.errors import BadRequest, DeadlineExpired, PalmError, StoreRefused, with_definite
from palm.messaging.steps import Steps, Wake
from palm.messaging.store.handles import AsyncStore, AsyncStoreSession, Store, Version, changes_in
from palm.runtime.user_code.envelope import CURRENT
from palm.runtime.user_code.scope import complete
from palm.server import nested
from palm.wire.worker import encode_answer, encode_refusal
from palm.wire.worker_messages import FunctionRequest, RequestKind, RequestResult

log = logging.getLogger("palm.server")


async def execute_request(server: object, request: FunctionRequest) -> bytes:
    """Execute a request on behalf of `server`, in the same way as if one of the server's Python functions had made the
    request. Return the encoded reply.
    """
    try:
        if (work := CURRENT.get()) is not None and work.time_left()[0] == 0:
            text = f"{request.key} was not requested: the deadline of the current message has passed"
            raise with_definite(DeadlineExpired(text), True)
        if request.op == RequestKind.CALL:
            result = await nested.acall(
                server,
                request.key,
                request.value,
                timeout=request.timeout_s,
                headers=request.headers,
                affinity=request.affinity,
            )
            return encode_answer(request.number, call_result(result))
        store = nested.astore(server)
        store._operations.timeout = min(filter(None, (request.timeout_s, store._operations.timeout)), default=None)
        return encode_answer(request.number, await _execute(store, request))
    except PalmError as error:
        return encode_refusal(request.number, error)
    except Exception as error:  # always reply, or the requesting function would wait forever
        log.exception("a function's %s request failed", request.op.name)
        return encode_refusal(request.number, PalmError(f"internal error in PALM: {type(error).__name__}: {error}"))


def call_result(result: bytes | None) -> RequestResult:
    return RequestResult([result or b""], total=int(result is None))


def execute_blocking(store: Store, request: FunctionRequest) -> RequestResult:
    """Execute a store request with a blocking store, for the simulator."""

    async def perform(steps: Callable[[Wake], Steps[object]]) -> object:
        return store._run_steps(steps)

    return complete(_execute, AsyncStore(store._operations, perform), request)  # a blocking store never suspends


async def _execute(store: AsyncStore, request: FunctionRequest) -> RequestResult:
    if request.session:
        store = store.session(request.session, ttl=request.session_ttl_s)
    match request.op:
        case RequestKind.GET:
            value = await store.get(request.key)
            return RequestResult([] if value is None else [value])
        case RequestKind.SET:
            return RequestResult([(await store.set(request.value, request.key or None, ttl=request.ttl_s)).encode()])
        case RequestKind.COMPARE_AND_SET:
            return RequestResult(
                total=int(await store.compare_and_set(request.key, request.expected, request.value, ttl=request.ttl_s))
            )
        case RequestKind.INCREMENT:
            if (amount := parse_counter(request.value)) is None:
                raise StoreRefused(f"the amount to add to {request.key!r:.200} is not a signed 64-bit integer")
            return RequestResult([b"%d" % await store.increment(request.key, amount, ttl=request.ttl_s)])
        case RequestKind.APPEND:
            return RequestResult(total=await store.append(request.value, request.key))
        case RequestKind.DELETE:
            return RequestResult(total=int(await store.delete(request.key)))
        case RequestKind.LIST:
            return RequestResult([key.encode() for key in await store.list(request.key)])
        case RequestKind.NOW:
            return RequestResult(version=await store.now())
        case RequestKind.CHANGES:
            changes, version = await changes_in(store, request.key, Version(*request.after))
            return RequestResult(changes=changes, version=version)
    if not isinstance(store, AsyncStoreSession):
        raise BadRequest("drop deletes all keys of a session, so it cannot be used without a session")
    return RequestResult(total=await store.drop())
