"""Records the requests of a web application as function calls, so that faults can be injected at their steps."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine, Generator
from traceback import walk_tb
from types import FrameType, coroutine
from typing import Any

from palm.core.message import Header, JobId, Peer
from palm.sim.services.applications import Request
from palm.sim.timeline.functions import record_error, report, report_blocking
from palm.sim.timeline.model import AWAIT, RETURN, START, Execution, RequestKey, Timeline
from palm.sim.user_code.effects import Process
from palm.sim.user_code.origin import INHERITED, SUSPENSION, Message, Origin, SourceLine, Suspension, suspended_frames
from palm.sim.user_code.sites import site_of
from palm.sim.user_code.user_files import is_user_file

__tracebackhide__ = True  # for pytest, when the application's exception reaches the test

ESCAPING = (Exception, asyncio.CancelledError, SystemExit)
"""The exceptions that end a request, and leave its process running."""
_ID_SEGMENT = re.compile(r"[^/]*\d[^/]*")


class RequestTrace:
    """The record of one request, which is the `number`th of its application. Create it in the handler's thread or
    task, whose later effects then belong to the request.
    """

    def __init__(self, timeline: Timeline, process: Process, number: int, request: Request, version: str) -> None:
        server = process.name.partition("[")[0]
        key = RequestKey(f"{request.method} {_ID_SEGMENT.sub('*', request.path)}", _content_of(request))
        name = f"{request.method} {request.path}"
        self.execution = Execution(
            (server, number), server, number, process.name, server, version, name, process.kernel.now, request=key
        )
        self._timeline = timeline
        message = Message(Header(JobId(Peer(server), 0, 0), (), 0), number, 1, request.body, "", {})
        INHERITED.set(Origin(message, None))
        if not timeline.is_full:
            timeline.begin(self.execution, process, message)

    def run(self, handle: Callable[[], str]) -> None:
        """Call `handle`, which returns a summary of its response, between the request's first and last step."""
        report_blocking(START, "starts")
        try:
            summary = handle()
        except ESCAPING as error:  # recorded, and raised again
            report_blocking(RETURN, self._raised(error))
            raise
        report_blocking(RETURN, self._returned(summary))

    async def arun(self, handle: Callable[[], Coroutine[Any, Any, str]]) -> None:
        """The async form of `run`, which also records the awaits."""
        await report(START, "starts")
        try:
            summary = await with_await_steps(self.execution, handle())
        except ESCAPING as error:  # recorded, and raised again
            await report(RETURN, self._raised(error))
            raise
        await report(RETURN, self._returned(summary))

    def _returned(self, summary: str) -> str:
        self._timeline.end(self.execution, "returned", summary)
        is_reported = any(step.kind == RETURN for step in self.execution.steps)  # by a realistic connection
        return "finishes" if is_reported else f"responds {summary}"

    def _raised(self, error: BaseException) -> str:
        text = record_error(self._timeline, self.execution, error)
        self.execution.site = site_of(reversed([*walk_tb(error.__traceback__)]))
        self._timeline.end(self.execution, "raised", text)
        return f"raises {text}"


def _content_of(request: Request) -> int:
    return hash((request.query, request.body, *request.headers))


async def with_await_steps(execution: Execution, running: Coroutine[Any, Any, Any]) -> Any:
    """Await a coroutine, and record a step each time that it resumes from an `await` in the user's code."""
    return await _report_users_awaits(execution, running)


@coroutine
def _report_users_awaits(execution: Execution, running: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
    error: BaseException | None = None
    SUSPENSION.set(suspension := Suspension())
    while True:
        suspension.coroutine = suspension.line = None
        try:
            future = running.send(None) if error is None else running.throw(error)
        except StopIteration as stop:
            return stop.value
        error = None
        frames = suspended_frames(running)
        line = suspension.line = _users_line(frames)
        site = line and site_of(frames)
        execution.awaiting = site or execution.awaiting
        del frames  # they would keep the handler's variables alive
        # asgiref replaces a task's context variables with those of the caller that waits for the task.
        (SUSPENSION.get() or suspension).coroutine = running
        is_in_effect = execution.open_effects > 0  # which is a step of its own
        try:
            yield future
            if line is not None and not is_in_effect:
                execution.line, execution.site = line, site
                yield from report(AWAIT, "resumes").__await__()
        except GeneratorExit:
            running.close()
            raise
        except BaseException as thrown:  # passed on to the coroutine
            error = thrown


def _users_line(frames: list[tuple[FrameType, int]]) -> SourceLine | None:
    lines = (SourceLine(frame.f_code.co_filename, number) for frame, number in frames)
    return next((line for line in lines if is_user_file(line.file)), None)
