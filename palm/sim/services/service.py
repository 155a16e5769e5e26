"""The code shared by the simulated services: addresses, connection interfaces and fault injection."""

from __future__ import annotations

import ipaddress
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol
from urllib.parse import SplitResult, urlsplit

from palm.errors import BadRequest
from palm.sim.kernel import Kernel
from palm.sim.network import Network
from palm.sim.rules import SERVICE_PREFIX
from palm.sim.user_code.effects import Statement
from palm.sim.user_code.patching.patches import set_environment_variables

LOOPBACK = "127.0.0.1"
DEFAULT_PORTS = {"http": 80, "https": 443, "redis": 6379, "rediss": 6379, "postgresql": 5432, "smtp": 25}


class ServiceRequest(NamedTuple):
    """A complete request from a client to a simulated service.

    Attributes:
        description: A readable summary of the request. The summary is empty for a protocol handshake, which is neither
            recorded nor subject to per-request faults.
        writes: Whether the request may change the service's data.
        execute: The function that runs the request when it reaches the service.
        statements: The SQL statements of a request to a database.
        is_in_transaction: Whether the connection has a transaction open.
        stored: A hash of the keys and values, if the request does nothing but store values in Redis.
        writing_functions: Returns the names of the SQL functions through which a query can write.
    """

    description: str
    writes: bool
    execute: Callable[[], None]
    statements: Sequence[Statement] = ()
    is_in_transaction: bool = False
    stored: int | None = None
    writing_functions: Callable[[], set[str]] | None = None


class Client(Protocol):
    """The interface through which a simulated service replies to the client of one connection."""

    owner: str
    """The name of the instance that opened the connection."""

    is_tests_own: bool
    """Whether the test itself has opened the connection, in blocking or asynchronous code."""

    def report_wait(self, holder: str) -> None:
        """Record in the timeline that the oldest pending request waits for a lock. `holder` describes who has it."""

    def reply(self, data: bytes, outcome: str | None = None, *, is_uncommitted: bool = False) -> None:
        """Send data to the client.

        `outcome` is a short summary of the reply, which is shown in the test's timeline. The caller should pass
        `outcome` only with the last part of the reply to the oldest pending request. `is_uncommitted` says that this
        request has committed nothing, and left a transaction open.
        """

    def hang_up(self) -> None: ...


class Session(Protocol):
    """The service's end of one connection."""

    def parse(self, data: bytes) -> ServiceRequest | None:
        """Consume bytes from the client, and return the request if it is now complete, or otherwise None."""

    def close(self) -> None:
        """Clean up after the client has disconnected."""


@dataclass(eq=False)
class Service:
    """A simulated service at one address, and the faults that currently affect it.

    Several faults of one kind can be active at once, so they are tracked with counters and lists instead of flags.

    Attributes:
        name: The service's address, as `host:port`.
        kind: The category under which requests are recorded as side effects, such as `http`.
        accept: A function that creates the protocol handler for a new connection.
        aliases: The names by which faults can refer to the service.
        outages: The number of active faults that make the service refuse connections.
        delays_ns: The delays of the active slowdown faults, whose sum is added to each request.
        reply_losses: The number of active faults that make the service execute requests but lose the replies.
        requests: The number of requests so far, plus the connections that an outage refused or reset.
        resets: The functions that reset the open connections, one for each connection.
        network: The network whose partitions can separate hosts from the service.
        notice_closed: A function that looks for connections that their clients have closed without telling.
    """

    name: str
    kind: str
    kernel: Kernel
    accept: Callable[[Client], Session]
    aliases: set[str]
    outages: int = 0
    delays_ns: list[int] = field(default_factory=list)
    reply_losses: int = 0
    requests: int = 0
    connections: int = 0
    resets: dict[Callable[[], None], None] = field(default_factory=dict)
    network: Network | None = None
    notice_closed: Callable[[], None] = lambda: None

    @property
    def link_end(self) -> str:
        """The name by which the network's rules select the service."""
        return SERVICE_PREFIX + self.name

    def go_down(self) -> Callable[[], None]:
        """Start an outage, which resets all connections and refuses new ones but keeps the service's data.

        Returns:
            A function that ends the outage.
        """
        self.outages += 1
        self.requests += len(self.resets)
        for reset in list(self.resets):
            reset()
        return lambda: setattr(self, "outages", self.outages - 1)

    def slow_down(self, delay_ns: int) -> Callable[[], None]:
        """Start delaying each request by `delay_ns`, and return a function that ends the delay."""
        self.delays_ns.append(delay_ns)
        return partial(self.delays_ns.remove, delay_ns)

    def lose_replies(self) -> Callable[[], None]:
        """Make the service execute requests but lose their replies, and return a function that ends this fault."""
        self.reply_losses += 1
        return lambda: setattr(self, "reply_losses", self.reply_losses - 1)


