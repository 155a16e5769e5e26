"""Starts a client's `ClientEngine` on first use, and passes work to the I/O thread on which the engine runs."""

from __future__ import annotations

import threading
from math import inf
from typing import Any, Awaitable, Callable

from palm.client.options import check_seconds
from palm.client.steps import Steps, Value, Wake, client_closed_error
from palm.client.stopwatch import POLL_INTERVAL_S
from palm.errors import PalmError, WaitTimeout
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import ClientWorld

OnConnected = Callable[["ClientEngine | None", "PalmError | None"], None]
"""A callback that receives the `ClientEngine` after a successful connection, or the error after a failed one."""


class EngineHandle:
    """Gives any thread access to a client's `ClientEngine`, which may only be used on the I/O thread."""

    def __init__(self, world: ClientWorld) -> None:
        self.world = world
        self.engine: ClientEngine | None = None
        self.is_closed = False
        self._lock = threading.RLock()  # reentrant: garbage collection can close a discarded client at any point
        self._connect_callbacks: list[OnConnected] = []

    def connect(self, wake: Wake, timeout: float | None = None) -> Steps[ClientEngine]:
        """Return the engine, starting it on first use.

        Raises RegistryUnavailable, AuthRefused, or WaitTimeout after `timeout` seconds. After a failure, the next use
        of the client tries to connect again.
        """
        if self.engine is not None and not self.is_closed:
            return self.engine
        outcomes: list[tuple[ClientEngine | None, PalmError | None]] = []

        def on_connected(engine: ClientEngine | None, error: PalmError | None) -> None:
            outcomes.append((engine, error))
            wake()

        self.when_connected(on_connected)
        remaining_s = check_seconds("timeout", timeout) or inf
        while not outcomes:
            wait_s = min(POLL_INTERVAL_S, remaining_s)
            if not (yield wait_s):
                remaining_s -= wait_s
            if outcomes:
                break
            if self.is_closed:
                raise client_closed_error()
            if remaining_s <= 0:  # without a timeout, the registry client's own deadline ends the loop
                raise WaitTimeout(
                    f"no answer from the registry within {timeout:g} s (is etcd running at the address in PALM_ETCD?)"
                )
        engine, error = outcomes[0]
        if engine is None:
            raise error or client_closed_error()
        return engine

    def when_connected(self, callback: OnConnected) -> None:
        """Call `callback` once the client has connected or failed to connect, possibly on the I/O thread."""
        with self._lock:
            if self.is_closed:
                raise client_closed_error()
            engine = self.engine
            is_first_attempt = engine is None and not self._connect_callbacks
            if engine is None:
                self._connect_callbacks.append(callback)
        if engine is not None:
            callback(engine, None)
        elif is_first_attempt:
            try:
                self.world.begin(self._on_connected)
            except BaseException:  # includes Ctrl-C; otherwise the next use would wait forever for this attempt
                self._on_connected(None, None)
                raise

    @property
    def is_connected(self) -> bool:
        return self.engine is not None and not self.is_closed

    def _on_connected(self, engine: ClientEngine | None, error: PalmError | None) -> None:
        with self._lock:
            self.engine = engine
            callbacks, self._connect_callbacks = self._connect_callbacks, []
        for callback in callbacks:
            callback(engine, error)

    def reset_after_fork(self) -> None:
        """Discard the connection in a forked child, because the connection belongs to the parent."""
        self._lock = threading.RLock()
        self.engine, self._connect_callbacks = None, []

    def call_on_io_thread(self, wake: Wake, function: Callable[[], Value]) -> Steps[Value]:
        """Call `function` on the I/O thread and return its value."""
        values: list[Value] = []

        def run() -> None:
            values.append(function())
            wake()

        self.world.submit(run)
        while not values:
            if not (yield POLL_INTERVAL_S) and not values:
                if self.is_closed:
                    raise client_closed_error()
                self.world.submit(wake)  # raises if the I/O thread has stopped; otherwise it is just busy
        return values[0]

    def await_on_io_thread(
        self, wake: Wake, make_coroutine: Callable[[], Awaitable[Value]], timeout_s: float = inf
    ) -> Steps[Value]:
        """Run a coroutine on the I/O thread and return its value, or raise its error."""
        engine = yield from self.connect(wake)
        started_ns = engine.host.now()
        values: list[Value] = []
        errors: list[PalmError] = []
        ended: list[bool] = []

        async def main() -> None:
            try:
                values.append(await make_coroutine())
            except PalmError as error:
                errors.append(error)
            finally:
                ended.append(True)
                wake()

        self.world.submit(lambda: _spawn(engine, main()))
        while not ended:
            remaining_s = timeout_s - (engine.host.now() - started_ns) / 1e9
            if remaining_s <= 0:
                raise WaitTimeout(f"the registry has not answered for {timeout_s:g} s")
            yield min(POLL_INTERVAL_S, remaining_s)  # registry requests have their own deadlines
            if self.is_closed:
                raise client_closed_error()
        if errors:
            raise errors[0]
        return values[0]


def _spawn(engine: ClientEngine, coroutine: Any) -> None:
    engine.host.spawn(coroutine, "client.run")
