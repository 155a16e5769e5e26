"""Executes requests from functions written in other languages: calls to other servers, and store operations.

The Python instance that hosts such a function makes these requests on its behalf.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from palm.client.client_core import Steps, Wake
from palm.client.store import AsyncStore, AsyncStoreSession, Operations, Store, Version, changes_in
from palm.errors import BadRequest, DeadlineExpired, PalmError
from palm.runtime.user_code.process_context import ProcessContext
from palm.server.nested import Nested
from palm.wire.worker import Found, FunctionRequest, RequestKind, answer, refusal

log = logging.getLogger("palm.server")


async def answered(inside: ProcessContext, ask: FunctionRequest) -> bytes:
    """Execute a request and return the encoded reply for the worker process."""
    try:
        if ask.left_s is not None and ask.left_s <= 0:
            raise DeadlineExpired(f"{ask.key} was not requested: the deadline of the current message has passed")
        own = inside.keep(Nested, Nested)
        if ask.op == RequestKind.CALL:
            result = await own.aclient.call(
                ask.key, ask.value, timeout=ask.timeout_s, deadline=ask.left_s, trace=ask.trace
            )
            return answer(ask.number, Found([result or b""]))
        limits = [one for one in (ask.timeout_s, ask.left_s) if one is not None]
        store = AsyncStore(Operations(own.core, inside.server, "", min(limits, default=None)), own.aclient.perform)
        return answer(ask.number, await _execute(store, ask))
    except PalmError as error:
        return refusal(ask.number, error)
    except Exception as error:  # without a reply, the function would wait forever
        log.exception("%s failed for a function", ask.op.name)
        return refusal(ask.number, PalmError(f"PALM failed: {type(error).__name__}: {error}"))


def execute_blocking(store: Store, ask: FunctionRequest) -> Found:
    """Execute a store request with a blocking store, for the simulator."""

    async def perform(steps: Callable[[Wake], Steps[object]]) -> object:
        return store._perform(steps)

    try:
        _execute(AsyncStore(store._operations, perform), ask).send(None)
    except StopIteration as done:
        found: Found = done.value
        return found
    raise AssertionError("the coroutine never suspends, because its store blocks instead")


async def _execute(store: AsyncStore, ask: FunctionRequest) -> Found:
    if ask.session:
        store = store.session(ask.session)
    match ask.op:
        case RequestKind.GET:
            value = await store.get(ask.key)
            return Found([] if value is None else [value])
        case RequestKind.SET:
            return Found([(await store.set(ask.value, ask.key or None)).encode()])
        case RequestKind.APPEND:
            return Found(total=await store.append(ask.value, ask.key))
        case RequestKind.DELETE:
            return Found(total=int(await store.delete(ask.key)))
        case RequestKind.LIST:
            return Found([key.encode() for key in await store.list(ask.key)])
        case RequestKind.NOW:
            return Found(version=await store.now())
        case RequestKind.CHANGES:
            changes, version = await changes_in(store, ask.key, Version(*ask.after))
            return Found(changes=changes, version=version)
    if not isinstance(store, AsyncStoreSession):
        raise BadRequest("only the keys of a session can be dropped together")
    return Found(total=await store.drop())
