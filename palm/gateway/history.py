"""Counts what functions did in the last hour, by the minute, in a file that survives the gateway."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from palm.core.message import FunctionCounts
from palm.runtime.client.activity import Function

MINUTES = 60

log = logging.getLogger("palm.gateway")


class Minute(msgspec.Struct):
    seen_s: float = 0.0
    """For how much of the minute a gateway ran. A minute without any has no entry."""
    functions: dict[str, tuple[int, int]] = {}
    """By `server.function`: messages that ended, and how many of them failed."""


class History:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._minutes = _read(path)
        """By Unix time in minutes."""
        self._last: tuple[float, dict[Function, FunctionCounts]] | None = None
        self._is_kept = True

    def record(self, totals: Mapping[Function, FunctionCounts], now_s: float) -> None:
        """Add what has ended since the last call to the present minute."""
        last, self._last = self._last, (now_s, dict(totals))
        if last is None or now_s <= last[0]:
            return
        minute = self._minutes.setdefault(int(now_s // 60), Minute())
        minute.seen_s += now_s - last[0]
        for (server, name), now in totals.items():
            before = last[1].get((server, name), FunctionCounts(name))
            if ended := now.ended - before.ended:
                key = f"{server}.{name or '*'}"
                had_ended, had_failed = minute.functions.get(key, (0, 0))
                minute.functions[key] = had_ended + ended, had_failed + now.failed - before.failed

    def as_json(self, now_s: float) -> bytes:
        """The answer of `GET /hour`."""
        end = int(now_s // 60)
        self._minutes = {at: one for at, one in self._minutes.items() if end - MINUTES < at <= end}
        return msgspec.json.encode(self._minutes)

    def keep(self, text: bytes) -> None:
        """Write the result of `as_json` to the file. If that fails, the gateway goes on without it."""
        beside = self._path.with_suffix(f".{os.getpid()}")
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            beside.write_bytes(text)
            beside.replace(self._path)
            self._is_kept = True
        except OSError as error:
            if self._is_kept:
                log.warning("the page's last hour will not outlast this gateway: %s: %s", self._path, error.strerror)
            self._is_kept = False


def _read(path: Path) -> dict[int, Minute]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[int, Minute])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        log.warning("the page begins a new hour: %s: %s", path, error)
        return {}
