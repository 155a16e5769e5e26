"""Sorts the monitoring messages that reach a client: answers to its status queries, requests to cancel a job, and
notices, file calls and interim answers for its named jobs.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import Callable, Iterator

from palm.core.message import Peer
from palm.wire.monitoring import CancelJob, InstanceReport, InterimAnswer, LostTypes, decode_monitoring
from palm.wire.shipping import FileCall


class MonitoringInbox:
    def __init__(self, on_cancel: Callable[[int], None], before_query: Callable[[], None]) -> None:
        self._on_cancel = on_cancel
        """Called with the number of a job that an operator has cancelled."""
        self._before_query = before_query
        """A callback that publishes this client's own statistics, and that is called before the client queries the
        instances. The HTTP gateway is such a client. Publishing first ensures that the gateway's metrics include the
        calls that it has just answered.
        """
        self.lost_type_receivers: dict[str, Callable[[LostTypes], None]] = {}
        """The callback of each running named job, by its prefix. Any thread may change this."""
        self.file_servers: dict[bytes, Callable[[Peer, FileCall], None]] = {}
        """The callback of each shipped split in flight, by its token. Any thread may change this."""
        self.interim_receivers: dict[int, Callable[[Peer, InterimAnswer], None]] = {}
        """The callback of each job that carries blocks, by its number. Any thread may change this."""
        self._queries: dict[int, dict[Peer, InstanceReport]] = {}
        self._last_number = 0

    def on_message(self, peer: Peer, body: bytes) -> None:
        match decode_monitoring(body):
            case InstanceReport() as report if report.number in self._queries:
                self._queries[report.number][peer] = report
            case CancelJob(number=number):
                self._on_cancel(number)
            case LostTypes() as lost if receive := self.lost_type_receivers.get(lost.origin):
                receive(lost)
            case FileCall() as call if serve := self.file_servers.get(call.token):
                serve(peer, call)
            case InterimAnswer() as answer if receive_interim := self.interim_receivers.get(answer.number):
                receive_interim(peer, answer)

    @contextmanager
    def open_query(self) -> Iterator[tuple[int, dict[Peer, InstanceReport]]]:
        """Yield an id for a new `StatusQuery`, and a dictionary that collects each instance's answer until the `with`
        block ends.
        """
        self._before_query()
        number = self._last_number = self._last_number + 1
        try:
            yield number, self._queries.setdefault(number, {})
        finally:
            del self._queries[number]
