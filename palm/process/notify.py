"""Notifies the service manager with systemd's protocol of one datagram per message (sd_notify(3))."""

from __future__ import annotations

import logging
import os
import socket

READY = "READY=1"
STOPPING = "STOPPING=1"
WATCHDOG_TRIGGER = "WATCHDOG=trigger"
"""A notification that makes systemd treat the service as hung, whether or not the unit sets `WatchdogSec=`."""

SOCKET = "NOTIFY_SOCKET"
"""The environment variable with the address of the service manager's socket."""

log = logging.getLogger("palm.server")


def notify(state: str) -> None:
    """Send a status notification such as `READY=1` to the service manager, if there is one."""
    address = os.environ.get(SOCKET, "")
    if not address:
        return
    if address.startswith("@"):
        address = f"\0{address[1:]}"
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.connect(address)
            connection.send(state.encode())
    except OSError as error:
        log.warning("%s=%s did not accept %s: %s", SOCKET, os.environ[SOCKET], state, error)
