"""Keeps a worker's latest interim answers, so that it can resend those that a broken connection has lost."""

from __future__ import annotations

from collections import OrderedDict

from palm.core.message import JobId
from palm.core.peers.callers import FORGET_SILENT_CALLER_NS
from palm.ports.host import Host, Timer

KEPT_REQUESTS = 16
"""Enough for the running blocks of a few jobs. If an older request has lost answers, their rows run again."""

RequestId = tuple[JobId, int]
"""The job that carries a request, and the request's index in it."""


class SentAnswers:
    """The interim answers of the latest requests. They are dropped when the instance would forget their client."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._by_request: OrderedDict[RequestId, list[bytes]] = OrderedDict()
        self._timer: Timer | None = None

    def add(self, request: RequestId, answer: bytes) -> None:
        if request not in self._by_request:
            self._by_request[request] = []
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._host.call_at(self._host.now() + FORGET_SILENT_CALLER_NS, self._by_request.clear)
        self._by_request[request].append(answer)
        if len(self._by_request) > KEPT_REQUESTS:
            self._by_request.popitem(last=False)

    def of(self, request: RequestId) -> list[bytes]:
        return self._by_request.get(request, [])
