"""Runs the checks in a scenario's `expect` block and combines their results into one verdict."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any, Iterable, Mapping, Sequence

from palm.errors import HarnessError
from palm.scenario.checks.checkers import (
    CheckResult,
    Verdict,
    bounded,
    chaos_must_bite,
    conserved,
    drained,
    exactly_once,
    in_order,
    latency,
    linear,
    must_bite,
    never,
    no_orphans,
    one_holder,
    registered,
    results,
    sometimes,
)
from palm.scenario.checks.promises import (
    at_most_once,
    converged,
    deadline_honest,
    goodput,
    per_key_order,
    stale_route,
)
from palm.scenario.checks.verdict import broken, holds, unclear
from palm.scenario.expectations import (
    AtMostOnce,
    Bounded,
    Check,
    Conserved,
    Converged,
    Custom,
    DeadlineHonest,
    Drained,
    ExactlyOnce,
    ExpectedResults,
    Goodput,
    InOrder,
    Latency,
    Linearizable,
    NoOrphans,
    OneHolder,
    PerKeyOrder,
    Registered,
    StaleRoute,
)
from palm.scenario.jobs import JobBlock
from palm.scenario.payloads import payloads
from palm.scenario.scenario import Scenario
from palm.scenario.sources import Run
from palm.sim.history import History, Interval, ProgramEnd
from palm.sim.user_code.server_files import load_function, services_reachable
from palm.sim.user_code.user_files import describe_error


def judge(scenario: Scenario, history: History) -> list[CheckResult]:
    """Evaluate the checks in a scenario's `expect` block against the events of a run, and return their results.

    A check that no message was lost always runs, even if the scenario does not ask for it.
    """
    expect = scenario.expect
    asked = [*expect.always, *expect.eventually, *expect.finally_]
    is_asked = any(isinstance(check, Conserved) and check.job is None for check in asked)
    always_on: list[Check] = [] if is_asked or not scenario.load else [Conserved()]
    sizes = {name: len(server.places) for name, server in scenario.world.servers.items()} | dict(history.sizes)
    jobs = {job.id: job for job in scenario.load}
    judged = [
        replace(
            _together([run_check(one, history, sizes, jobs) for one in _for_each_client(check, jobs)]), of=_of(check)
        )
        for check in [*always_on, *asked]
    ]
    judged += [replace(_program(name, end), of=name) for name, end in history.programs.items()]
    judged += [sometimes(one, history) for one in expect.sometimes]
    judged += [never(one, history) for one in expect.never]
    planned = [step.id for step in scenario.script if not step.drawn]
    drawn = [step.id for step in scenario.script if step.drawn]
    if expect.faults_must_bite and planned:
        judged.append(must_bite(planned, history))
    if expect.faults_must_bite and drawn:
        judged.append(chaos_must_bite(drawn, history))
    if history.refused:
        judged.append(_refused(history.refused))
    return judged


def _program(name: str, end: ProgramEnd) -> CheckResult:
    starts = f"after {end.starts} start{'' if end.starts == 1 else 's'}"
    if end.error:
        return broken("program", f"{name} raised {end.error}, {starts}")
    if not end.has_ended:
        return broken("program", f"{name} was still running at the end of the run, {starts}")
    return holds("program", f"{name} returned {starts}")


def _refused(calls: Sequence[str]) -> CheckResult:
    more = f" (and {len(calls) - 1} more)" if len(calls) > 1 else ""
    return unclear("refused", f"user code behaved differently than it would on real processes: {calls[0]}{more}")


def looked_at(scenario: Scenario) -> frozenset[str]:
    """Return the ids of the jobs whose results must be kept for the scenario's checks.

    If the scenario has a user-defined check, the results of all jobs are kept.
    """
    if any(isinstance(check, Custom) for check in scenario.expect.finally_):
        return frozenset(job.id for job in scenario.load)
    return frozenset(check.job for check in scenario.expect.finally_ if isinstance(check, ExpectedResults))


def judged_until(scenario: Scenario, active: Mapping[str, tuple[Interval, ...]]) -> int:
    """Return the time (ns) until which a run must continue so that the deadlines of all its `eventually` checks have
    passed.
    """
    last = 0
    for check in scenario.expect.eventually:
        if isinstance(check, Registered | Drained | Converged) and check.within_ns is not None:
            begin = active[check.after][-1].end if check.after is not None and check.after in active else 0
            last = max(last, begin + check.within_ns)
    return last


def _of(check: Check) -> str:
    match check:
        case Custom(run=function):
            return function.class_name
        case Registered(servers=servers):
            return ", ".join(servers)
    named = (getattr(check, key, None) for key in ("job", "server", "use"))
    return next((name for name in named if name is not None), "")


def _for_each_client(check: Check, jobs: Mapping[str, JobBlock]) -> list[Check]:
    """Expand a check on a job that several clients run into a list with one check for each client."""
    job = getattr(check, "job", None)
    if job is None:
        return [check]
    named: Any = check  # a check that has a `job` field
    return [replace(named, job=part) for part in jobs[job].parts]


def _together(results: list[CheckResult]) -> CheckResult:
    """Combine the per-client results of one check by returning the worst of them."""
    verdict = overall(results)
    shown = next(result for result in results if result.verdict is verdict)
    return shown if len(results) == 1 else replace(shown, why=f"{shown.why} (of {len(results)} clients)")


def overall(results: Iterable[CheckResult]) -> Verdict:
    """Return the worst verdict among the check results. A failed check is worse than an inconclusive one."""
    verdicts = [result.verdict for result in results]
    return max(verdicts, key=[Verdict.HOLDS, Verdict.INCONCLUSIVE, Verdict.BROKEN].index, default=Verdict.HOLDS)


def run_check(check: Check, history: History, sizes: Mapping[str, int], jobs: Mapping[str, JobBlock]) -> CheckResult:
    """Evaluate one check against the recorded events of a run.

    The argument `sizes` maps each server to its number of instances. If a job is run by several clients, the check must
    refer to just one of them, as in `main[0]`.
    """
    match check:
        case Conserved(job=None):
            return conserved(history, jobs=[part for job in jobs.values() for part in job.parts])
        case Conserved(job=str(job)):
            return conserved(history, jobs=[job])
        case ExactlyOnce(job=job):
            return exactly_once(history, job=job, count=_job(jobs, job).messages.count)
        case ExpectedResults(job=job, expected=expected):
            return results(history, job=job, expected=expected)
        case InOrder(job=job):
            return in_order(history, job=job)
        case Bounded(job=job, limit=limit):
            return bounded(history, job=job, limit=limit)
        case Drained(job=job, within_ns=within, after=after):
            return drained(history, job=job, within_ns=within, after=after)
        case Registered(servers=servers, within_ns=within, after=after):
            return registered(history, sizes={name: sizes[name] for name in servers}, within_ns=within, after=after)
        case Latency(job=job, p50_ns=p50, p99_ns=p99, outside=outside):
            return latency(history, job=job, p50_ns=p50, p99_ns=p99, outside=outside)
        case NoOrphans():
            return no_orphans(history)
        case OneHolder(server=server, fenced=fenced):
            return one_holder(history, server=server, fenced=fenced)
        case Linearizable(use=use):
            return linear(history, use=use)
        case AtMostOnce(job=job):
            visits = Counter(stage.server for stage in _job(jobs, job).route)
            return at_most_once(history, job=job, visits=visits)
        case PerKeyOrder(job=job):
            return per_key_order(history, job=job, keys=_keys(_job(jobs, job), job, history.seed))
        case DeadlineHonest(job=job, grace_ns=grace):
            deadline = _job(jobs, job).deadline_ns
            assert deadline is not None, "the references were checked"
            return deadline_honest(history, job=job, deadline_ns=deadline, grace_ns=grace)
        case Goodput(job=job, least=least, during=during):
            return goodput(history, job=job, least=least, during=during)
        case StaleRoute(server=server, within_ns=within):
            return stale_route(history, server=server, within_ns=within)
        case Converged(within_ns=within, after=after):
            return converged(history, within_ns=within, after=after)
        case Custom(run=function):
            return _custom(function, history)
    raise AssertionError(f"{check} is listed in CHECKS but not handled here")


def _job(jobs: Mapping[str, JobBlock], part: str) -> JobBlock:
    return jobs[part.partition("[")[0]]


def _keys(job: JobBlock, part: str, seed: int) -> list[bytes]:
    """Return the first word of each payload, regenerating the payloads from the seed."""
    return [(payload.split(maxsplit=1) or [b""])[0] for payload in payloads(job.messages, seed, part)]


def _custom(function: Run, history: History) -> CheckResult:
    try:
        with services_reachable(history.seed):
            wrong = load_function(function.file, function.class_name)(history)
    except AssertionError as error:
        wrong = describe_error(error, function.file)
    except Exception as error:  # a custom check may raise anything
        raise HarnessError(f"check {function.class_name} raised {describe_error(error, function.file)}") from error
    verdict = Verdict.BROKEN if wrong else Verdict.HOLDS
    return CheckResult(check="custom", verdict=verdict, why=f"{function.class_name}: {wrong or 'nothing is wrong'}")