class Directory:
    """Maps host names and ports to the simulated services of one simulation, replacing DNS."""

    def __init__(self, kernel: Kernel) -> None:
        self.kernel = kernel
        self.thread = threading.current_thread()
        self.services: dict[tuple[str, int], Service] = {}
        """The services, by IP address and port."""
        self.on_missing: Callable[[str, int], None] = lambda host, port: None
        """Called when a client asks for an address without a service. It may add one."""
        self._addresses = {"localhost": LOOPBACK, "::1": LOOPBACK}
        self._no_proxy: dict[str, str | None] = {}
        _open.append(self)

    def add(self, host: str, port: int, service: Service) -> None:
        if not _is_ipv4(host):
            self._addresses.setdefault(host, f"198.18.{len(self._addresses) // 256}.{len(self._addresses) % 256}")
        self.services[self.address_of(host), port] = service
        self._bypass_proxies(host)

    def address_of(self, host: str) -> str:
        """Return the simulated IP address for a host name, or the name unchanged if no service uses it."""
        return self._addresses.get(host.lower().rstrip("."), host)

    def name_of(self, address: str) -> str:
        return next((name for name, known in self._addresses.items() if known == address != LOOPBACK), address)

    def find(self, host: str, port: int) -> Service | None:
        return self.services.get((self.address_of(host), port))

    def hosted_on(self, machine: str) -> Service | None:
        """Return the service whose own process runs on the machine. Only HTTP and Redis services have one."""
        with_process = (service for service in self.services.values() if service.kind in ("http", "redis"))
        return next((service for service in with_process if service.name == machine), None)

    def reach(self, host: str, port: int) -> Service | None:
        """Return the service for a client that is about to connect."""
        if port and self.find(host, port) is None:
            self.on_missing(self.name_of(host).lower().rstrip("."), port)
        return self.find(host, port)

    def close(self) -> None:
        if self in _open:
            _open.remove(self)
        set_environment_variables(self._no_proxy)

    def _bypass_proxies(self, host: str) -> None:
        """Add `host` to `no_proxy`, because a proxy configured on the real machine does not exist in the simulation."""
        if any(
            os.environ.get(name) or os.environ.get(name.upper()) for name in ("http_proxy", "https_proxy", "all_proxy")
        ):
            listed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
            self._no_proxy.setdefault("no_proxy", os.environ.get("no_proxy"))
            os.environ["no_proxy"] = f"{listed},{host}" if listed else host


_open: list[Directory] = []


def directory_of(world: object) -> Directory | None:
    """Return the directory of simulated services for the simulation `world`.

    If `world` is None, return the directory of the most recent simulation. `world` is None for user code that runs
    before its simulated process exists.
    """
    return next((entry for entry in reversed(_open) if world is None or entry.kernel is world), None)


def find_service(world: object, name: str) -> Service:
    """Return the service with the given URL, host or declared name, and raise BadRequest unless exactly one matches."""
    directory = directory_of(world)
    services = [] if directory is None else list(directory.services.values())
    found: list[Service | None] = [service for service in services if name in service.aliases]
    if not found and directory is not None and "://" in name:
        found = [directory.find(*parse_url(name, tuple(DEFAULT_PORTS))[1:])]
    if len(found) != 1 or found[0] is None:
        known = ", ".join(service.name for service in services) or "none"
        raise BadRequest(f"{name} does not match exactly one simulated service; the services are: {known}")
    return found[0]


def parse_url(text: str, schemes: tuple[str, ...]) -> tuple[SplitResult, str, int]:
    """Parse a URL, and return its parts, its host and its port.

    Raises:
        BadRequest: The URL has no host, or its scheme is not in `schemes`.
    """
    with suppress(ValueError):
        url = urlsplit(str(text))
        if url.scheme in schemes and url.hostname:
            return url, url.hostname, url.port or DEFAULT_PORTS[url.scheme]
    raise BadRequest(f"{text!r} is not a URL of the form {schemes[0]}://HOST[:PORT]")


def _is_ipv4(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True
