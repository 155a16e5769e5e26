"""Sends the results of a function to its client while the function goes on.

They are a preview. The answer to the message has all results, whatever becomes of these.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from palm.core.event import Yielded
from palm.core.message import Early, Header
from palm.ports.host import Host

SEND_INTERVAL_NS = 50_000_000
"""How often results are sent (ns). A quick function gives many in that time, and they travel together."""

MOST_BYTES = 64 * 1024
"""Limit for the results in one word: 1.3 MB/s for each message. A larger result comes with the answer, and so do
those after it."""


class EarlyResults:
    """The results that one run of a function gives for one message. `add` and `end` may be called on any thread."""

    def __init__(self, host: Host, post: Callable[[Yielded], None], header: Header, sequence: int) -> None:
        self._host = host
        self._post = post
        self._job = header.job
        self._sequence = sequence
        self._sent = 0
        self._waiting: deque[bytes] = deque()
        self._has_ended = False
        host.submit(self._send)

    def add(self, result: bytes) -> None:
        self._waiting.append(result)

    def end(self) -> None:
        """The function has ended. What was not sent comes with the answer."""
        self._has_ended = True

    def _send(self) -> None:
        if self._has_ended:
            return
        results: list[bytes] = []
        room = MOST_BYTES
        while self._waiting and (room := room - len(self._waiting[0])) >= 0:
            results.append(self._waiting.popleft())
        if results:
            client, incarnation, number = self._job
            self._post(Yielded(client, Early(incarnation, number, self._sequence, self._sent, tuple(results))))
            self._sent += len(results)
        self._host.call_at(self._host.now() + SEND_INTERVAL_NS, self._send)
