"""The simulated equivalent of one TCP connection between a client and a member of the etcd cluster.

A TCP stream cannot skip data, so if the simulated network loses a response, the connection breaks and the client has to
open a new one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from palm.runtime.etcd.failures import Failure
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Network, Pipe
from palm.sim.registry.members import REGISTRY_MACHINE
from palm.wire import etcd as wire

_LINGER_NS = 15 * NANOSECONDS  # how long the server keeps a connection that the client closed during a partition


class RegistryRequest(NamedTuple):
    """A request from a client to the simulated etcd.

    The attribute `number` increases with each request on a connection. For a watch request, `number` also identifies
    the resulting stream of events.
    """

    number: int
    method: wire.Method[Any, Any]
    message: Any  # of `method.request`; for a watch, a WatchCreateRequest or a WatchCancelRequest
    token: str = ""
    require_leader: bool = True


class RegistryResponse(NamedTuple):
    """The response to the etcd request with the given `number`.

    The attribute `sequence` is the response's position among all responses on the connection, starting at 1. The client
    detects a lost response by a gap in these positions.
    """

    sequence: int
    number: int
    outcome: wire.Message | Failure


class Server(Protocol):
    """The methods of the simulated registry that a client's connection calls."""

    @property
    def network(self) -> Network: ...

    def on_request(self, session: RegistrySession, request: RegistryRequest) -> None: ...
    def on_close(self, session: RegistrySession) -> None: ...


class RegistrySession:
    """Both ends of a client's connection to one member of the simulated etcd cluster."""

    __slots__ = ("_last_request", "_responses", "_server", "client", "closed", "down", "member", "streams", "up")

    def __init__(
        self,
        server: Server,
        member: int,
        machine: str,
        client: tuple[str, str],
        name: str,
        on_responses: Callable[[list[RegistryResponse]], None],
    ) -> None:
        network, server_end = server.network, (machine, REGISTRY_MACHINE)
        self._server = server
        self.member = member
        self.client = client
        """The names of the client's machine and of its process."""
        self.up: Pipe[RegistryRequest] = network.pipe(client, server_end, f"{name}/up", self._on_requests)
        self.down: Pipe[RegistryResponse] = network.pipe(server_end, client, f"{name}/down", on_responses)
        self.streams: dict[int, int] = {}
        """The ids of the open etcd watch streams. Each id is stored under the `number` of the request that
        created the watch.
        """
        self.closed = False
        self._responses = 0
        self._last_request = 0

    def send(self, request: RegistryRequest) -> None:
        """Send a request from the client over the simulated network. The network may lose the request."""
        self.up.send(request, (request.method.name.encode(), request.message.SerializeToString()))

    def respond(self, number: int, outcome: wire.Message | Failure) -> None:
        """Send a response to the client, unless the connection is closed. If the network loses the response, the
        connection breaks.
        """
        if self.closed:
            return
        self._responses += 1
        data = outcome.text.encode() if isinstance(outcome, Failure) else outcome.SerializeToString()
        if not self.down.send(RegistryResponse(self._responses, number, outcome), (data,)):
            self.close_at_server()

    def close_at_client(self) -> None:
        """Close the client's end of the connection. The server notices once the requests in flight have arrived."""
        self.down.closed = True
        if self._server.network.is_connected(self.up.path.src, self.up.path.dst):
            self.up.call_after_delivery(self.close_at_server, self.up.path.link.delay.sample(0.5))
        else:
            clock = self._server.network.kernel
            clock.call_at(clock.now + _LINGER_NS, self.close_at_server)

    def close_at_server(self) -> None:
        """Close the server's end of the connection, without notifying the client."""
        self.closed = True
        self.up.closed = True
        self._server.on_close(self)

    def _on_requests(self, requests: list[RegistryRequest]) -> None:
        self.up.mark_read(len(requests))
        for request in requests:
            if request.number > self._last_request and not self.closed:  # a stream neither duplicates nor reorders
                self._last_request = request.number
                self._server.on_request(self, request)
