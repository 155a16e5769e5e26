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
        """When the leader went missing; None while there is one."""
        self._has_warned = False
        """Whether the current absence was reported."""

    def on_missing(self, why: str, since: int | None = None) -> None:
        """Note that there is no leader. `since` is when the absence began, if that was before the first call."""
        now = self._host.now()
        if self._since is None:
            self._since = now if since is None else since
        if not self._has_warned and now - self._since >= WARN_AFTER_NS:
            self._has_warned = True
            self._warn(f"{self._server} has had no elected leader for {(now - self._since) / 1e9:.0f} s: {why}")

    def on_elected(self) -> None:
        """Note that there is a leader."""
        if self._has_warned and self._since is not None:
            lasted_s = (self._host.now() - self._since) / 1e9
            self._warn(f"{self._server} has an elected leader again after {lasted_s:.0f} s")
        self._since, self._has_warned = None, False
