"""Warns that a server has no leader, since when and why, and says when it has one again."""

from __future__ import annotations

from typing import Callable

from palm.ports.host import Host

WARN_AFTER_NS = 3_000_000_000
"""An election takes some milliseconds. Warn if there is no leader for longer than this (ns)."""


class MissingLeader:
    def __init__(self, host: Host, server: str, warn: Callable[[str], None]) -> None:
        self._host = host
        self._server = server
        self._warn = warn
        self._since: int | None = None
        """None while there is a leader."""
        self._is_said = False
        """The warning was given. False while `_since` is None."""

    def lasts(self, why: str, since: int | None = None) -> None:
        """There is no leader, as far as this process knows. `since`: the time at which that began, if it was before the
        first call."""
        now = self._host.now()
        if self._since is None:
            self._since = now if since is None else since
        if not self._is_said and now - self._since >= WARN_AFTER_NS:
            self._is_said = True
            self._warn(f"{self._server} has had no elected leader for {(now - self._since) / 1e9:.0f} s: {why}")

    def ends(self) -> None:
        if self._is_said and self._since is not None:
            lasted_s = (self._host.now() - self._since) / 1e9
            self._warn(f"{self._server} has an elected leader again, after {lasted_s:.0f} s without")
        self._since, self._is_said = None, False
