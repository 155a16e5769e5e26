"""A library that probes the machine when it is imported."""

import socket

try:
    socket.socketpair()[0].close()
    COULD_OPEN_SOCKET = True
except Exception:
    COULD_OPEN_SOCKET = False
