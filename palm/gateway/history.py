"""Per-minute message counts of the last hour, saved in a file so that they survive a restart of the gateway."""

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
    """The number of seconds in this minute during which a gateway was running."""
    functions: dict[str, tuple[int, int]] = {}
    """Maps each `server.function` to two counts: the messages that finished, and the finished messages that failed."""
    application_errors: int | msgspec.UnsetType = msgspec.UNSET
    """The messages of all functions that finished with an application error. They do not count as failed."""


class History:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._minutes = _read(path)
        """The counts for each minute, keyed by Unix time in minutes."""
        self._last: tuple[float, dict[Function, FunctionCounts]] | None = None
        self._was_saved = True

    def record(self, totals: Mapping[Function, FunctionCounts], now_s: float) -> None:
        """Add the messages that have finished since the previous call to the counts of the current minute."""
        previous, self._last = self._last, (now_s, dict(totals))
        if previous is None or now_s <= previous[0]:
            return
        minute = self._minutes.setdefault(int(now_s // 60), Minute())
        minute.seen_s += now_s - previous[0]
        for (server, name), counts in totals.items():
            before = previous[1].get((server, name), FunctionCounts(name))
            if answers := counts.application_errors - before.application_errors:
                minute.application_errors = (minute.application_errors or 0) + answers
            if ended := counts.ended - before.ended:
                key = f"{server}.{name or '*'}"
                ended_so_far, failed_so_far = minute.functions.get(key, (0, 0))
                minute.functions[key] = ended_so_far + ended, failed_so_far + counts.failed - before.failed

    def as_json(self, now_s: float) -> bytes:
        """Return the response body of `GET /hour`."""
        end = int(now_s // 60)
        self._minutes = {minute: counts for minute, counts in self._minutes.items() if end - MINUTES < minute <= end}
        return msgspec.json.encode(self._minutes)

    def save(self, text: bytes) -> None:
        """Write the JSON-encoded history to its file. A failure to write is logged once, and is not fatal."""
        temporary = self._path.with_suffix(f".{os.getpid()}")
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_bytes(text)
            temporary.replace(self._path)
            self._was_saved = True
        except OSError as error:
            if self._was_saved:
                log.warning("cannot save the dashboard's history to %s: %s", self._path, error.strerror)
            self._was_saved = False


def _read(path: Path) -> dict[int, Minute]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[int, Minute])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        log.warning("cannot read the dashboard's history from %s, starting a new one: %s", path, error)
        return {}
