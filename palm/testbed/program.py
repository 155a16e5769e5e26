"""Runs a program written in a language other than Python as a server, in a scenario on real processes.

Calls are sent to the program one at a time, so that the server instance knows when the handling of each message starts.
The start times are needed to trigger a scenario's faults and to evaluate its checks.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from palm.core.message import Header
from palm.net.children.external import ExternalAdapter, StartedWorker, start_worker
from palm.net.children.process import ChildProcess
from palm.ports.child import CallEnded, CancelCall, Child, ChildConfig, ChildMessages, Parent
from palm.runtime.user_code.process_context import ProcessContext, bind
from palm.server.answers import execute_request
from palm.server.other_languages import server_class
from palm.testbed.host import CallPadding


class Program:
    """A server program written in a language other than Python. Creating this object raises BadRequest if the program
    does not define a valid server.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._started: list[StartedWorker] = [start_worker(command, os.environ)]
        """The process that was started to list the server's functions. This process keeps running after it has listed
        the functions, and becomes the server's first worker.
        """
        self.make = server_class(self._started[0].offers)

    def start(self, context: ProcessContext, padding: CallPadding, config: ChildConfig, parent: Parent) -> Child:
        server = self.make()
        bind(server, context)
        adapter = ExternalAdapter(
            config, partial(execute_request, server), "", self._started.pop() if self._started else None
        )
        return SerialChild(partial(ChildProcess, self._command, os.environ, adapter), padding.pad, parent)


class _Call(NamedTuple):
    messages: list[ChildMessages]
    """The messages of this call, split so that each list entry holds exactly one message."""
    is_batch: bool


class SerialChild:
    """Wraps a child process so that it receives its calls one at a time.

    The server instance uses this object as its `Child`, and this object receives the `Parent` callbacks from the real
    child process. The `pad_call` callback receives each call's actual duration in ns, and prolongs the call to the
    duration that the scenario specifies. The `pad_call` callback is allowed to block.
    """

    def __init__(self, start: Callable[[Parent], Child], pad_call: Callable[[int], None], parent: Parent) -> None:
        self._pad_call = pad_call
        self._parent = parent
        self._function = ""
        self._calls: deque[_Call] = deque()
        """The queue of function calls that have not yet been sent to the child process."""
        self._outcomes: list[Any] = []
        """The outcomes that the child process has returned so far for the messages of the current call."""
        self._has_died = False
        self._child = start(self)
        self.name = self._child.name

    def __getattr__(self, name: str) -> Any:  # the rest of the interfaces `Parent` and `Child`
        return getattr(self._parent if name.startswith("on_") else self._child, name)

    def submit(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        self._function = function
        singles = iter([group.slice(index, index + 1) for group in messages for index in range(len(group.batch))])
        if sizes is None:
            self._calls.extend(_Call([batch], False) for batch in singles)
        else:
            self._calls.extend(_Call([next(singles) for _ in range(size)], True) for size in sizes)
        self._start_next()

    def start_call(
        self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, ended: CallEnded
    ) -> CancelCall:
        def spend_service_time(outcomes: Sequence[Any], elapsed_ns: int) -> None:
            self._pad(elapsed_ns, partial(ended, outcomes, elapsed_ns))

        self._announce(messages)
        return self._child.start_call(function, messages, sizes, spend_service_time)

    def withdraw_unstarted(self) -> int:
        count = len(self._calls)
        self._calls.clear()
        return count

    def _start_next(self) -> None:
        messages, is_batch = self._calls.popleft()
        self._announce(messages)
        self._child.submit(self._function, messages, [len(messages)] if is_batch else None)

    def _announce(self, messages: Sequence[ChildMessages]) -> None:
        for _, batch in messages:
            for index, sequence in enumerate(batch.sequences):
                self._parent.on_started(batch.header, sequence, batch.attempts[index] if batch.attempts else 1)

    def _pad(self, elapsed_ns: int, then: Callable[[], None]) -> None:
        """Prolong a call, and then call `then` unless the child process has died meanwhile."""
        padding = asyncio.get_running_loop().run_in_executor(None, self._pad_call, elapsed_ns)
        padding.add_done_callback(lambda _: None if self._has_died else then())

    def _on_padded(self, elapsed_ns: int) -> None:
        outcomes, self._outcomes = self._outcomes, []
        is_idle = not self._calls
        self._parent.on_ended(outcomes, elapsed_ns, is_idle=is_idle)  # if idle, may call `submit` again immediately
        if not is_idle:
            self._start_next()

    # -- Parent -------------------------------------------------------------------------------------------------------

    def on_ready(self) -> None:
        self.name = self._child.name
        self._parent.on_ready()

    def on_started(self, header: Header, sequence: int, attempt: int) -> None:
        """Do nothing, because only Python child processes report that a call has begun."""

    def on_ended(self, outcomes: Sequence[Any], duration_ns: int, *, is_idle: bool) -> None:
        self._outcomes += outcomes
        if is_idle:
            self._pad(duration_ns, partial(self._on_padded, duration_ns))

    def on_died(self, cause: str) -> None:
        self._has_died = True
        self._parent.on_died(cause)
