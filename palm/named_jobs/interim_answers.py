"""Passes the interim answers about a job's messages from the client's event loop to the thread that sends the job."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Callable

from palm.core.message import Peer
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

    def listen(self, engine: ClientEngine, job_number: int) -> None:
        """Collect the job's interim answers until it is closed."""
        engine.inbox.interim_receivers[job_number] = partial(self._add, engine.host.now)

    def deliver(self) -> None:
        while self._answers:
            self._receive(*self._answers.popleft())

    def _add(self, now: Callable[[], int], peer: Peer, answer: InterimAnswer) -> None:
        """An answer that wakes nothing is delivered with a later one, or when its message ends."""
        self._answers.append((peer, answer))
        if now() >= self._next_wake_at:
            self._next_wake_at = now() + WAKE_INTERVAL_NS
            self._wake()
