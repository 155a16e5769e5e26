"""Probes registry endpoints, and finds the address of this machine that other hosts can reach."""

from __future__ import annotations

import asyncio
import socket
from contextlib import aclosing, closing, suppress
from ipaddress import ip_address

from palm.errors import RegistryRefused, RegistryUnavailable
from palm.net.etcd.settings import UNAVAILABLE_ADVICE, EtcdSettings

DEFAULT_ENDPOINT = "127.0.0.1:2379"
PROBE_TIMEOUT_S = 0.5
READ_BYTES = 4096


def split(endpoint: str) -> tuple[str, int]:
    """Return the host and port of an endpoint of the form `[scheme://]host:port`."""
    host, _, port = endpoint.rpartition("://")[2].rpartition(":")
    return host.strip("[]"), int(port)


def is_listening(endpoint: str, timeout_s: float = PROBE_TIMEOUT_S) -> bool:
    """Whether the endpoint accepts TCP connections."""
    try:
        socket.create_connection(split(endpoint), timeout_s).close()
    except OSError:
        return False
    return True


async def wait_for_disconnect(endpoint: str) -> None:
    """Connect to the endpoint, and wait until the connection is closed. The connection closes when the remote process
    exits or drops the connection for being idle.
    """
    host, port = split(endpoint)
    with suppress(OSError):
        reader, writer = await asyncio.open_connection(host, port)
        with closing(writer):
            while await reader.read(READ_BYTES):
                pass


async def reachable_ip(settings: EtcdSettings) -> str:
    """Return the address at which the rest of the cluster can reach this machine.

    If the registry is on loopback, the result is normally a loopback address too, so that a laptop is not exposed to
    the network. However, if etcd advertises a non-loopback client URL, other hosts probably connect to that URL. The
    result is then the local address that this machine would use to reach the URL. Raises `RegistryUnavailable` if no
    etcd endpoint can be resolved and routed to.
    """
    for position, target in enumerate(settings.targets, 1):
        try:
            ip = await local_ip_towards(target)
            break
        except OSError as error:
            if position == len(settings.targets):
                reason = f"no route to etcd at {', '.join(settings.targets)}: {error.strerror or error}"
                raise RegistryUnavailable(f"{reason}; {UNAVAILABLE_ADVICE}") from error
    if not ip_address(ip).is_loopback:
        return ip
    for url in await _advertised_urls(settings):
        with suppress(OSError, ValueError):  # the name does not resolve on this machine
            advertised_ip = await local_ip_towards(url)
            if not ip_address(advertised_ip).is_loopback:
                return advertised_ip
    return ip


async def _advertised_urls(settings: EtcdSettings) -> list[str]:
    """Return the URLs that etcd's members advertise to clients; empty if etcd will not list its members."""
    from palm.net.etcd.registry import EtcdRegistry  # loads grpc

    try:
        async with aclosing(EtcdRegistry(settings)) as registry:
            return await registry.client_urls()
    except RegistryRefused:
        return []


async def local_ip_towards(endpoint: str) -> str:
    """Return the local IP address that this machine would use to reach the endpoint.

    No packet is sent, because connecting a datagram socket only looks up the route. IPv4 is preferred, because earlier
    releases of PALM cannot connect over IPv6.
    """
    host, port = split(endpoint)
    infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    last_error: OSError | None = None
    for family, kind, protocol, _, address in sorted(infos, key=lambda info: info[0] != socket.AF_INET):
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.connect(address)
                return str(probe.getsockname()[0])
        except OSError as error:
            last_error = error
    raise last_error or OSError(f"{host} has no address")
