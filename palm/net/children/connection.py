"""The sockets and pipes between a server instance and a child process, and the interfaces for the code that is specific
to the child's programming language.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Protocol

from palm.net.children.shared_memory import CallMemory
from palm.ports.child import ChildMessages, Parent
from palm.runtime.user_code.envelope import Work
from palm.wire.worker_messages import AdapterMessage, Outcome


class Process(Protocol):
    """The part of `subprocess.Popen` that PALM uses."""

    @property
    def pid(self) -> int: ...
    @property
    def returncode(self) -> int | None: ...
    def poll(self) -> int | None: ...
    def kill(self) -> None: ...
    def wait(self, timeout: float | None = None) -> int: ...


@dataclass(slots=True, kw_only=True)
class ChildConnection:
    """The sockets and pipes between a server instance and one child process. This object also holds the command-line
    arguments and environment variables that tell the child how to open them.
    """

    control_socket: socket.socket | None = None
    """The socket for control messages. None until the process has connected to `listener`."""
    process: Process | None = None
    """The child process, if the process is already running and has reported which functions it provides. None if the
    process has yet to be started.
    """
    listener: socket.socket | None = None
    permits_writer: int
    permits_reader: int
    """The write end (`permits_writer`) and read end (`permits_reader`) of a pipe that holds one byte for each call that
    the child may start. The parent allows calls by writing bytes to `permits_writer`, and withdraws calls by reading
    bytes back from `permits_reader`.
    """
    outcomes_reader: int
    """The pipe from which the parent reads the outcome of each call."""
    cancellation: tuple[int, int] | None = None
    """The read and write ends of a pipe that signals cancellation to the child process. An unread byte in the pipe
    means that the child's current calls have been cancelled. Only Python child processes have this pipe.
    """
    memory: CallMemory | None = None
    """The shared memory through which the child process claims calls and reports their outcomes. The memory is used
    instead of the pipes if the child process supports shared memory.
    """
    resources: ExitStack
    """Closes all of the connection's resources."""
    startup_resources: ExitStack
    """Closes the resources that are needed only while the child process is starting."""
    arguments: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    pass_fds: tuple[int, ...] = ()


class CallCodec(Protocol):
    """Encodes function calls and decodes their outcomes for child processes written in one programming language."""

    def init_message(self) -> bytes:
        """Encode the message that tells the child process to create its server object."""

    def encode_work(
        self,
        function: str,
        messages: Sequence[ChildMessages],
        sizes: Sequence[int] | None,
        number: int,
        concurrent: bool = False,
    ) -> bytes:
        """Encode the calls passed to `palm.ports.child.Child.submit` or `start_call` as a message for the child."""

    def convert_outcomes(
        self, function: str, batches: Sequence[ChildMessages], outcomes: Sequence[Outcome]
    ) -> Sequence[Any]:
        """Convert the outcomes that the child sent to the form that `palm.runtime.user_code.runner` returns."""


class LanguageAdapter(CallCodec, Protocol):
    """The operations on a child process that depend on the programming language it is written in."""

    def connect(self) -> ChildConnection:
        """Create the sockets and pipes for a child process that is about to start."""

    def handle_message(
        self, message: AdapterMessage, context: Work | None, parent: Parent, send: Callable[[bytes], None]
    ) -> None:
        """Handle a language-specific message from the child process. Call `send` to send a reply to the child."""
