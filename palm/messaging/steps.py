"""Defines the generator type `Steps`. Each client operation is written once as such a generator, so that `Client` and
`AsyncClient` can share it.

An operation is a generator of the type `Steps`, and never blocks. To wait, the generator yields a timeout in seconds,
or None for no limit. The `yield` expression returns True if the operation's `wake` callback was called during the wait.
The generator's return value or exception goes to the user. `Client` performs the waits by blocking a thread, and
`AsyncClient` by awaiting a future. Any thread may call `wake`, after which the generator checks what has changed.
"""

from __future__ import annotations

from typing import Awaitable, Callable, Generator, Protocol, TypeVar

from palm.errors import ClientClosed
from palm.ports.host import Signal
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import ClientWorld

Value = TypeVar("Value")
Wake = Callable[[], None]
Steps = Generator["float | None", bool, Value]


class EngineHandle(Protocol):
    """The methods of `ClientCore` through which its own components reach the engine on the I/O thread."""

    world: ClientWorld
    is_closed: bool

    def connect(self, wake: Wake, timeout: float | None = None) -> Steps[ClientEngine]: ...

    def call_on_io_thread(self, wake: Wake, function: Callable[[], Value]) -> Steps[Value]: ...

    def await_on_io_thread(
        self, wake: Wake, work: Callable[[ClientEngine], Awaitable[Value]], timeout_s: float = ...
    ) -> Steps[Value]: ...


def run_steps(steps: Steps[Value], signal: Signal) -> Value:
    """Drive a `Steps` generator to completion, blocking on the signal whenever it yields a wait."""
    try:
        wait_s = next(steps)
        while True:
            wait_s = steps.send(signal.wait(wait_s))
    except StopIteration as end:
        value: Value = end.value
        return value
    finally:
        steps.close()


def client_closed_error() -> ClientClosed:
    return ClientClosed("the client is closed: create a new one, or use it inside its `with` block")
