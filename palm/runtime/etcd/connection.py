"""The interfaces that the etcd client needs from its environment, and the client's settings.

`palm.net.etcd` implements the interfaces with gRPC and asyncio, and `palm.sim.registry` with the simulated network.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Protocol

from palm.ports.host import Task, Timer
from palm.runtime.etcd.failures import Failure
from palm.wire import etcd as wire


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings:
    user: str = ""
    password: str = field(default="", repr=False)
    timeout_s: float = 5.0
    """The time limit of one operation, including its attempts on all etcd endpoints."""
    probe_s: float = 2.0
    """How long a connection with active watches may be silent before a test request is sent on it. The connection is
    closed if the test request also gets no answer within this time.
    """
    page: int = 1000
    """The number of records to read per request."""
    min_attempts: int = 1
    """The minimum number of attempts that must fit into one operation's timeout. The time limit of one attempt is
    normally the operation's timeout divided by `max(number of etcd endpoints, min_attempts)`.
    """
    unavailable_advice: str = ""
    """The advice that is appended to the error message when no etcd endpoint can be reached."""
    is_default_address: bool = False
    """Whether the endpoint is the one at which `palm run` starts a registry, because the user has configured none."""


class Connection(Protocol):
    """A connection to one etcd member. The connection is opened on first use and reopened after a failure, but it never
    retries a request.
    """

    @property
    def is_connected(self) -> bool: ...

    async def call(
        self,
        method: wire.Method[wire.Q, wire.A],
        request: wire.Q,
        token: str,
        timeout_ns: int,
        *,
        require_leader: bool = True,
    ) -> wire.A | Failure:
        """Send one request and return its response.

        If `require_leader` is true, an etcd member that has no leader rejects the request immediately instead of
        waiting for an election.
        """

    def watch(self, request: wire.WatchCreateRequest, token: str) -> WatchStream:
        """Open a gRPC stream that carries a single etcd watch."""

    async def aclose(self) -> None:
        """Close the connection. All pending and future calls and streams on the connection return a `Failure`."""


class WatchStream(Protocol):
    async def read(self, timeout_ns: int | None = None) -> wire.WatchResponse | Failure:
        """Return the next response from the watch stream. The first response says whether etcd accepted the watch.
        After a `Failure` has been returned, the stream is closed.
        """

    def close(self) -> None: ...


class Event(Protocol):
    """A flag that coroutines can wait for. Once set, the flag cannot be cleared."""

    def set(self) -> None: ...

    def wait(self) -> Awaitable[object]: ...


class Scheduler(Protocol):
    """Provides time, tasks and randomness to the etcd client. The methods that also exist in `palm.ports.host.Host` are
    documented in that class.
    """

    def now(self) -> int: ...

    def call_at(self, when: int, callback: Callable[[], None]) -> Timer: ...

    def sleep(self, duration: int) -> Awaitable[None]: ...

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Task: ...

    def event(self) -> Event: ...

    def random(self) -> float:
        """Return a uniform random number in [0, 1)."""
