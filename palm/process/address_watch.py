"""Notices when the address that a server has chosen for itself is no longer one of its machine's, as after DHCP.

The instance's connection to etcd recovers from the new address, so it stays registered although nobody can call it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from typing import Callable

CHECK_INTERVAL_S = 2.0

log = logging.getLogger("palm.server")


class AddressWatch:
    def __init__(self, server: str) -> None:
        self.problem = ""
        """Why clients cannot reach the instance, or ""."""
        self._server = server

    async def run(self, ip: str, on_change: Callable[[bool], None]) -> None:
        """Keep `problem` up to date until cancelled. `on_change` is told whether the address is now gone."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            is_gone = _has_left_machine(ip)
            if is_gone and not self.problem:
                self.problem = (
                    f"it is registered at the address {ip}, which this machine no longer has "
                    "(restart the process, so that it registers the new address)"
                )
                log.warning("clients cannot reach this instance of %s: %s", self._server, self.problem)
                on_change(True)
            elif self.problem and not is_gone:
                self.problem = ""
                log.warning("this machine has the address %s again, on which %s listens", ip, self._server)
                on_change(False)


def _has_left_machine(ip: str) -> bool:
    """Binding sends no packet. Other errors, such as a lack of file descriptors, say nothing about the address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((ip, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False
