"""Builds a server class for a program in another language. All functions of the class run in that program's
processes.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from palm.core.kinds import KINDS
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.options import function, options_of, set_options
from palm.server import servers
from palm.server.servers import RegisteredServer
from palm.wire.worker_messages import FunctionDescription, ServerDescription

CLASSES: dict[str, type[RegisteredServer]] = {
    name: getattr(servers, name) for name, kind in KINDS.items() if hasattr(servers, name) and not kind.maps
}


def server_class(offers: ServerDescription) -> type[RegisteredServer]:
    """Build a server class from the functions that a program declares. Raises `BadRequest` if the declaration is
    invalid.
    """
    if offers.kind not in CLASSES:
        raise BadRequest(f"unknown kind of server {offers.kind!r}; expected one of {', '.join(CLASSES)}")
    if not offers.functions:
        raise BadRequest("the program declares no functions")
    functions = {
        declared.name: _function(declared, reduces=KINDS[offers.kind].reduces) for declared in offers.functions
    }
    # Set the class's module to `__main__`, because methods defined in PALM's own modules are never served.
    members = {**offers.attributes, **functions, "__module__": "__main__"}
    return type(offers.name or "Server", (CLASSES[offers.kind],), members)


def _function(declared: FunctionDescription, *, reduces: bool) -> Any:
    def remote_function(self: object, payload: bytes) -> bytes:
        raise AssertionError("this stub is never called, because the function runs in a worker process")

    def remote_reducer(self: object, left: bytes, right: bytes) -> bytes:
        raise AssertionError("this stub is never called, because the function runs in a worker process")

    stub: Any = remote_reducer if reduces and declared.name not in _NON_REDUCING_HOOKS else remote_function
    stub.__name__, stub.__module__ = declared.name, "__main__"
    # Declare no parameter types, so that payloads reach the other program without being decoded.
    stub.__annotations__ = {"return": bytes | None} if declared.optional_result else {}
    stub.may_stream = True  # the program does not say which of its functions have several results
    options: dict[str, Any] = {
        "retries": declared.retries,
        "backoff": declared.backoff_s,
        "max_backoff": declared.max_backoff_s,
        "rate": declared.rate,
        "timeout": declared.timeout_s,
        "at_most_once": declared.at_most_once,
        "concurrency": declared.concurrency,
        "batch": declared.batch,
        "callers": declared.callers,
        "cancellable": declared.cancellable,
    }
    given_options = {name: value for name, value in options.items() if value is not None}
    function(process=True, **given_options)(stub)
    set_options(stub, replace(options_of(stub), shares_process=declared.shares_process))
    return stub


_NON_REDUCING_HOOKS = ("key", "on_term")
"""The names of the `ReduceServer` methods that are not reduce functions. A reduce function is a method that combines
two payloads.
"""
