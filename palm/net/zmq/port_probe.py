"""Finds out whether a peer has ended after its link was lost: then nobody listens on its port, and its host says so.

ZeroMQ's monitor reports that a connection has failed, but not why. So a plain TCP connection is tried once more. If it
is refused, the peer has ended. If there is no answer, nothing is known.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from palm.ports.transport import Address

PAUSES_S: Final = (0.0, 0.02, 0.05, 0.1, 0.15)
"""The pause before each try. A process that ends closes its connections shortly before or after its listener."""
WAIT_S: Final = 2.0


async def nobody_listens(address: Address) -> bool:
    """True if the host at `address` (tcp://HOST:PORT) refuses a connection. False if it has not done so within 0.3
    s."""
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    for pause_s in PAUSES_S:
        await asyncio.sleep(pause_s)
        try:
            await _connect(host.strip("[]"), int(port))
        except ConnectionRefusedError:
            return True
        except (OSError, ValueError):  # no way there, no answer, no address at all
            return False
    return False


async def _connect(host: str, port: int) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as knock:
        knock.setblocking(False)
        await asyncio.wait_for(asyncio.get_running_loop().sock_connect(knock, (host, port)), WAIT_S)
