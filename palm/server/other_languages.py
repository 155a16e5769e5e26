"""Builds a server class for a program in another language. All functions of the class run in that program's
processes.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from palm.core.kinds import KINDS
from palm.errors import BadRequest
from palm.runtime.user_code.options import function, options_of, set_options
from palm.server import servers
from palm.server.servers import RegisteredServer
from palm.wire.worker import Function, Offers

CLASSES: dict[str, type[RegisteredServer]] = {name: getattr(servers, name) for name in KINDS if hasattr(servers, name)}


def server_class(offers: Offers) -> type[RegisteredServer]:
    """Build a server class from the functions that a program declares. Raises `BadRequest` if the declaration is
    invalid.
    """
    if offers.kind not in CLASSES:
        raise BadRequest(f"a server cannot be a {offers.kind!r}; it can be {', '.join(CLASSES)}")
    if not offers.functions:
        raise BadRequest("the program serves no function")
    functions = {one.name: _function(one, folds=KINDS[offers.kind].reduces) for one in offers.functions}
    # Set the class's module to `__main__`, because methods defined in PALM's own modules are never served.
    members = {**offers.attributes, **functions, "__module__": "__main__"}
    return type(offers.name or "Server", (CLASSES[offers.kind],), members)


def _function(one: Function, *, folds: bool) -> Any:
    def runs_elsewhere(self: object, payload: bytes) -> bytes:
        raise AssertionError("it runs in a worker process")

    def folds_elsewhere(self: object, one: bytes, other: bytes) -> bytes:
        raise AssertionError("it runs in a worker process")

    stands_for: Any = folds_elsewhere if folds and one.name not in _ALONE else runs_elsewhere
    stands_for.__name__, stands_for.__module__ = one.name, "__main__"
    # Declare no parameter types, so that payloads reach the other program without being decoded.
    stands_for.__annotations__ = {"return": bytes | None} if one.optional_result else {}
    options: dict[str, Any] = {
        "retries": one.retries,
        "backoff": one.backoff_s,
        "timeout": one.timeout_s,
        "at_most_once": one.at_most_once,
        "concurrency": one.concurrency,
        "batch": one.batch,
        "callers": one.callers,
    }
    said = {name: value for name, value in options.items() if value is not None}
    function(process=True, **said)(stands_for)
    set_options(stands_for, replace(options_of(stands_for), shares_process=one.shares_process))
    return stands_for


_ALONE = ("key", "on_term")
"""The methods of a `ReduceServer` that do not take two payloads."""
