"""Recognizes a real client in a simulated test, whose servers it cannot reach."""

from __future__ import annotations

from inspect import CO_OPTIMIZED
from traceback import walk_tb
from typing import Any

from palm.client.connection import ClientConnection
from palm.messaging.core import ClientCore
from palm.sim.user_code.user_files import is_palm_file

ADVICE = (
    "This test uses a real client, which cannot reach simulated servers: use `sim.client()` instead of "
    "`palm.Client()`, or `sim.async_client()` instead of `palm.AsyncClient()`."
)
_REAL_MODULES = ("palm.net.client_world", "palm.net.host")
"""The modules of a real client's world and signals. They are not imported, because they load ZeroMQ and gRPC."""


def is_from_real_client(error: BaseException) -> bool:
    """Whether the error has passed through a client of a real cluster. Its class depends on what is running there."""
    frames = [frame for frame, _ in walk_tb(error.__traceback__) if is_palm_file(frame.f_code.co_filename)]
    return any(_is_part_of_real_client(value) for frame in frames for value in list(frame.f_locals.values()))


def is_near_real_client(error: BaseException) -> bool:
    """Whether the code that has failed has a real client in a variable. A real server may have answered that client."""
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    # Only functions count, because the locals of an `eval` can be any object, and reading it would run the user's code.
    functions = [frame for frame in frames if frame.f_code.co_flags & CO_OPTIMIZED]
    scopes = [scope for frame in functions for scope in (frame.f_locals, frame.f_globals)]
    clients = [value for scope in scopes for value in list(scope.values()) if issubclass(type(value), ClientConnection)]
    return any(map(_is_part_of_real_client, clients))


def _is_part_of_real_client(value: Any) -> bool:
    if issubclass(type(value), ClientConnection):
        value = vars(value).get("_core")  # its constructor may have raised
    if type(value) is ClientCore:
        value = getattr(value, "world", None)
    return type(value).__module__ in _REAL_MODULES
