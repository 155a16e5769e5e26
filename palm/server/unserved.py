"""Provides an in-memory store and a placeholder message for server objects that unit tests instantiate directly,
without a cluster.

The in-memory store uses the same state machine and the same `Store` class as production, so it has the same limits and
raises the same errors.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import Stage
from palm.core.store.key_value import StoreContent
from palm.core.store_data.protocol import WRITES, Code, Op, Reply, StoreRequest
from palm.core.store_data.rows import LogEntry, Position
from palm.messaging.async_signal import AsyncSignal, arun_steps
from palm.messaging.core import ClientCore
from palm.messaging.steps import Steps, Wake, run_steps
from palm.messaging.store.handles import RETRY_INTERVAL_S, AsyncStore, Store, StoreOperations
from palm.runtime.user_code.envelope import CURRENT, Envelope, Work
from palm.runtime.user_code.process_context import MEMORY_STORE, is_served
from palm.wire.store import read_request, write_reply

_JOB = JobId(Peer("test"), 0, 0)


def is_under_test(server: object) -> bool:
    """Whether a unit test is using the server object directly: PALM is not serving the object, and no message is being
    processed.
    """
    return CURRENT.get() is None and not is_served(server)


def message() -> Envelope:
    header = Header(_JOB, (Stage("test", "test"),), 0, session="test")
    return Envelope(Work(Batch(header, 0, [0], [b""]), None, time.monotonic_ns), 0)


def store(server: object) -> Store:
    return Store(_operations(server), _run_steps)


def astore(server: object) -> AsyncStore:
    return AsyncStore(_operations(server), _run_steps_async)


def store_version(server: object) -> int:
    """Return the number of writes to a server object's in-memory store."""
    core: _MemoryCore | None = getattr(server, "__dict__", {}).get(MEMORY_STORE)
    return 0 if core is None else core._replica.version


def _operations(server: object) -> StoreOperations:
    if MEMORY_STORE not in vars(server):
        vars(server).setdefault(MEMORY_STORE, _MemoryCore())
    return StoreOperations(cast(ClientCore, vars(server)[MEMORY_STORE]), "test", "", None)  # duck-typed ClientCore


class _MemoryCore:
    """An in-memory substitute for the network client (`ClientCore`) that a `Store` uses."""

    timeout = None

    def __init__(self) -> None:
        self._replica = StoreContent.empty(epoch=1)
        self._lock = threading.Lock()

    def connect(self, wake: Wake) -> Steps[SimpleNamespace]:
        yield from ()
        return SimpleNamespace(host=SimpleNamespace(now=time.monotonic_ns))

    def call(self, wake: Wake, route: str, payload: bytes, timeout: float) -> Steps[bytes]:
        request = read_request(payload)
        now_ms = time.time_ns() // 1_000_000
        if request.ttl is not None:
            request = request._replace(ttl=request.ttl._replace(start_ms=now_ms))
        with self._lock:
            while removal := self._replica.next_removal(now_ms):
                self._write(removal)
            reply = self._write(request) if request.op in WRITES else self._replica.read(request)
        if request.op == Op.WATCH and request.epoch and not reply.changes:
            yield RETRY_INTERVAL_S
        return write_reply(reply)

    def _write(self, request: StoreRequest) -> Reply:
        if reason := self._replica.rejection_reason(request):
            return Reply(Code.REFUSED, reason)
        version = self._replica.version + 1
        return self._replica.apply(LogEntry(Position(1, version), request, _JOB, version, floor=version))[0]


def _run_steps(steps: Callable[[Wake], Steps[Any]]) -> Any:
    signal = threading.Event()
    return run_steps(steps(signal.set), signal)


async def _run_steps_async(steps: Callable[[Wake], Steps[Any]]) -> Any:
    signal = AsyncSignal()
    return await arun_steps(steps(signal.set), signal)
