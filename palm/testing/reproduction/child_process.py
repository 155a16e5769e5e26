"""Runs a reproduction in a new process, because its guard cannot be removed, and its function may segfault."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import msgspec

from palm.core.route import RouteText
from palm.errors import BadRequest
from palm.net.children.fork_server import environment_with_palm
from palm.testing.reproduction.values import CRASH, Event, Failure, Message, Project

MAX_CPU_S = 60
"""Simulated time does not pass in a busy loop, so no timeout of the function would end one."""

_PRODUCTION_VARIABLES = "PALM_JOURNAL", "PALM_ETCD", "PALM_ETCD_PASSWORD", "PALM_DLQ"


class ChildOutcome(NamedTuple):
    """The error of a run, if any, the data that it has read, and the operations that were refused."""

    failure: Failure | None
    reads: list[str]
    refusals: list[str]
    skipped_reduction: bool


def reproduce(
    *servers: str,
    route: RouteText,
    payloads: Sequence[bytes],
    id: str,
    at: str,
    stage: int | None = None,
    form: str = "",
    tries: int = 1,
    headers: Mapping[str, str] | None = None,
    setup: str | None = None,
    settings: str | None = None,
    folder: str | os.PathLike[str] = ".",
) -> None:
    """Assert that a message succeeds in the simulator. `palm reproduce --write-test` writes a call of this function.

    The code runs in a new process, with the fakes and guards of `palm check`. The test's fixtures and patches do not
    reach it, so prepare its data in `setup`.

    Args:
        *servers: The files or modules with the servers or Django tasks.
        route: The message's route, from its first stage to the last one that must succeed.
        payloads: The encoded input. It has several parts only if an earlier stage has split the message.
        id: The value of `self.message.id`.
        at: The date and time of the run in ISO 8601 format, with an offset.
        stage: The index of the stage at which to start. Without it, the whole route must run.
        form: The journal's code for how a string payload was encoded, or "" to send the bytes unchanged.
        tries: The first value of `self.message.tries`.
        headers: The message's headers.
        setup: A `module:function` that receives the simulation, and creates tables, rows and fakes.
        settings: Django's settings module.
        folder: The directory from which to load `servers` and `setup`.

    Raises:
        AssertionError: If a function raises, hangs or crashes its process.
        BadRequest: If the code does not load, or cannot run in the simulator.

    Example:
        reproduce("shop.py", route="shop.bill", payloads=[b"7"], id="bill-7", at="2024-02-29T03:00:00+00:00")
    """
    __tracebackhide__ = True
    message = Message(
        route=route,
        stage=stage,
        payloads=list(payloads),
        form=form,
        id=id,
        at=datetime.fromisoformat(at),
        tries=tries,
        headers=dict(headers or {}),
    )
    project = Project(list(servers), os.fspath(folder), setup, settings)
    if failure := run_isolated(project, message).failure:
        raise AssertionError(f"{failure}\n{failure.traceback}")


def run_isolated(project: Project, message: Message, *, debugs: bool = False, is_quiet: bool = False) -> ChildOutcome:
    """Run the message, and print its steps. Raises BadRequest if the run shows nothing about the function."""
    if find_spec("hypothesis") is None:
        raise BadRequest("a reproduction needs Hypothesis: install PALM with its extra `testing`")
    variables = {name: value for name, value in environment_with_palm().items() if name not in _PRODUCTION_VARIABLES}
    if project.settings:
        variables["DJANGO_SETTINGS_MODULE"] = project.settings
    output = subprocess.DEVNULL if is_quiet else None
    # A child that crashes cannot remove its temporary files.
    with tempfile.TemporaryDirectory(prefix="palm-reproduce-") as folder:
        request, events, stack = (Path(folder, name) for name in ("request", "events", "stack"))
        request.write_bytes(msgspec.json.encode((project, message, debugs)))
        events.touch()
        stack.touch()
        child = subprocess.run(
            [sys.executable, "-P", "-u", "-m", "palm.cli.reproduce.child", request, events, stack],
            cwd=project.folder,
            env=variables | {"PYTHONHASHSEED": "0", "TMPDIR": folder, "PALM_PARENT": str(os.getpid())},
            stdout=output,
            stderr=output,
        )
        reported = msgspec.json.Decoder(Event).decode_lines(events.read_bytes())
        return _outcome_of(reported, child.returncode, stack.read_text(errors="replace"))


def _outcome_of(events: list[Event], exit_code: int, stack: str) -> ChildOutcome:
    def texts(kind: str) -> list[str]:
        return [event.text for event in events if event.kind == kind]

    if endings := [event for event in events if event.kind == "ended"]:
        failure = endings[0].failure
    elif problems := texts("problem"):
        raise BadRequest(problems[0])
    else:
        failure = _failure_of_process(texts("started"), exit_code, stack)
    refusals = sorted(set(texts("refused")))
    if refusals and failure is None:
        raise BadRequest(f"no verdict, because the code continued after an error of the simulator: {refusals[0]}")
    return ChildOutcome(failure, sorted(set(texts("read"))), refusals, skipped_reduction=bool(texts("reduction")))


def _failure_of_process(started: list[str], exit_code: int, stack: str) -> Failure:
    ending = f"exit code {exit_code}" if exit_code >= 0 else f"signal {-exit_code} ({signal.strsignal(-exit_code)})"
    if not started:
        raise BadRequest(f"the process ended with {ending} before any function had started\n{stack}".strip())
    if -exit_code in (signal.SIGINT, signal.SIGTERM):
        raise BadRequest(f"the run was stopped by {ending}")
    if -exit_code == signal.SIGPROF:
        return Failure("a hang", f"no result after {MAX_CPU_S} s of CPU time", started[-1], stack)
    return Failure(CRASH, f"the process ended with {ending}", started[-1], stack)
