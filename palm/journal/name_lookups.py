"""Resolves the names of database hosts within a time limit.

`getaddrinfo` has no timeout and cannot be interrupted, so it runs on a daemon thread that its caller can abandon. Later
callers wait for the same look-up, so a resolver that hangs costs one thread for each name.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from contextlib import suppress
from ipaddress import ip_address
from math import inf
from typing import Sequence

MAX_AGE_S = 60.0
"""How long the answer to an abandoned look-up is kept for the next caller. Otherwise a resolver that is always slower
than the limit, as while its first server is down, would never let a client connect.
"""


class _Lookup:
    def __init__(self, name: str) -> None:
        self.name = name
        self.outcome: list[str] | Exception = TimeoutError()
        self.expires_at = inf
        self.has_ended = threading.Event()

    def start(self) -> None:
        try:
            threading.Thread(target=self._run, name="palm-journal-lookup", daemon=True).start()
        except RuntimeError:  # the process is at its limit of threads, or is exiting
            self._run()

    def _run(self) -> None:
        try:
            answers = socket.getaddrinfo(self.name, None, proto=socket.IPPROTO_TCP, type=socket.SOCK_STREAM)
            self.outcome = [str(address[0]) for *_, address in answers]
            self.expires_at = time.monotonic() + MAX_AGE_S
        except Exception as error:  # passed to the callers
            self.outcome, self.expires_at = error, -inf
        self.has_ended.set()


_lookups: dict[tuple[int, str], _Lookup] = {}
"""The latest look-up of each name, by process id, because a forked child lacks its parent's threads."""


def is_name(host: str) -> bool:
    """Return whether one of libpq's hosts needs a look-up, unlike an IP address or the folder of a Unix socket."""
    with suppress(ValueError):
        ip_address(host)
        return False
    return bool(host) and not host.startswith(("/", "@"))


def resolve(names: Sequence[str], timeout_s: float) -> dict[str, list[str] | Exception]:
    """Look the names up concurrently. Returns the addresses of each, or the error, which may be a TimeoutError."""
    deadline, lookups = time.monotonic() + timeout_s, list(map(_begin, names))
    outcomes: dict[str, list[str] | Exception] = {}
    for lookup in lookups:
        if lookup.has_ended.wait(max(0.0, deadline - time.monotonic())):
            outcomes[lookup.name], lookup.expires_at = lookup.outcome, -inf
        else:
            outcomes[lookup.name] = TimeoutError(f"the DNS look-up got no answer within {timeout_s:.3g} s")
    return outcomes


def _begin(name: str) -> _Lookup:
    key = os.getpid(), name
    lookup = _lookups.get(key)
    if lookup is None or lookup.expires_at < time.monotonic():
        lookup = _Lookup(name)
        lookup.start()
        _lookups[key] = lookup  # only now, in case a signal handler's exception has prevented the start
    return lookup
