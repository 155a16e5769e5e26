"""Checks whether a peer's port refuses connections. After a connection is lost, the check shows whether the peer has
exited.

ZeroMQ's socket monitor reports that a connection failed, but not why, so this module tries a plain TCP connection. A
refused connection means that the peer has exited. A timeout is inconclusive, because the peer may only be unreachable.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from palm.ports.transport import Address

RETRY_DELAYS_S: Final = (0.0, 0.02, 0.05, 0.1, 0.15)
"""The delay in seconds before each connection attempt. Several attempts are made because an exiting process may close
its established connections first, and its listening socket slightly later.
"""
CONNECT_TIMEOUT_S: Final = 2.0


async def is_refused(address: Address, is_ipv6: bool) -> bool:
    """Return True if the host at `address` (tcp://HOST:PORT) refuses a connection within about 0.3 s."""
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    for pause_s in RETRY_DELAYS_S:
        await asyncio.sleep(pause_s)
        try:
            await _connect(host.strip("[]"), int(port), socket.AF_INET6 if is_ipv6 else socket.AF_INET)
        except ConnectionRefusedError:
            return True
        except (OSError, ValueError):  # no route, a timeout or an invalid address
            return False
    return False


async def _connect(host: str, port: int, family: socket.AddressFamily) -> None:
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        await asyncio.wait_for(asyncio.get_running_loop().sock_connect(probe, (host, port)), CONNECT_TIMEOUT_S)
