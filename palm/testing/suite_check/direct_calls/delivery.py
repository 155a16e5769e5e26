"""`Delivery`: a recorded call, as a web application that makes the call once for each request."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from palm.errors import Retry
from palm.sim.libraries.django import project as django
from palm.sim.user_code.user_files import raised_at

RETURNED, RETRIED, RAISED, WANTS_RETRY = 200, 202, 409, 429
"""The statuses. Nobody waits for the second copy, so one that a constraint stops has only been refused."""
AFTER_RETRY = object()
"""The result of an eager task that has returned only in a retry, which a worker would have run later."""


@dataclass(eq=False, slots=True)
class Delivery:
    """One message for a function.

    Attributes:
        function: Runs the message. Every call has the same task id.
        is_redelivered: Whether the message runs again if its process dies.
        server: The server object, of which each process needs its own state.
        may_be_helper: Whether it is a method without a decorator, which perhaps no client calls.
        first_error: The class and location of the first exception in a replay.
    """

    name: str
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    is_redelivered: bool
    server: object = None
    may_be_helper: bool = False
    first_error: str = ""

    def __post_init__(self) -> None:
        self.args, self.kwargs = _copied(self.args), _copied(self.kwargs)

    def wsgi(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        try:
            status = RETRIED if self._call() is AFTER_RETRY else RETURNED
        except Exception as error:  # the function's own
            status = self._status_of(error)
        if django.is_configured():
            sys.modules["django.db"].connections.close_all()  # as a worker does
        start_response(f"{status} -", [])
        return []

    async def asgi(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope.get("type") == "lifespan":
            return
        status = RETURNED
        try:
            await self._call()
        except Exception as error:  # the function's own
            status = self._status_of(error)
        await send({"type": "http.response.start", "status": status})

    def _call(self) -> Any:
        return self.function(*_copied(self.args), **_copied(self.kwargs))

    def _status_of(self, error: Exception) -> int:
        cause = (error.__cause__ if isinstance(error, Retry) else None) or error
        self.first_error = self.first_error or f"{type(cause).__name__}{raised_at(cause)}"
        return WANTS_RETRY if isinstance(error, Retry) else RAISED


def _copied(value: Any) -> Any:
    """Copy the containers of JSON, because a function may change its arguments. Other objects may not allow it."""
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return type(value)(map(_copied, value)) if type(value) in (list, tuple) else value
