"""Chooses the etcd member that receives requests, and detects and replaces dead connections.

A dead TCP connection looks the same as an idle connection. Without this module's checks, requests would therefore keep
being sent on the dead connection. Because a connection can be replaced at any time, callers must fetch the current
`Endpoint` again for each attempt.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from palm.errors import RegistryUnavailable
from palm.ports.host import Timer
from palm.runtime.etcd.connection import Connection, Scheduler
from palm.runtime.etcd.failures import TIMED_OUT, Failure
from palm.wire import etcd as wire

MIN_SILENCE_NS = 250_000_000
"""The minimum time that a request must go unanswered before its connection is considered dead. The minimum is needed
because a request that is sent just before its deadline can time out even on a healthy connection.
"""
CONNECT_TIMEOUT_NS = 2_000_000_000
"""How long a connection may keep failing to connect before it is replaced. Replacing the connection makes gRPC resolve
the host name again immediately. On an existing connection, gRPC may wait 20 s before it resolves the name again.
"""


@dataclass(eq=False, slots=True)
class Endpoint:
    """A connection to one etcd member, and the information used to judge whether the connection still works."""

    name: str
    connection: Connection
    opened_at: int
    responded_at: int | None = None
    """The time of the last response on this connection; None if it has never worked."""
    watches: int = 0
    probe_timer: Timer | None = None
    """The timer for the next liveness check."""

    def is_silent_since(self, moment: int) -> bool:
        return self.responded_at is None or self.responded_at <= moment


class Endpoints:
    """The members of one etcd cluster. All requests go to the same member until a request to it fails."""

    def __init__(
        self, names: Sequence[str], dial: Callable[[str], Connection], scheduler: Scheduler, probe_ns: int
    ) -> None:
        self.is_closed = False
        self._names = names
        self._dial = dial
        self._scheduler = scheduler
        self._probe_ns = probe_ns
        self._open: dict[str, Endpoint] = {}
        self._separate: list[Endpoint] = []
        # Start at a random member, so that processes do not all use the first one.
        self._index = int(scheduler.random() * len(names)) if len(names) > 1 else 0

    def __len__(self) -> int:
        return len(self._names)

    @property
    def current(self) -> Endpoint:
        if self.is_closed:
            raise RegistryUnavailable("this process has closed its connection to the registry")
        name = self._names[self._index]
        endpoint = self._open.get(name)
        if endpoint is None:
            endpoint = self._open[name] = Endpoint(name, self._dial(name), self._scheduler.now())
        return endpoint

    @asynccontextmanager
    async def separate(self) -> AsyncIterator[Endpoint]:
        """Open a second connection to the current member, which no failure of another request closes."""
        name = self._names[self._index]
        self._separate.append(endpoint := Endpoint(name, self._dial(name), self._scheduler.now()))
        try:
            if self.is_closed:
                await endpoint.connection.aclose()
            yield endpoint
        finally:
            self._separate.remove(endpoint)
            await endpoint.connection.aclose()

    async def on_failure(self, endpoint: Endpoint, failure: Failure, sent_at: int) -> None:
        """Switch to the next etcd member after a failed request. Also close the failed connection if it is dead, cannot
        connect, or was rejected because of a certificate.
        """
        self.fail_over(endpoint)
        now = self._scheduler.now()
        is_dead = failure is TIMED_OUT and endpoint.is_silent_since(sent_at) and now - sent_at > MIN_SILENCE_NS
        is_stuck = not endpoint.connection.is_connected and now - endpoint.opened_at > CONNECT_TIMEOUT_NS
        # A new connection also reads the certificate files again.
        if is_dead or is_stuck or failure.is_tls_rejection:
            await self.discard(endpoint)

    async def discard(self, endpoint: Endpoint) -> None:
        """Close the connection to an etcd member. Any other requests and watches on that connection fail, and are
        retried on a new connection.
        """
        if self._open.get(endpoint.name) is endpoint:
            del self._open[endpoint.name]
        if endpoint.probe_timer is not None:
            endpoint.probe_timer.cancel()
        await endpoint.connection.aclose()

    async def aclose(self) -> None:
        self.is_closed = True
        for endpoint in [*self._open.values(), *self._separate]:
            await self.discard(endpoint)

    async def ping(self, endpoint: Endpoint, timeout_ns: int, token: str = "") -> Failure | None:
        """Test a connection by sending a read request that needs no quorum. Any response from etcd, even an error,
        shows that the connection works.
        """
        request = wire.RangeRequest(key=b"\0", serializable=True, count_only=True)
        outcome = await endpoint.connection.call(wire.RANGE, request, token, timeout_ns, require_leader=False)
        if isinstance(outcome, Failure) and not outcome.is_response:
            return outcome
        endpoint.responded_at = self._scheduler.now()
        return None

    def monitor(self, endpoint: Endpoint, *, after_renewal: bool = False) -> None:
        """Periodically check that a connection is alive, for as long as it has watches. Ordinary requests need no
        periodic check, because they time out on a dead connection.

        If `after_renewal` is true, a lease has just been renewed, and the check is postponed until after the next
        renewal is due. A successful renewal shows that the connection is alive, which makes the check unnecessary.
        """
        if endpoint.probe_timer is not None:
            endpoint.probe_timer.cancel()
            endpoint.probe_timer = None
        if endpoint.watches and self._open.get(endpoint.name) is endpoint:
            last = endpoint.opened_at if endpoint.responded_at is None else endpoint.responded_at
            check_at = last + (self._probe_ns * 3 // 2 if after_renewal else self._probe_ns)
            endpoint.probe_timer = self._scheduler.call_at(check_at, lambda: self._check(endpoint, last))

    def _check(self, endpoint: Endpoint, since: int) -> None:
        if endpoint.watches and endpoint.is_silent_since(since):
            self._scheduler.spawn(self._probe(endpoint), f"probe {endpoint.name}")
        else:
            self.monitor(endpoint)

    async def _probe(self, endpoint: Endpoint) -> None:
        sent_at = self._scheduler.now()
        failure = await self.ping(endpoint, self._probe_ns)
        if failure is not None and endpoint.is_silent_since(sent_at):
            self.fail_over(endpoint)
            await self.discard(endpoint)
        else:
            self.monitor(endpoint)

    def fail_over(self, endpoint: Endpoint) -> None:
        """Send further requests to the next member, unless they have already left this one."""
        if self._names[self._index] == endpoint.name:
            self._index = (self._index + 1) % len(self._names)
