"""Builds a server class for a program in another language. All functions of the class run in that program's
processes.

### Java and JavaScript processes

When a concurrent call times out or is no longer needed, PALM interrupts its thread or aborts its `message.signal`. If
it is still running 10 s later, new calls go to another process, and the old one is killed once its other calls have
finished. Functions without `threads` or `concurrentCalls` never share a process with a running call.

If a process crashes, all its running messages run again. A message that was running during two crashes then runs alone,
so that only the one that causes them becomes a dead letter.

A function has seen its cancellation once `Palm.isCancelled()` returns true, or if it has read `message.signal`.
JavaScript tells all nested calls in progress, so set `cancellable: false` on a function that shares a call's promise
with other messages.

Suppose that `shop.order` calls `bank.charge`, and does not catch that call's `WaitTimeout`. The caller gets
`HandlerFailed` with the `cause` `"WaitTimeout"`, and it is not definite, because the charge may still happen. If
`shop.order` throws its own exception with the timeout in its chain of causes, there is no `cause`, but the error is
still not definite. A `CompletionException`, `ExecutionException` or `AggregateError` counts as the error inside it.

In the simulator, an `exec:` command starts in the current directory, and a function cannot see the time left until its
deadline. Concurrent calls take turns, and switch only at a nested call or store operation. If one holds a lock at that
point and blocks another, the simulator falls back on a wall-clock timeout, so the seed may not reproduce the run.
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
