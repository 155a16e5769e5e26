"""Passes the interim answers about a job's messages from the client's event loop to the thread that sends the job."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Callable

from palm.core.message import Peer
from palm.ports.host import Host
from palm.runtime.client.engine import ClientEngine
from palm.wire.monitoring import InterimAnswer

WAKE_INTERVAL_NS = 25_000_000
"""How often interim answers wake the thread. A busy job commits no more often, and each wake costs CPU time."""


class InterimQueue:
    """The interim answers that `deliver` has yet to pass to `receive`. `wake` must make a thread call `deliver`."""

    def __init__(self, receive: Callable[[Peer, InterimAnswer], None], wake: Callable[[], None]) -> None:
        self._receive = receive
        self._wake = wake
        self._answers: deque[tuple[Peer, InterimAnswer]] = deque()
        self._next_wake_at = 0
        self._will_wake = False

    def listen(self, engine: ClientEngine, job_number: int) -> None:
        """Collect the job's interim answers until it is closed."""
        engine.inbox.interim_receivers[job_number] = partial(self._add, engine.host)

    def deliver(self) -> None:
        while self._answers:
            self._receive(*self._answers.popleft())

    def _add(self, host: Host, peer: Peer, answer: InterimAnswer) -> None:
        self._answers.append((peer, answer))
        if not self._will_wake:
            self._will_wake = True
            host.call_at(max(host.now(), self._next_wake_at), partial(self._wake_now, host))

    def _wake_now(self, host: Host) -> None:
        self._will_wake = False
        if self._answers:  # the end of a message delivers them too
            self._next_wake_at = host.now() + WAKE_INTERVAL_NS
            self._wake()
