"""Answers a function's store reads without a message, if its own process holds the store's primary."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from palm.core.route import RouteText
from palm.core.store_data.protocol import FUNCTION, Op, Reply, StoreRequest
from palm.messaging.options import CallSpec
from palm.messaging.steps import Steps, Wake
from palm.messaging.stopwatch import POLL_INTERVAL_S
from palm.runtime.user_code.process_context import LocalStore, ProcessContext
from palm.wire.store import read_request, write_reply


class LocalReads:
    """Wraps `call`, the function through which a server's client sends every call and store operation.

    A read that the primary cannot answer at once is sent like any other, and waits there.
    """

    def __init__(self, context: ProcessContext, call: Callable[..., Steps[Any]]) -> None:
        self._context = context
        self._call = call
        self._route = f"{context.server}.{FUNCTION}"

    def call(self, wake: Wake, route: RouteText, payload: Any, spec: CallSpec, max_unbatched: int = 1) -> Steps[Any]:
        store = self._context.local_store
        if route == self._route and store is not None and store.is_primary():
            request = read_request(payload)
            if request.op is Op.GET and (reply := (yield from _read(store, request, wake))) is not None:
                return write_reply(reply)
        return (yield from self._call(wake, route, payload, spec, max_unbatched))


def _read(store: LocalStore, request: StoreRequest, wake: Wake) -> Steps[Reply | None]:
    replies: list[Reply | None] = []

    def read() -> None:
        replies.append(store.read(request))
        wake()

    is_waiting = store.hand_over(read)
    while is_waiting and not replies:
        is_waiting = yield POLL_INTERVAL_S  # after that time, the ordinary request applies the timeout
    return replies[0] if replies else None
