"""Makes psycopg 3 and psycopg2 wait for their sockets in simulated time.

Drivers that use Python's sockets, such as asyncpg and pg8000, need nothing here.
"""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from select import POLLIN, POLLOUT
from typing import Any

from palm.sim.kernel import NANOSECONDS
from palm.sim.libraries import psycopg, psycopg2
from palm.sim.services.postgres.bridge import Bridge, Bridges, poll_descriptor
from palm.sim.services.service import Service
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.unsupported.refusals import EARLIER_POSTGRES, POSTGRES, lifted
from palm.sim.user_code.unsupported.refused_calls import refusal

MAX_TEST_WAIT_S = 600.0
"""How long a statement of the test itself may wait, in simulated time. Nothing else would end such a wait."""

Steps = Generator[Any, Any, Any]
"""One of psycopg's I/O generators. It yields the events that it needs, with the descriptor while it is connecting."""

_READ, _WRITE = 1, 2  # psycopg's flags


class Drivers:
    """Routes the libpq connections to one simulated service through the simulator, until `patches` are restored."""

    def __init__(self, bridges: Bridges, service: Service, patches: Patches) -> None:
        self._bridges = bridges
        self._service = service
        self._thread = threading.current_thread()
        lifted.add(POSTGRES)
        patches.undo.append(partial(lifted.discard, POSTGRES))
        with suppress(ImportError):
            self._timeout_error = psycopg.replace_waits(self._run, self._run_async, patches)
        with suppress(ImportError):
            psycopg2.replace_waits(self._run, patches)

    def _run(self, steps: Steps, fileno: int | None, interval: float = 0.0, timeout: float | None = None) -> Any:
        waits, ready = self._waits(steps, fileno, interval, timeout), None
        while True:
            try:
                descriptor, bridge, events, timeout_s = waits.send(ready)
            except StopIteration as stop:
                return stop.value
            ready = bridge.wait(events, timeout_s) if bridge else poll_descriptor(descriptor, events, timeout_s)

    async def _run_async(
        self, steps: Steps, fileno: int | None, interval: float = 0.0, timeout: float | None = None
    ) -> Any:
        if current_process() is None:  # the test's own event loop is a real one
            return self._run(steps, fileno, interval, timeout)
        waits, ready = self._waits(steps, fileno, interval, timeout), None
        while True:
            try:
                _, bridge, events, timeout_s = waits.send(ready)
            except StopIteration as stop:
                return stop.value
            ready = await bridge.wait_async(events, timeout_s)

    def _waits(self, steps: Steps, fileno: int | None, interval: float, timeout: float | None) -> Steps:
        """Drive a generator of psycopg. Yields what to wait for, and receives the `poll` events that occurred."""
        kernel = self._service.kernel
        began_ns = kernel.now
        # The first step already sends the statement, so a real connection must be refused before it. One that has hung
        # up, as those of an earlier simulation have, can send nothing, and its pool may only be tidying it up.
        if fileno is not None and not poll_descriptor(fileno, 0, 0):
            self._bridge_of(fileno, is_connecting=False)
        try:
            wanted = next(steps)
            while True:
                descriptor, flags = wanted if fileno is None else (fileno, wanted)
                bridge = self._bridge_of(descriptor, is_connecting=fileno is None)
                events = POLLIN * bool(flags & _READ) | POLLOUT * bool(flags & _WRITE)
                remaining_s = interval if timeout is None else timeout - (kernel.now - began_ns) / NANOSECONDS
                # Every wait takes some time, because psycopg 3.2 polls until its deadline has passed.
                ready = yield descriptor, bridge, events, max(1e-6, min(interval, remaining_s))
                began_ns -= round(interval * NANOSECONDS) if bridge is None and not ready else 0  # real time passed
                wanted = steps.send(_READ * bool(ready & ~POLLOUT) | _WRITE * bool(ready & POLLOUT))
                waited_s = (kernel.now - began_ns) / NANOSECONDS
                if timeout is not None and waited_s >= timeout:
                    raise self._timeout_error("wait timeout expired")
                if waited_s > MAX_TEST_WAIT_S and current_environment() is None:
                    raise AssertionError(
                        f"the test's own statement has waited for {MAX_TEST_WAIT_S:g} simulated seconds"
                    )
        except StopIteration as stop:
            return stop.value

    def _bridge_of(self, descriptor: int, *, is_connecting: bool) -> Bridge | None:
        """Return a socket's bridge. Only the test may use a socket without one.

        Such a socket leads to another server, or was opened by one of the test's real threads, such as a pool's.
        """
        bridges, environment = self._bridges, current_environment()
        is_connecting &= environment is not None or threading.current_thread() is self._thread
        bridge = bridges.take_over(descriptor, self._service) if is_connecting else bridges.find(descriptor)
        if bridge is None and environment is not None:
            raise refusal(POSTGRES if is_connecting else EARLIER_POSTGRES, environment.world)
        return bridge
