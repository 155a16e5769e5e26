"""Finds out why a job is stalled.

A client only knows which instance it has sent a message to. The real cause of the stall may be a function on that
instance that keeps retrying, or a chain of calls from that function to other servers.
"""

from __future__ import annotations

from typing import Iterable, NamedTuple

from palm.core.route import Stage
from palm.runtime.client.activity import last_errors
from palm.runtime.client.route_text import stages_in
from palm.runtime.client.survey import InstanceStatus
from palm.wire.client_record import JobRecord

MAX_NESTING = 8


class Cause(NamedTuple):
    """The reason why a job is stalled. `text` is the explanation for the user. If the job is blocked by a server with
    no instances or by a function that keeps retrying, `blocked_by` is the name of that server or function.
    """

    text: str = ""
    blocked_by: str = ""


class Retrying(NamedTuple):
    """A function that is retrying messages. `error` is the function's last error, or "" if this client is not permitted
    to read logs.
    """

    stage: Stage
    retries: int
    is_repeated: bool
    """Whether some message has failed more than once."""
    error: str

    def __str__(self) -> str:
        counts = f"{self.retries:,} {'retry' if self.retries == 1 else 'retries'} so far"
        return f"{self.stage} keeps retrying ({counts})" + (f": {self.error}" if self.error else "")


def retrying_functions(instances: list[InstanceStatus]) -> dict[Stage, Retrying]:
    errors = {Stage(error.server, error.function): error.text for error in last_errors(instances)}
    retrying: dict[Stage, Retrying] = {}
    for status in instances:
        for name, details in status.report.functions.items() if status.report is not None else ():
            if details.is_retrying:
                stage = Stage(status.instance.server, name)
                _, retries, is_repeated, error = retrying.get(stage, (stage, 0, False, errors.get(stage, "")))
                retrying[stage] = Retrying(
                    stage, retries + details.retried, is_repeated or details.is_retrying_repeatedly, error
                )
    return retrying


class Causes:
    """Explains why jobs are stalled, from the state of `instances`.

    `nested` lists the stalled calls that server functions have made to other servers, each with the name of the calling
    server.
    """

    def __init__(self, instances: list[InstanceStatus], nested: Iterable[tuple[str, JobRecord]]) -> None:
        self._retrying = retrying_functions(instances)
        self._instances: dict[str, list[InstanceStatus]] = {}
        for status in instances:
            self._instances.setdefault(status.instance.server, []).append(status)
        self._nested = dict(sorted(nested, key=lambda pair: pair[1].still_s))
        """For each server, the outgoing call that has been stalled longest. An outgoing call is one that the server's
        functions have made to another server.
        """

    def explain(self, job: JobRecord, callers: tuple[str, ...] = ()) -> Cause:
        """Return why `job` is stalled, or an empty `Cause` if nothing is known to be wrong.

        The `callers` argument names the servers whose functions are waiting for `job` to finish.
        """
        if not job.needs_servers:
            return Cause()
        stages = stages_in(job.route)
        for stage in stages:
            if stage.server not in self._instances:
                return Cause(f"no live instance of {stage.server}", stage.server)
        for stage in stages:
            if (retrying := self._retrying.get(stage)) is not None and (job.still_s or retrying.is_repeated):
                return Cause(str(retrying), str(stage))
        causes = (self._stall_at(stage, callers) for stage in stages) if job.still_s else ()
        return next((cause for cause in causes if cause.text), Cause())

    def _stall_at(self, stage: Stage, callers: tuple[str, ...]) -> Cause:
        broken = [instance for instance in self._instances[stage.server] if not instance.can_run(stage.function)]
        if len(broken) == len(self._instances[stage.server]):
            return _describe_broken(broken[0])
        nested = self._nested.get(stage.server)
        if nested is not None and self._has_messages(stage):
            if stage.server in callers:
                return Cause(f"{stage.server} is itself waiting for that chain of calls, which may be a deadlock")
            cause = self.explain(nested, (*callers, stage.server)) if len(callers) < MAX_NESTING else Cause()
            text = f"{stage.server} is waiting for a nested call to {nested.route}: {cause.text or nested.waits}"
            return Cause(text, cause.blocked_by)
        return _describe_broken(broken[0]) if broken else self._blocked_loop_at(stage)

    def _blocked_loop_at(self, stage: Stage) -> Cause:
        """Name the function that blocks the event loop, if all of this stage's messages are waiting for such a loop."""
        holders = [status for status in self._instances[stage.server] if _holds_messages(status, stage.function)]
        if holders and all(_has_blocked_loop(status, stage.function) for status in holders):
            return _describe_broken(holders[0])
        return Cause()

    def _has_messages(self, stage: Stage) -> bool:
        return any(status.pong is not None and status.pong.in_flight for status in self._instances[stage.server])


def _holds_messages(status: InstanceStatus, function: str) -> bool:
    return any(counts.name == function and counts.in_flight for counts in status.functions or ())


def _has_blocked_loop(status: InstanceStatus, function: str) -> bool:
    loop = None if status.report is None else status.report.blocked_loop
    return loop is not None and function in loop.functions and bool(status.detail)


def _describe_broken(status: InstanceStatus) -> Cause:
    instance = status.instance
    return Cause(f"instance {instance.peer} of {instance.server} on {instance.host} is {status.state}: {status.detail}")
