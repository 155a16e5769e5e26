"""The parent's side of the connection to a Python child process. `palm.net.children.child_main` implements the child's
side.

Each child is a fresh interpreter, never a fork. Messages that are not part of the language-neutral worker protocol are
pickled, which is safe because both processes run the same user's program. The parent also holds one pipe that it never
writes to. When the parent exits, the unused pipe closes, which kills the child and the child's subprocesses.
"""

from __future__ import annotations

import os
import pickle
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from palm.core.message import Peer, Status
from palm.net.children.connection import ChildConnection
from palm.net.system import forks
from palm.ports.child import ChildMessages, Parent
from palm.runtime.user_code.envelope import Work
from palm.wire import worker
from palm.wire.worker import Native, Outcome


class Python:
    """The `palm.net.children.connection.LanguageAdapter` for Python children."""

    def __init__(self, birth: Sequence[object], inherits: Sequence[int] = ()) -> None:
        """Create the adapter. `birth` is the child's configuration, and `inherits` are extra descriptors to pass on."""
        self._birth = birth
        self._inherits = inherits

    def join(self) -> ChildConnection:
        """Create the socket and pipes for a new child process. The child receives the descriptor numbers (see
        `ChildPipes`) as its last command-line arguments.
        """
        with ExitStack() as opened, ExitStack() as theirs:
            words, heard = socket.socketpair()
            opened.enter_context(words)
            theirs.enter_context(heard)
            take, put = _pipe(opened, opened)
            ended, tells = _pipe(opened, theirs)
            cancelled, cancel = _pipe(opened, opened)
            lives, ours = os.pipe()
            theirs.callback(os.close, lives)
            forks.keep_fd(ours)
            opened.callback(forks.close, ours)
            words.setblocking(False)
            for fd in (take, put, ended):
                os.set_blocking(fd, False)
            ends = heard.fileno(), take, tells, lives, cancelled
            return ChildConnection(
                words=words,
                put=put,
                take=take,
                ended=ended,
                cancellation=(cancelled, cancel),
                open=opened.pop_all(),
                theirs=theirs.pop_all(),
                arguments=tuple(map(str, ends)),
                passed=(*ends, *self._inherits),
            )

    def init_message(self) -> bytes:
        return worker.encode_init("", Peer(""), 0, pickle.dumps(self._birth, pickle.HIGHEST_PROTOCOL))

    def work(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, number: int) -> bytes:
        return worker.native_work(function, *packed(messages, sizes))

    def judged(self, function: str, given: Sequence[ChildMessages], outcomes: Sequence[Outcome]) -> Sequence[Any]:
        if set(map(type, outcomes)) == {bytes}:
            return outcomes
        return [one if type(one) is bytes else _outcome(one) for one in outcomes]

    def handle_message(
        self, word: worker.Own, context: Work | None, parent: Parent, say: Callable[[bytes], None]
    ) -> None:
        assert isinstance(word, Native), "a Python child makes requests through its own client"
        what, *rest = pickle.loads(word.data)
        match what:
            case "begun":
                parent.on_started(*rest)
            case "yielded":
                parent.on_yielded(*rest)
            case "logged":
                parent.on_logged(*rest)
            case "marked":
                parent.on_marked(*rest)


def _pipe(reads: ExitStack, writes: ExitStack) -> tuple[int, int]:
    fds = os.pipe()
    for fd, stack in zip(fds, (reads, writes), strict=True):
        stack.callback(os.close, fd)
    return fds


def _outcome(outcome: Outcome) -> Any:
    return pickle.loads(outcome.data) if isinstance(outcome, Native) else Status.EMPTY


def packed(messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> tuple[list[bytes], bytes]:
    """Split messages into their raw payloads and a pickle of everything else."""
    payloads: list[Any] = [payload for one in messages for payload in one.payloads]
    others = {}
    if set(map(type, payloads)) != {bytes}:  # for example the tuples of `gather`
        others = {i: payload for i, payload in enumerate(payloads) if type(payload) is not bytes}
        payloads = [payload if type(payload) is bytes else b"" for payload in payloads]
    rest = [one._replace(payloads=[]) for one in messages]
    return payloads, pickle.dumps((rest, sizes, others), pickle.HIGHEST_PROTOCOL)


def unpacked(payloads: list[Any], native: bytes) -> tuple[list[ChildMessages], Sequence[int] | None]:
    """Rebuild the messages and call sizes from the output of `packed`."""
    rest, sizes, others = pickle.loads(native)
    for place, payload in others.items():
        payloads[place] = payload
    messages: list[ChildMessages] = []
    first = 0
    for one in rest:
        end = first + len(one.sequences)
        messages.append(one._replace(payloads=payloads[first:end]))
        first = end
    return messages, sizes


def pack_outcome(outcome: Any) -> bytes | None | Native:
    """Encode the outcome of one message for the parent."""
    if type(outcome) is bytes:
        return outcome
    return None if outcome is Status.EMPTY else Native(pickle.dumps(outcome, pickle.HIGHEST_PROTOCOL))
