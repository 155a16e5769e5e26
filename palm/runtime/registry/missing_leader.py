"""Logs a warning when a server has been without a leader for some time, and another when it has one again."""

from __future__ import annotations

from typing import Callable

from palm.ports.host import Host

WARN_AFTER_NS = 3_000_000_000
"""How long a server may be without a leader before a warning is logged. An election normally takes milliseconds."""


class MissingLeader:
    def __init__(self, host: Host, server: str, warn: Callable[[str], None]) -> None:
        self._host = host
        self._server = server
        self._warn = warn
        self._since: int | None = None
        """The time since which the server has had no leader, or None if it has one."""
        self._has_warned = False
        """Whether a warning has been logged since the server last had a leader."""

    def on_missing(self, reason: str, since: int | None = None) -> None:
        """Record that the server has no leader, and log a warning if that has lasted too long. Pass `since` if the
        leader is known to have been missing since an earlier time.
        """
        now = self._host.now()
        if self._since is None:
            self._since = now if since is None else since
        if not self._has_warned and now - self._since >= WARN_AFTER_NS:
            self._has_warned = True
            self._warn(f"{self._server} has had no elected leader for {(now - self._since) / 1e9:.0f} s: {reason}")

    def on_elected(self) -> None:
        """Record that the server has a leader. If a warning about the missing leader was logged, also log the
        recovery.
        """
        if self._has_warned and self._since is not None:
            lasted_s = (self._host.now() - self._since) / 1e9
            self._warn(f"{self._server} has an elected leader again after {lasted_s:.0f} s")
        self._since, self._has_warned = None, False
