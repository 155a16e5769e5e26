"""Runs the code of a simulated HTTP or Redis service in a separate simulated process. In that process, the service's
code may block, and its clocks show simulated time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from palm.sim.host import Host
from palm.sim.user_code import sandbox
from palm.sim.user_code.concurrency.threads import thread_identity
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.executor import UserEnvironment


class _ServiceEnvironment(UserEnvironment):
    def wait(self, waiting: list[Callable[[], None]], limit: int | None) -> None:
        """Block the caller until it is woken or `limit` ns have passed. Other code wakes the caller through a callback
        that this method adds to the list `waiting`.

        If the caller is the test itself, for example in a blocking Redis command, the simulation runs during the wait.
        """
        kernel = self.process.kernel
        if kernel.running:
            super().wait(waiting, limit)
            return
        woken: list[None] = []
        waiting.append(lambda: woken.append(None))
        with outside_user_code():
            kernel.run_until(lambda: bool(woken), kernel.now + (_LONGEST_WAIT_NS if limit is None else limit))
        if limit is None and not woken:
            raise AssertionError("the test has waited for a simulated service for an hour of simulated time")


_LONGEST_WAIT_NS = 3600 * 1_000_000_000


class ServiceProcess:
    """Runs the threads and coroutines of a simulated service. Faults are never injected into the service's own I/O."""

    def __init__(self, host: Host) -> None:
        host.observers = ()
        host.state.threads += 1  # a request from any client may wake a blocked thread
        self._host = host
        self._environment = _ServiceEnvironment(host, "service")

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        return self._host.loop()

    def start_thread(self, body: Callable[[], None]) -> None:
        self._environment.start_thread(body, thread_identity(self._host, "request"))

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Run the `with` block as if it were code in the service's simulated process. This context manager can still be
        used after the simulation has ended.
        """
        with sandbox.installed(), sandbox.entered(self._environment):
            yield
