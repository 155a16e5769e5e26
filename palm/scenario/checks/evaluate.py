"""Runs the checks in a scenario's `expect` block and combines their results into one verdict."""

from __future__ import annotations

import sys
from collections import Counter
from dataclasses import fields, replace
from typing import Any, Callable, Iterable, Mapping, Sequence

from palm.errors import HarnessError, ScenarioError
from palm.scenario.checks.checkers import (
    CheckResult,
    Verdict,
    bounded,
    conserved,
    drained,
    exactly_once,
    faults_had_effect,
    in_order,
    latency,
    never,
    no_orphans,
    one_holder,
    random_faults_had_effect,
    registered,
    results,
    sometimes,
    store_linearizable,
)
from palm.scenario.checks.guarantees import (
    at_most_once,
    converged,
    deadline_honest,
    goodput,
    per_key_order,
    stale_route,
)
from palm.scenario.checks.verdict import broken, holds, inconclusive
from palm.scenario.expectations import (
    CHECKS,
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
from palm.scenario.server_files import services_reachable
from palm.scenario.sources import CodeRef
from palm.scenario.user_code import check_of
from palm.sim.history import History, Interval, ProgramEnd
from palm.sim.user_code.user_files import describe_error

_PLAIN_CHECKERS: Mapping[type[Check], Callable[..., CheckResult]] = {
    Bounded: bounded,
    Converged: converged,
    Drained: drained,
    ExpectedResults: results,
    Goodput: goodput,
    InOrder: in_order,
    Latency: latency,
    NoOrphans: no_orphans,
    OneHolder: one_holder,
    StaleRoute: stale_route,
}
"""The functions that take a history, and the fields of their check as keyword arguments."""


Load = Callable[[CodeRef], Callable[..., object]]


def evaluate_checks(scenario: Scenario, history: History, load: Load = check_of) -> list[CheckResult]:
    """Evaluate the checks in a scenario's `expect` block against the events of a run, and return their results.

    A check that no message was lost always runs, even if the scenario does not ask for it. `load` returns the
    function of a custom check.
    """
    expect = scenario.expect
    requested = [*expect.always, *expect.eventually, *expect.finally_]
    is_requested = any(isinstance(check, Conserved) and check.job is None for check in requested)
    implicit: list[Check] = [] if is_requested or not scenario.load else [Conserved()]
    sizes = {name: len(server.machines) for name, server in scenario.world.servers.items()} | dict(history.sizes)
    jobs = {job.id: job for job in scenario.load}
    results = []
    for check in [*implicit, *requested]:
        by_client = [run_check(each, history, sizes, jobs, load) for each in _for_each_client(check, jobs)]
        results.append(replace(_combine_clients(by_client), subject=_subject_of(check)))
    results += [replace(_check_program(name, end), subject=name) for name, end in history.programs.items()]
    results += [sometimes(event, history) for event in expect.sometimes]
    results += [never(event, history) for event in expect.never]
    scripted = [step.id for step in scenario.script if not step.random_faults]
    generated = [step.id for step in scenario.script if step.random_faults]
    if expect.faults_must_have_effect and scripted:
        results.append(faults_had_effect(scripted, history))
    if expect.faults_must_have_effect and generated:
        results.append(random_faults_had_effect(generated, history))
    if history.refused:
        results.append(_unsupported_calls_result(history.refused))
    return results


def _check_program(name: str, end: ProgramEnd) -> CheckResult:
    starts = f"after {end.starts} start{'' if end.starts == 1 else 's'}"
    if end.error:
        return broken(f"{name} raised {end.error}, {starts}", check="program")
    if not end.has_ended:
        return broken(f"{name} was still running at the end of the run, {starts}", check="program")
    return holds(f"{name} returned {starts}", check="program")


def _unsupported_calls_result(calls: Sequence[str]) -> CheckResult:
    more = f" (and {len(calls) - 1} more)" if len(calls) > 1 else ""
    return inconclusive(
        f"user code behaved differently than it would on real processes: {calls[0]}{more}", check="refused"
    )


def jobs_with_checked_results(scenario: Scenario) -> frozenset[str]:
    """Return the ids of the jobs whose results must be kept for the scenario's checks.

    If the scenario has a user-defined check, the results of all jobs are kept.
    """
    if any(isinstance(check, Custom) for check in scenario.expect.finally_):
        return frozenset(job.id for job in scenario.load)
    return frozenset(check.job for check in scenario.expect.finally_ if isinstance(check, ExpectedResults))


def checks_orphans(scenario: Scenario) -> bool:
    return NoOrphans() in scenario.expect.finally_


def recheck_orphans(results: Iterable[CheckResult], history: History) -> list[CheckResult]:
    """Return the results, with that of `no-orphans` judged again on a later history."""
    orphans = run_check(NoOrphans(), history, {}, {})
    return [orphans if result.check == orphans.check else result for result in results]


def last_check_deadline(scenario: Scenario, active: Mapping[str, tuple[Interval, ...]]) -> int:
    """Return the latest deadline (ns) among the scenario's `eventually` checks. The run must continue at least until
    that time.
    """
    last = 0
    for check in scenario.expect.eventually:
        if isinstance(check, Registered | Drained | Converged) and check.within_ns is not None:
            begin = active[check.after][-1].end if check.after is not None and check.after in active else 0
            last = max(last, begin + check.within_ns)
    return last


def _subject_of(check: Check) -> str:
    match check:
        case Custom(run=function):
            return function.class_name
        case Registered(servers=servers):
            return ", ".join(servers)
    subjects = (getattr(check, key, None) for key in ("job", "server", "workload"))
    return next((name for name in subjects if name is not None), "")


def _for_each_client(check: Check, jobs: Mapping[str, JobBlock]) -> list[Check]:
    """Return one copy of the check for each client that runs the checked job. A check that does not refer to a job is
    returned as the only item of the list.
    """
    job = getattr(check, "job", None)
    if job is None:
        return [check]
    job_check: Any = check  # a check that has a `job` field
    return [replace(job_check, job=instance_name) for instance_name in jobs[job].client_job_names]


def _combine_clients(results: list[CheckResult]) -> CheckResult:
    """Combine the per-client results of one check by returning the worst of them."""
    worst = max(results, key=lambda result: result.verdict.severity)
    return worst if len(results) == 1 else replace(worst, why=f"{worst.why} (of {len(results)} clients)")


def worst_verdict(results: Iterable[CheckResult]) -> Verdict:
    """Return the worst verdict among the check results. A failed check is worse than an inconclusive one."""
    return max((result.verdict for result in results), key=lambda verdict: verdict.severity, default=Verdict.HOLDS)


def run_check(
    check: Check,
    history: History,
    sizes: Mapping[str, int],
    jobs: Mapping[str, JobBlock],
    load: Load = check_of,
) -> CheckResult:
    """Evaluate one check against the recorded events of a run.

    The argument `sizes` maps each server to its number of instances. If a job is run by several clients, the check must
    refer to just one of them, as in `main[0]`.
    """
    name = next(name for name, check_type in CHECKS.items() if isinstance(check, check_type))
    return replace(_call_checker(check, history, sizes, jobs, load), check=name)


def _call_checker(
    check: Check, history: History, sizes: Mapping[str, int], jobs: Mapping[str, JobBlock], load: Load
) -> CheckResult:
    match check:
        case Conserved(job=None):
            return conserved(
                history, jobs=[instance_name for job in jobs.values() for instance_name in job.client_job_names]
            )
        case Conserved(job=str(job)):
            return conserved(history, jobs=[job])
        case ExactlyOnce(job=job):
            return exactly_once(history, job=job, count=_job_of(jobs, job).messages.count)
        case Registered(servers=servers, within_ns=within, after=after):
            return registered(history, sizes={name: sizes[name] for name in servers}, within_ns=within, after=after)
        case Linearizable(workload=use):
            return store_linearizable(history, use=use)
        case AtMostOnce(job=job):
            visits = Counter(stage.server for stage in _job_of(jobs, job).route)
            return at_most_once(history, job=job, visits=visits)
        case PerKeyOrder(job=job):
            return per_key_order(history, job=job, keys=_message_keys(_job_of(jobs, job), job, history.seed))
        case DeadlineHonest(job=job, grace_ns=grace):
            deadline = _job_of(jobs, job).deadline_ns
            assert deadline is not None, "the references were checked"
            return deadline_honest(history, job=job, deadline_ns=deadline, grace_ns=grace)
        case Custom(run=function):
            return _run_custom_check(function, history, load)
    settings = {field.name: getattr(check, field.name) for field in fields(check)}
    return _PLAIN_CHECKERS[type(check)](history, **settings)


def _job_of(jobs: Mapping[str, JobBlock], instance_name: str) -> JobBlock:
    return jobs[instance_name.partition("[")[0]]


def _message_keys(job: JobBlock, instance_name: str, seed: int) -> list[bytes]:
    """Return the key of each of a job's messages. A key is the first word of the message's payload. The payloads are
    generated again from the run's random seed.
    """
    return [(payload.split(maxsplit=1) or [b""])[0] for payload in payloads(job.messages, seed, instance_name)]


def _run_custom_check(function: CodeRef, history: History, load: Load) -> CheckResult:
    try:
        with services_reachable(history.seed):
            problem = load(function)(history)
    except AssertionError as error:
        problem = describe_error(error, function.file)
    except Exception as error:  # a custom check may raise anything
        reason = f"check {function.class_name} raised {describe_error(error, function.file)}"
        if history.refused:  # the check may need the same undeclared service
            reason += f"; earlier in the run: {history.refused[0]}"
        raise HarnessError(reason) from error
    name = function.class_name
    if _is_boolean(problem):
        raise ScenarioError(
            f"{function.file}: check {name} returned {problem}: assert the condition instead of returning it"
        )
    return broken(f"{name}: {problem}") if problem else holds(f"{name}: passed")


def _is_boolean(value: object) -> bool:
    numpy = sys.modules.get("numpy")
    return isinstance(value, bool) or (numpy is not None and isinstance(value, numpy.bool_))
