"""How an instance handles a misbehaving child process."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from logging import LogRecord
from pathlib import Path
from typing import Any

import pytest

from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import Stage
from palm.errors import BadRequest
from palm.net.children import driver
from palm.net.children import external as external
from palm.net.children import process as children
from palm.net.children.connection import Process
from palm.net.children.external import SOCKET_VARIABLE, ExternalAdapter, start_process, start_worker
from palm.net.children.process import ChildProcess
from palm.ports.child import ChildConfig, ChildMessages
from palm.wire.worker_messages import FunctionRequest

CONFIG = ChildConfig("odd", Peer("odd"), ("echo",), False, 1 << 20, 1 << 20, False)
MESSAGES = ChildMessages(1, Batch(Header(JobId(Peer("client"), 1, 1), (Stage("odd", "echo"),), 0), 0, [0], [b"x"]))


MISBEHAVING = sys.executable, str(Path(__file__).with_name("misbehaving_child.py"))


class RecordingParent:
    """A `palm.ports.child.Parent` that records the child's events."""

    def __init__(self) -> None:
        self.events: asyncio.Queue[str] = asyncio.Queue()

    def on_ready(self) -> None:
        self.events.put_nowait("ready")

    def on_started(self, header: Header, sequence: int, attempt: int) -> None:
        raise AssertionError("only Python child processes send this event")

    def on_yielded(self, header: Header, sequence: int, index: int, result: bytes) -> None:
        raise AssertionError("only Python child processes send this event")

    def on_ended(self, outcomes: Sequence[Any], duration_ns: int, *, is_idle: bool) -> None:
        self.events.put_nowait(f"ended {len(outcomes)}{' over' * is_idle}")

    def on_logged(self, record: LogRecord) -> None:
        raise AssertionError("unexpected log record from the child")

    def on_marked(self, name: str, header: Header | None, sequence: int) -> None:
        raise AssertionError("unexpected mark from the child")

    def on_died(self, cause: str) -> None:
        self.events.put_nowait(cause)


async def _answer(_: FunctionRequest) -> bytes:
    raise AssertionError("unexpected request from the child")


def start(*command: str) -> tuple[ChildProcess, asyncio.Queue[str]]:
    parent = RecordingParent()
    return ChildProcess(command, os.environ, ExternalAdapter(CONFIG, _answer, "", None), parent), parent.events


def test_program_that_connects_but_stays_silent_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens if the program is stopped right after it connects."""
    monkeypatch.setattr(external, "START_TIMEOUT_S", 0.1)

    def start(command: Sequence[str], environment: Mapping[str, str]) -> Process:
        silent.connect(environment[SOCKET_VARIABLE])
        return start_process(command, environment)

    with socket.socket(socket.AF_UNIX) as silent, pytest.raises(BadRequest, match="sleep did not list its functions"):
        start_worker(["sleep", "60"], os.environ, start)


@pytest.mark.parametrize(
    ("behaviour", "reason"),
    [("leaves", "was killed because it had closed its socket"), ("fails", "did not start: no model")],
)
def test_child_that_disconnects_or_fails_to_start_is_killed(
    behaviour: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The child would otherwise keep running."""
    monkeypatch.setattr(children, "EXIT_TIMEOUT_S", 0.0)

    async def live() -> None:
        _, events = start(*MISBEHAVING, behaviour)
        assert await events.get() == reason

    asyncio.run(asyncio.wait_for(live(), 30))


def test_missing_child_program_is_reported() -> None:
    async def live() -> None:
        _, events = start("/no/such/program")
        assert await events.get() == "cannot be started: [Errno 2] No such file or directory: '/no/such/program'"

    asyncio.run(asyncio.wait_for(live(), 30))


@pytest.mark.parametrize("sizes", [None, [1, 1]])
def test_child_that_reports_an_unstarted_call_is_killed(sizes: list[int] | None) -> None:
    """The reported call is not handed to another child."""

    async def live() -> None:
        child, events = start(*MISBEHAVING, "guesses")
        assert await events.get() == "ready"
        child.submit("echo", [MESSAGES, MESSAGES], sizes)
        assert await events.get() == "ended 1"
        assert child.withdraw_unstarted() == 0
        assert await events.get() == "was killed because it reported calls that it had not begun"

    asyncio.run(asyncio.wait_for(live(), 30))


def test_work_is_taken_back_from_a_frozen_child(monkeypatch: pytest.MonkeyPatch) -> None:
    """A child has a limited time to start a call, which allows for large payloads."""
    monkeypatch.setattr(driver, "BEGIN_TIMEOUT_S", 0.1)

    async def live() -> None:
        child, events = start(*MISBEHAVING, "serves")
        assert await events.get() == "ready"
        pid = int(child.name.removeprefix("process "))
        os.kill(pid, signal.SIGSTOP)
        child.submit("echo", [MESSAGES], None)
        assert child.withdraw_unstarted() == 1
        os.kill(pid, signal.SIGCONT)
        assert await events.get() == "ended 0 over"
        os.kill(pid, signal.SIGSTOP)
        child.submit("echo", [MESSAGES], None)
        while not child.withdraw_unstarted():
            await asyncio.sleep(0.01)
        child.kill()
        assert await events.get() == "was killed by SIGKILL"

    asyncio.run(asyncio.wait_for(live(), 30))
