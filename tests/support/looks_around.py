"""A library that probes the machine when it is imported."""

import socket

try:
    socket.socketpair()[0].close()
    SAW = True
except Exception:
    SAW = False
