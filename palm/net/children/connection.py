"""The sockets and pipes between an instance and a child process, and the interface for the child's language."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Protocol

from palm.net.children.shared_memory import CallMemory
from palm.ports.child import ChildMessages, Parent
from palm.runtime.user_code.envelope import Work
from palm.wire import worker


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
    """The sockets and pipes between an instance and one child process, and the arguments and environment variables that
    tell the child how to open them.
    """

    words: socket.socket | None = None
    """The socket for control messages. None until the process has connected to `listener`."""
    process: Process | None = None
    """A process that is already running and has sent its list of functions. None if one must be started."""
    listener: socket.socket | None = None
    put: int
    take: int
    """The two ends of the pipe that holds one byte for each call that the child may start. The instance adds bytes
    through `put`, and withdraws calls by reading from `take`.
    """
    ended: int
    """The pipe from which outcomes are read."""
    cancellation: tuple[int, int] | None = None
    """Both ends of a pipe that holds a byte while the present work is cancelled. Only Python children have it."""
    memory: CallMemory | None = None
    """Shared memory that replaces the pipes, if the process supports it."""
    open: ExitStack
    """Closes all of the connection's resources."""
    theirs: ExitStack
    """Closes the resources that are needed only until the process is ready."""
    arguments: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    passed: tuple[int, ...] = ()


class CallCodec(Protocol):
    """Encodes calls and decodes outcomes for a child of one language."""

    def init_message(self) -> bytes:
        """Encode the message that tells the process to create its server."""
        ...

    def work(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, number: int) -> bytes:
        """Encode the calls passed to `palm.ports.child.Child.give` as a message for the child."""
        ...

    def judged(
        self, function: str, given: Sequence[ChildMessages], outcomes: Sequence[worker.Outcome]
    ) -> Sequence[Any]:
        """Convert the outcomes that the child sent to the form that `palm.runtime.user_code.runner` returns."""
        ...


class LanguageAdapter(CallCodec, Protocol):
    """Everything about a child process that depends on its language."""

    def join(self) -> ChildConnection:
        """Create the connection for a process that is about to start."""
        ...

    def handle_message(
        self, word: worker.Own, context: Work | None, parent: Parent, say: Callable[[bytes], None]
    ) -> None:
        """Handle a message that only children of this language send. `say` sends a reply."""
        ...
