"""Messages to the service manager, by systemd's protocol of one datagram (sd_notify(3)), which others speak, too.

A supervisor gets them from each of its workers, and passes on what holds for all of them.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from contextlib import ExitStack

from palm.net.system.temp_folder import own_folder

READY = "READY=1"
STOPPING = "STOPPING=1"

SOCKET = "NOTIFY_SOCKET"
"""The environment variable with the address of the service manager's socket."""

log = logging.getLogger("palm.server")


def is_wanted() -> bool:
    return bool(os.environ.get(SOCKET))


def notify(state: str) -> None:
    """Send the state to the service manager, if there is one."""
    address = os.environ.get(SOCKET, "")
    if not address:
        return
    if address.startswith("@"):
        address = f"\0{address[1:]}"
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as told:
            told.connect(address)
            told.send(state.encode())
    except OSError as error:
        log.warning("%s=%s does not take %s: %s", SOCKET, os.environ[SOCKET], state, error)


class Workers:
    """Listens on a socket for each worker. When all have said that they are ready, so has their supervisor."""

    def __init__(self, count: int) -> None:
        self._open = ExitStack()
        self._folder = self._open.enter_context(own_folder())
        self._sockets: list[socket.socket] = []
        self._starting = set(range(1, count + 1))
        """The numbers of the workers that are not ready yet."""
        for number in sorted(self._starting):
            heard = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            heard.setblocking(False)
            heard.bind(self.address(number))
            asyncio.get_running_loop().add_reader(heard, self._hear, number, heard)
            self._sockets.append(heard)

    def address(self, number: int) -> str:
        """The value of `SOCKET` for that worker."""
        return os.path.join(self._folder, str(number))

    def close(self) -> None:
        for heard in self._sockets:
            asyncio.get_running_loop().remove_reader(heard)
            heard.close()
        self._open.close()

    def _hear(self, number: int, heard: socket.socket) -> None:
        if heard.recv(4096) == READY.encode() and number in self._starting:
            self._starting.remove(number)
            if not self._starting:
                notify(READY)
