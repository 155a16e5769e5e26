"""Makes a real service unavailable, slow or unreachable, through a proxy in the scenario runner.

During an outage the proxy's port is closed, because clients treat a refused connection differently from a broken one.
The kernel tells nobody of a refusal, so the servers count their own attempts: a fault must be known to have had effect.
A cut keeps the port open, because neither a refusal nor a reset can cross it.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from palm.scenario.primitives import ActionResult, count_from_now
from palm.sim.kernel import NANOSECONDS
from palm.sim.services.service import LOOPBACK
from palm.testbed.services.cuts import CuttableProxy, Gate


class ServiceProxy:
    """Forwards a reserved port to a service's port. Faults may overlap.

    If `clients_count_attempts` is false, an outage leaves the port open, and resets and counts each new connection.
    """

    def __init__(self, port: int, service_port: int, folder: Path, *, clients_count_attempts: bool) -> None:
        self.port = port
        self._requests, self._replies = Gate(), Gate()
        self._make_proxy = partial(CuttableProxy, f"{LOOPBACK}:{service_port}", port, self._requests, self._replies)
        self._proxies = [self._make_proxy().start()]
        """The last is the current one. Each outage closes one."""
        self._closing: list[asyncio.Task[None]] = []
        self._closes_port = clients_count_attempts
        self._attempts = _attempts_file(folder, port)
        self._attempts.touch()
        self._outages = 0
        self._delays_ns: list[int] = []
        self._is_closed = False

    def go_down(self) -> ActionResult:
        proxy = self._proxies[-1]
        self._outages += 1
        broken = proxy.cut()
        self._apply_faults()
        if self._closes_port:
            refused = count_from_now(lambda: self._attempts.stat().st_size)
        else:
            refused = count_from_now(lambda: proxy.accepted)
        # Of overlapping faults whose ends compare equal, as bound methods do, the script ends only the last.
        return ActionResult.until_ended(lambda: broken + refused(), partial(self._end_outage))

    def slow_down(self, delay_ns: int) -> ActionResult:
        self._delays_ns.append(delay_ns)
        self._apply_faults()
        delayed = count_from_now(lambda: sum(proxy.delayed_answers for proxy in self._proxies))
        return ActionResult.until_ended(delayed, partial(self._end_delay, delay_ns))

    def cut_requests(self) -> ActionResult:
        """Make requests and new connections wait."""
        return self._cut(
            self._requests, lambda: self._requests.held + sum(proxy.count_dropped_syns() for proxy in self._proxies)
        )

    def cut_replies(self) -> ActionResult:
        return self._cut(self._replies, lambda: self._replies.held)

    async def aclose(self) -> None:
        self._is_closed = True
        await asyncio.gather(*self._closing, self._proxies[-1].aclose())

    def _cut(self, gate: Gate, count_held: Callable[[], int]) -> ActionResult:
        self._add_cuts(gate, 1)
        return ActionResult.until_ended(count_from_now(count_held), partial(self._add_cuts, gate, -1))

    def _add_cuts(self, gate: Gate, count: int) -> None:
        gate.cuts += count
        self._apply_faults()

    def _end_outage(self) -> None:
        self._outages -= 1
        self._apply_faults()

    def _end_delay(self, delay_ns: int) -> None:
        self._delays_ns.remove(delay_ns)
        self._apply_faults()

    def _apply_faults(self) -> None:
        if self._is_closed:  # a fault that ends after the run must not open the port again
            return
        proxy = self._proxies[-1]
        is_cut = self._requests.cuts or self._replies.cuts
        must_refuse = self._closes_port and self._outages and not is_cut
        if must_refuse and proxy.is_listening:
            proxy.close_port()  # at once, or it would share new connections with its successor
            self._closing.append(asyncio.create_task(proxy.aclose()))
        elif not must_refuse and not proxy.is_listening:
            proxy = self._make_proxy().start()
            self._proxies.append(proxy)
        proxy.is_resetting = self._outages > 0
        proxy.answer_delay_s = sum(self._delays_ns) / NANOSECONDS
        proxy.apply_cuts()


def count_attempts(folder: Path) -> None:
    """From now on, append a byte to a proxy's file in `folder` whenever Python code in this process connects to it."""

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "socket.connect" or arguments[1][:1] != (LOOPBACK,):
            return
        with suppress(OSError):  # the port is not a proxy's, or the script has filled the disk
            fd = os.open(_attempts_file(folder, arguments[1][1]), os.O_WRONLY | os.O_APPEND)
            with open(fd, "wb") as file:
                file.write(b".")

    sys.addaudithook(on_event)


def _attempts_file(folder: Path, port: int) -> Path:
    return folder / f"attempts-{port}"
