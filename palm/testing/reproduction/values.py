"""The values that describe a reproduction, and that its two processes exchange."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal

from msgspec import Struct

from palm.errors import DeadLettered, FateUnknown, HandlerFailed, PalmError

CRASH = "a crash"
"""The `kind` of a failure that has ended the process. No exception has this name."""


class Project(Struct, frozen=True):
    """The code to load, as the command line names it."""

    servers: list[str]
    folder: str
    setup: str | None
    settings: str | None


class Message(Struct, frozen=True, kw_only=True):
    """A message to run. `palm.testing.reproduce` describes the fields."""

    route: Any  # `RouteText` is recursive, which msgspec cannot decode
    stage: int | None = None
    payloads: list[bytes]
    form: str = ""
    id: str
    at: datetime
    tries: int = 1
    headers: dict[str, str]


class Failure(Struct, frozen=True):
    """An error. `function` is a `server.function`, or "" if it is unknown."""

    kind: str
    text: str
    function: str = ""
    traceback: str = ""

    @classmethod
    def of(cls, error: PalmError) -> Failure:
        if isinstance(error, HandlerFailed):
            kind = CRASH if error.kind == "WorkerLost" else error.kind
            return cls(kind, error.text, f"{error.server}.{error.function}", error.remote_traceback)
        return cls(CRASH if isinstance(error, DeadLettered | FateUnknown) else type(error).__name__, str(error))

    def __str__(self) -> str:
        place = f" in {self.function}" if self.function else ""
        return f"{self.kind}{place}: {self.text}"


class Event(Struct, frozen=True):
    """A line of the child's report. Each is written at once, because the process may crash at any time."""

    kind: Literal["started", "read", "refused", "reduction", "problem", "ended"]
    text: str = ""
    failure: Failure | None = None
