"""Hides the texts and paths of unexpected errors from tokens without the operate scope.

An exception may say anything, such as a database's password, so such a token gets only its class and the message's id.
Errors are replaced before they are formatted, because PALM's other texts, such as alerts, quote them.
"""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Any

from msgspec import structs

from palm.core.text.printable import one_line
from palm.errors import ApplicationError, HandlerFailed, JournalError, PalmError, ResultRejected
from palm.gateway.journal_watch import JournalView
from palm.gateway.problems import Unrepeatable, log, release_frames
from palm.gateway.tokens import Scope
from palm.named_jobs.jobs import JobInfo
from palm.runtime.client.observer import Observation
from palm.runtime.client.survey import InstanceStatus
from palm.tasks.records import TaskInfo
from palm.wire.monitoring import FunctionDetails

HIDDEN = "only operators may see the reason"

_NO_LOCATION = {"remote_traceback": "", "place": "", "instance": ""}


def error_for(scopes: Scope, error: PalmError) -> PalmError:
    """Return the error of a request as a token may see it. Hidden text is logged, so that an operator can find it."""
    if Scope.OPERATE in scopes or isinstance(error, ApplicationError):
        return error
    if isinstance(error, Unrepeatable):
        inner = error_for(scopes, error.error)
        return error if inner is error.error else Unrepeatable(inner)
    message_id = error._message_id if isinstance(error, HandlerFailed) else ""
    concealed = _conceal_error(error, message_id)
    if concealed is not error:
        log.warning("%s failed: %s", f"message {message_id}" if message_id else "a request", one_line(error))
        release_frames(error)
    return concealed


def task_for(scopes: Scope, info: TaskInfo) -> TaskInfo:
    """Return a task as a token may see it."""
    return info if Scope.OPERATE in scopes else _conceal_task(info)


def observation_for(scopes: Scope, observation: Observation) -> Observation:
    """Return the state of the cluster as a token may see it."""
    if Scope.OPERATE in scopes:
        return observation
    return observation._replace(instances=list(map(_conceal_instance, observation.instances)))


def journal_for(scopes: Scope, view: JournalView) -> JournalView:
    """Return the state of the journal as a token may see it."""
    if Scope.OPERATE in scopes:
        return view
    return view._replace(
        error=view.error and HIDDEN,
        command_options={},
        latest=list(map(_conceal_task, view.latest)),
        failed=list(map(_conceal_task, view.failed)),
        error_groups=[group._replace(error=group.unexpected_kind or group.error) for group in view.error_groups],
        retries=[retries._replace(error=retries.unexpected_kind or retries.error) for retries in view.retries],
        jobs=list(map(_conceal_job, view.jobs)),
        job_problems=[
            problem._replace(job=_conceal_job(problem.job), errors=list(map(_conceal_error, problem.errors)))
            for problem in view.job_problems
        ],
    )


def _conceal_error(error: PalmError, message_id: str = "") -> PalmError:
    if isinstance(error, JournalError | ResultRejected):  # they quote a database, and name its location
        return _copy(error, f"{type(error).__name__}: {HIDDEN}")
    if not isinstance(error, HandlerFailed) or error._is_concealed:
        return error
    is_answer = isinstance(error, ApplicationError)
    text = error.text if is_answer else f"{HIDDEN}, for message {message_id}" if message_id else HIDDEN
    bare = HandlerFailed(
        kind=error.kind, text=text, server=error.server, function=error.function, attempt=error.attempt
    )
    return _copy(error, str(bare), text=text, _is_concealed=True, _message_id=message_id, **_NO_LOCATION)


def _copy(error: PalmError, message: str, **changes: Any) -> PalmError:
    """Copy an error without its cause and its traceback."""
    copied = copy(error)
    copied.args, copied.__cause__ = (message,), None
    vars(copied).update(changes)
    return copied


def _conceal_task(info: TaskInfo) -> TaskInfo:
    tries = tuple(replace(one, error=one.error and _conceal_error(one.error, info.id)) for one in info.tries)
    return replace(info, error=info.error and _conceal_error(info.error, info.id), tries=tries)


def _conceal_job(job: JobInfo) -> JobInfo:
    kind = job.error.partition(": ")[0]  # the journal's column has the format of `format_exception_line`
    return replace(job, error=kind if kind.isidentifier() else job.error and HIDDEN)


def _conceal_instance(status: InstanceStatus) -> InstanceStatus:
    report = status.report
    details = {} if report is None else report.functions
    functions = status.functions and tuple(
        counts._replace(error=counts.error and (details.get(counts.name, FunctionDetails()).error_kind or HIDDEN))
        for counts in status.functions
    )
    if report is not None:
        report = structs.replace(
            report,
            functions={name: structs.replace(function, traceback="") for name, function in details.items()},
            unhealthy=report.unhealthy and HIDDEN,
            task_problem=report.task_problem and f"cannot claim tasks: {HIDDEN}",
        )
    return status._replace(functions=functions, report=report)
