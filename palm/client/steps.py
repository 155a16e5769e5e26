"""Defines the generator type `Steps`. Each client operation is written once as such a generator, so that `Client` and
`AsyncClient` can share it.

An operation is a generator of the type `Steps`, and never blocks. To wait, the generator yields a timeout in seconds,
or None for no limit. The `yield` expression returns True if the operation's `wake` callback was called during the wait.
The generator's return value or exception goes to the user. `Client` performs the waits by blocking a thread, and
`AsyncClient` by awaiting a future. Any thread may call `wake`, after which the generator checks what has changed.
"""

from __future__ import annotations

from typing import Callable, Generator, TypeVar

from palm.errors import ClientClosed

Value = TypeVar("Value")
Wake = Callable[[], None]
Steps = Generator["float | None", bool, Value]


def client_closed_error() -> ClientClosed:
    return ClientClosed("the client is closed: create a new one, or use it inside its `with` block")
