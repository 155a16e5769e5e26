"""The parent's side of the connection to a Python child process. `palm.net.children.child_main` implements the child's
side.

Each child is a fresh interpreter, never a fork. Messages that are not part of the language-neutral worker protocol are
pickled, which is safe because the parent and the child are parts of one program, run by one user. The parent also holds
one pipe that it never writes to. When the parent exits, that pipe closes. The child has arranged to be killed, together
with its subprocesses, as soon as the pipe closes.
"""

from __future__ import annotations

import os
import pickle
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from msgspec.structs import replace

from palm.core.message import Peer, Status
from palm.journal.subscriptions import pause_listeners
from palm.net.children.connection import ChildConnection
from palm.net.system import forks
from palm.ports.child import ChildMessages, Parent
from palm.runtime.user_code.envelope import Work
from palm.wire import worker
from palm.wire.worker_messages import AdapterMessage, Native, Outcome

CONNECTION_REFUSED = "connection_refused"
"""The event with which a child asks for the connections of its parent's journal listeners."""


class PythonAdapter:
    """The `palm.net.children.connection.LanguageAdapter` for Python children."""

    def __init__(self, init: Sequence[object], inherits: Sequence[int] = ()) -> None:
        """Create the adapter. `init` is the child's configuration. `inherits` lists extra file descriptors that the
        child process inherits.
        """
        self._init = init
        self._inherits = inherits

    def connect(self) -> ChildConnection:
        """Create the socket and pipes for a new child process. The child receives the descriptor numbers (see
        `ChildPipes`) as its last command-line arguments.
        """
        with ExitStack() as opened, ExitStack() as startup_resources:
            control_socket, child_socket = socket.socketpair()
            opened.enter_context(control_socket)
            startup_resources.enter_context(child_socket)
            permits_reader, permits_writer = _pipe(opened, opened)
            outcomes_reader, outcome_writer = _pipe(opened, startup_resources)
            cancelled, cancel = _pipe(opened, opened)
            parent_alive, parent_alive_writer = os.pipe()
            startup_resources.callback(os.close, parent_alive)
            forks.register_fd(parent_alive_writer)
            opened.callback(forks.close_fd, parent_alive_writer)
            control_socket.setblocking(False)
            for fd in (permits_reader, permits_writer, outcomes_reader):
                os.set_blocking(fd, False)
            child_fds = child_socket.fileno(), permits_reader, outcome_writer, parent_alive, cancelled
            return ChildConnection(
                control_socket=control_socket,
                permits_writer=permits_writer,
                permits_reader=permits_reader,
                outcomes_reader=outcomes_reader,
                cancellation=(cancelled, cancel),
                resources=opened.pop_all(),
                startup_resources=startup_resources.pop_all(),
                arguments=tuple(map(str, child_fds)),
                pass_fds=(*child_fds, *self._inherits),
            )

    def init_message(self) -> bytes:
        return worker.encode_init("", Peer(""), 0, pickle.dumps(self._init, pickle.HIGHEST_PROTOCOL))

    def encode_work(
        self,
        function: str,
        messages: Sequence[ChildMessages],
        sizes: Sequence[int] | None,
        number: int,
        concurrent: bool = False,
    ) -> bytes:
        return worker.encode_native_work(function, *pack_messages(messages, sizes), number if concurrent else 0)

    def convert_outcomes(
        self, function: str, batches: Sequence[ChildMessages], outcomes: Sequence[Outcome]
    ) -> Sequence[Any]:
        if set(map(type, outcomes)) == {bytes}:
            return outcomes
        return [outcome if type(outcome) is bytes else _unpack_outcome(outcome) for outcome in outcomes]

    def handle_message(
        self, message: AdapterMessage, context: Work | None, parent: Parent, send: Callable[[bytes], None]
    ) -> None:
        assert isinstance(message, Native), "a Python child makes requests through its own client"
        event, *arguments = pickle.loads(message.data)
        if event == CONNECTION_REFUSED:
            pause_listeners(*arguments)
        else:
            getattr(parent, f"on_{event}")(*arguments)


def _pipe(reads: ExitStack, writes: ExitStack) -> tuple[int, int]:
    fds = os.pipe()
    for fd, stack in zip(fds, (reads, writes), strict=True):
        stack.callback(os.close, fd)
    return fds


def _unpack_outcome(outcome: Outcome) -> Any:
    return pickle.loads(outcome.data) if isinstance(outcome, Native) else Status.EMPTY


def pack_messages(messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> tuple[list[bytes], bytes]:
    """Split messages into two parts: the raw payloads, and a pickle of all the messages' other fields."""
    payloads: list[Any] = [payload for group in messages for payload in group.batch.payloads]
    others = {}
    if set(map(type, payloads)) != {bytes}:  # for example the tuples of `gather`
        others = {i: payload for i, payload in enumerate(payloads) if type(payload) is not bytes}
        payloads = [payload if type(payload) is bytes else b"" for payload in payloads]
    rest = [(invoke_id, replace(batch, payloads=[])) for invoke_id, batch in messages]
    return payloads, pickle.dumps((rest, sizes, others), pickle.HIGHEST_PROTOCOL)


def unpack_messages(payloads: list[Any], native: bytes) -> tuple[list[ChildMessages], Sequence[int] | None]:
    """Rebuild the messages and call sizes from the output of `pack_messages`."""
    rest, sizes, others = pickle.loads(native)
    for index, payload in others.items():
        payloads[index] = payload
    messages: list[ChildMessages] = []
    first = 0
    for invoke_id, batch in rest:
        batch.payloads = payloads[first : first + len(batch)]
        messages.append(ChildMessages(invoke_id, batch))
        first += len(batch)
    return messages, sizes


def pack_outcome(outcome: Any) -> bytes | None | Native:
    """Encode the outcome of one message for the parent."""
    if type(outcome) is bytes:
        return outcome
    return None if outcome is Status.EMPTY else Native(pickle.dumps(outcome, pickle.HIGHEST_PROTOCOL))
