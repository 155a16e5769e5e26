"""Executes requests from functions written in other languages: calls to other servers, and store operations.

The Python instance that hosts such a function makes these requests on its behalf.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from palm.client.steps import Steps, Wake
from palm.client.store import AsyncStore, AsyncStoreSession, Store, Version, changes_in
from palm.core.store_data.protocol import counter_of
from palm.errors import BadRequest, DeadlineExpired, PalmError, StoreRefused
from palm.runtime.user_code.envelope import CURRENT
from palm.server import nested
from palm.wire.worker import Found, FunctionRequest, RequestKind, answer, refusal

log = logging.getLogger("palm.server")


async def answered(server: object, ask: FunctionRequest) -> bytes:
    """Execute a request as a Python function of `server` would, and return the encoded reply."""
    try:
        if (work := CURRENT.get()) is not None and work.expires is not None and work.now() >= work.expires:
            raise DeadlineExpired(f"{ask.key} was not requested: the deadline of the current message has passed")
        if ask.op == RequestKind.CALL:
            result = await nested.acall(server, ask.key, ask.value, None, ask.timeout_s, ask.headers)
            return answer(ask.number, call_result(result))
        store = nested.astore(server)
        store._operations.timeout = min(filter(None, (ask.timeout_s, store._operations.timeout)), default=None)
        return answer(ask.number, await _execute(store, ask))
    except PalmError as error:
        return refusal(ask.number, error)
    except Exception as error:  # always reply, or the requesting function would wait forever
        log.exception("%s failed for a function", ask.op.name)
        return refusal(ask.number, PalmError(f"PALM failed: {type(error).__name__}: {error}"))


def call_result(result: bytes | None) -> Found:
    return Found([result or b""], total=int(result is None))


def execute_blocking(store: Store, ask: FunctionRequest) -> Found:
    """Execute a store request with a blocking store, for the simulator."""

    async def perform(steps: Callable[[Wake], Steps[object]]) -> object:
        return store._run_steps(steps)

    try:
        _execute(AsyncStore(store._operations, perform), ask).send(None)
    except StopIteration as done:
        found: Found = done.value
        return found
    raise AssertionError("the coroutine never suspends, because its store blocks instead")


async def _execute(store: AsyncStore, ask: FunctionRequest) -> Found:
    if ask.session:
        store = store.session(ask.session, ttl=ask.session_ttl_s)
    match ask.op:
        case RequestKind.GET:
            value = await store.get(ask.key)
            return Found([] if value is None else [value])
        case RequestKind.SET:
            return Found([(await store.set(ask.value, ask.key or None, ttl=ask.ttl_s)).encode()])
        case RequestKind.COMPARE_AND_SET:
            return Found(total=int(await store.compare_and_set(ask.key, ask.expected, ask.value, ttl=ask.ttl_s)))
        case RequestKind.INCREMENT:
            if (amount := counter_of(ask.value)) is None:
                raise StoreRefused(f"the amount to add to {ask.key!r:.200} is not a signed 64-bit integer")
            return Found([b"%d" % await store.increment(ask.key, amount, ttl=ask.ttl_s)])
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
