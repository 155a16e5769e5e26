"""Runs one workload in the simulator, serially or concurrently, and records its answers and final state."""

from __future__ import annotations

import asyncio
import gc
import inspect
import re
import sys
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import zip_longest
from math import inf
from typing import Any, NamedTuple

from palm import errors
from palm.core.application_errors import label_of
from palm.sim.kernel import NANOSECONDS
from palm.sim.libraries.sqlalchemy.engines import ASYNCPG_DIALECT
from palm.sim.services.cpu_time import cpu_time_s
from palm.sim.timeline.explain import cite
from palm.sim.timeline.model import START, Execution, Step
from palm.sim.user_code.effects import Delay, Effect, Phase, Process, current_process
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.sim.user_code.unsupported.refused_calls import refused_in
from palm.sim.user_code.user_files import describe_error
from palm.tasks.states import IS_FINISHED
from palm.testing.findings.facts import RESULT, Fact, parse
from palm.testing.findings.inspector import Inspector
from palm.testing.findings.state import file_name, file_paths, offset_sequences, read_state, waiting_tasks
from palm.testing.injection.injector import MIN_HANG_CPU_S, Hang, Limits
from palm.testing.injection.plan import Plan
from palm.testing.injection.runner import RUNS_PER_COLLECTION, Run, Runner
from palm.testing.isolation.module_state import ModuleState
from palm.testing.project.django_project import has_tasks, start_workers
from palm.testing.project.empty_directory import empty_directory_hint
from palm.testing.project.guard import Guard
from palm.testing.project.setup_function import SetupConnections
from palm.testing.server_check.calls import Call, Workload
from palm.testing.server_check.evidence import Evidence
from palm.testing.server_check.generated_ids import Advance, IdSource, advance
from palm.testing.server_check.library_state import LibraryState
from palm.testing.server_check.reach.tracing import Executed, tracing
from palm.testing.server_check.service_ids import endpoint_of
from palm.testing.server_check.subject import Subject
from palm.testing.simulate import Simulation

QUICK_WAIT_S, PATIENT_WAIT_S = 12, 65
"""How long background threads may continue after the calls. Some poll forever."""
LONGEST_WAIT_S = 600
"""The limit for calls and tasks, and the time that leases get to expire before a patient caller retries."""
FREE_RUNS = 2
"""The first runs start the server and make one call. They import libraries, so they do not count against the budget."""
LOOP_ROUNDS = 3
"""How many writes of a loop count as different operations, each of which needs its delays and faults."""
MAX_GROWTH = 5
"""How many times as much work as the usual call, and a little more, an experiment may do."""
SLOW_GAP_S = 2.6
EXIT = "process exit"
"""The error of a call that has failed because the server ended its own process."""
_CLOSED_CONNECTION = re.compile(r"(?i)(connection|cursor) (is|already|was) (closed|lost)|can't reconnect until")
_POLL_S = 0.05
_RESTART_AFTER_S = 1


class OutOfBudget(Exception):
    """The CPU time or the number of runs is used up."""


class Answer(NamedTuple):
    """The result of a call, or the name and text of its exception."""

    call: Call
    value: Any = None
    error: str = ""
    is_deliberate: bool = False
    """Whether the function rejected the call with its own `raise`, or gave up waiting for a lock."""

    @property
    def fact(self) -> Fact:
        return Fact.of(RESULT, str(self.call), {"raises": self.error} if self.error else self.value)

    @property
    def as_reason(self) -> str:
        """Why a function is not checked, if all its calls raise as this one did."""
        return f"every call raised, such as {self.error}: {self.value}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Script:
    """How a workload's calls are made.

    Attributes:
        is_serial: Whether the calls run one at a time, in their order.
        is_slow: Whether functions take longer and calls are further apart, which changes times and durations.
        start_s: The time at which the run begins, which changes times that are stored with a coarse resolution.
        waits_ns: How long a serial run waits before each of its calls.
        defers_tasks: Whether tasks start only after the last call, in their order.
        is_hurried: Whether each call follows the last at once, as a call that has waited for a lock does.
        is_patient: Whether to wait long for background work, and before a retry.
        must_retry: Selects the answers after which the caller tries once more.
        advanced: A source of ids that issues huge ones.
        doubled_endpoints: The HTTP endpoints that get each request twice, and so skip an id.
        is_traced: Whether to record the code that runs, which is slow.
        is_settling: Whether the run settles a suspicion, and so may exceed the CPU time, but not the number of runs.
        max_instructions: The limit for each traced function. With one, the run is an experiment that may be discarded.
    """

    instances: int = 2
    is_serial: bool = False
    is_slow: bool = False
    start_s: int = 0
    waits_ns: tuple[int, ...] = ()
    defers_tasks: bool = False
    is_hurried: bool = False
    is_patient: bool = False
    must_retry: Callable[[Answer], bool] = lambda answer: False
    advanced: IdSource | None = None
    doubled_endpoints: frozenset[str] = frozenset()
    is_traced: bool = field(default=False, compare=False)
    is_settling: bool = field(default=False, compare=False)
    max_instructions: float = inf


@dataclass(eq=False, slots=True)
class Trial:
    """One run of a workload.

    Attributes:
        before: The answers to the calls in `before`.
        first_answers: The answers to the concurrent calls, before any retry.
        executions: The functions that ran after `before`, including tasks.
        exit: The line at which the server first ended its own process, if it did.
        stale_connection: The error of an instance that kept a connection which a fault had closed, until a restart.
        problem: Why the run shows nothing about the server, such as a call that the simulator refused.
        executed: The code that the calls ran, if they were traced.
        files: The names of the files, including empty ones, of which `state` shows nothing.
        waiting_tasks: The names of other servers' tasks that never started, in a serial run without faults.
        advances: The ids of the script's `advanced` source.
    """

    run: Run = field(init=False)
    before: list[Answer] = field(default_factory=list)
    first_answers: list[Answer] = field(default_factory=list)
    answers: list[Answer] = field(default_factory=list)
    state: list[Fact] = field(default_factory=list)
    executions: list[Execution] = field(default_factory=list)
    exit: str = ""
    stale_connection: str = ""
    problem: str = ""
    executed: Executed = field(default_factory=dict)
    files: set[str] = field(default_factory=set)
    waiting_tasks: list[str] = field(default_factory=list)
    redis_urls: tuple[str, ...] = ()
    advances: list[Advance] = field(default_factory=list)

    @property
    def failure(self) -> str:
        """The `problem`, or else the description of a hang."""
        return self.problem or str(self.run.error or "")

    @property
    def effects(self) -> list[Step]:
        return [step for execution in self.executions for step in execution.effects]

    @property
    def has_background_steps(self) -> bool:
        """Whether the server did anything outside its functions, once the first had started."""
        began_ns = min((execution.began_ns for execution in self.executions), default=0)
        steps = (step for step in self.run.timeline.steps if step.at_ns >= began_ns and (step.source or step.stack))
        return any(step.is_in_background for step in steps)

    @property
    def span_ns(self) -> int:
        """The time from the start of the first function to the last step of any."""
        times = [step.at_ns for execution in self.executions for step in execution.steps]
        return max(times, default=0) - min(times, default=0)

    @property
    def facts(self) -> list[Fact]:
        return [*self.state, *(answer.fact for answer in self.answers)]


class Trials:
    """Runs workloads of one server until the budget is spent."""

    def __init__(self, subject: Subject, guard: Guard, budget_s: float, max_runs: int, *, spent_s: float = 0) -> None:
        """`spent_s` is the part of the budget that the preparation has used."""
        self.subject = subject
        self.runs = 0
        self.before_run: Callable[[], object] = lambda: None
        self.evidence = {function: Evidence() for function in subject.signatures}
        """For each function, what the runs that called no other function have shown."""
        self._guard = guard
        self._budget_s, self.max_runs = budget_s, max_runs
        self._preparation_s = spent_s
        self._began_s = cpu_time_s()
        self._free_run_s = 0.0
        self._run_once = cache(self._run)
        self._enqueuing: set[str | None] = set()
        """The functions whose runs need Django's workers, and None if all runs do."""
        self._connections = SetupConnections()
        self._connections.close()
        self._modules = ModuleState(None)
        self._libraries = LibraryState(self._modules.globals)
        if module := sys.modules.get(getattr(subject.setup, "__module__", "")):
            self._modules.watch(module)

    @property
    def spent_s(self) -> float:
        return self._preparation_s + cpu_time_s() - self._began_s

    @property
    def run_s(self) -> float:
        """The average CPU time of a run so far."""
        if self.runs <= FREE_RUNS:
            return self._free_run_s
        return (cpu_time_s() - self._began_s) / (self.runs - FREE_RUNS)

    @property
    def spent_share(self) -> float:
        return max(self.spent_s / self._budget_s, self.runs / self.max_runs)

    def end_budget(self) -> None:
        """Start no further run, not even to settle a suspicion. A signal handler may call this."""
        self.max_runs = max(1, self.runs)

    def run(self, workload: Workload, plan: Plan, script: Script) -> Trial:
        """Make a run, unless it is a serial one that was made before. Raises OutOfBudget if it does not fit."""
        return (self._run_once if script.is_serial else self._run)(workload, plan, script)

    def experiment(self, workload: Workload, usual: Trial, *, items: int = 1) -> Trial | None:
        """Run a call whose arguments nobody has chosen. Returns None, and keeps no evidence of the run, if it fails or
        does far more than the `usual` one, as a loop over a large number does. A call with a longer list may do the
        usual work for each of its `items`.
        """
        growth = max(MAX_GROWTH, items)
        limit = growth * (max((visits.instructions for visits in usual.executed.values()), default=0) + 2_000)
        trial = self.run(workload, Plan(0), Script(is_serial=True, is_traced=True, max_instructions=limit))
        is_exhausted = (
            any(visits.instructions > limit for visits in trial.executed.values())
            or len(trial.effects) > growth * (len(usual.effects) + 5)
            or trial.span_ns > usual.span_ns + QUICK_WAIT_S * NANOSECONDS
        )
        if is_exhausted or trial.failure:
            return None
        self._add_evidence(workload, trial)
        return trial

    def _run(self, workload: Workload, plan: Plan, script: Script) -> Trial:
        is_spent = self.runs >= self.max_runs if script.is_settling else self.spent_share >= 1
        if self.runs >= FREE_RUNS and is_spent:
            raise OutOfBudget
        self.before_run()
        trial = self._simulate(workload, plan, script)
        while self._libraries.separate_used(trial.executed) or self._add_workers(workload, trial):
            trial = self._simulate(workload, plan, script)
        if script.max_instructions == inf:
            self._add_evidence(workload, trial)
        self.runs += 1
        if self.runs <= FREE_RUNS:
            self._free_run_s = cpu_time_s() - self._began_s
            self._began_s = cpu_time_s()
        gc.collect(0 if self.runs % RUNS_PER_COLLECTION else 1)
        return trial

    def _has_workers(self, workload: Workload) -> bool:
        return not self._enqueuing.isdisjoint([None, *(call.function for call in (*workload.before, *workload.calls))])

    def _add_workers(self, workload: Workload, trial: Trial) -> bool:
        """Return whether a run has needed Django's workers, and must be repeated with them from its start."""
        has_started_late = any(name.startswith("django") for name in trial.run.instances)
        has_enqueued = has_started_late or any(step.kind == "journal" for step in trial.run.timeline.steps)
        # `enqueue(connection=...)` is refused until the workers have moved the journal to Django's database.
        was_refused = any("BadRequest" in execution.error_types for execution in trial.run.timeline.executions)
        if is_repeated := (has_enqueued or was_refused) and has_tasks() and not self._has_workers(workload):
            self._enqueuing.update(workload.functions or [None])
        return is_repeated

    def _simulate(self, workload: Workload, plan: Plan, script: Script) -> Trial:
        trial = Trial()

        def body(sim: Simulation, fixtures: object) -> None:
            with self._guard.serving(sim), closing(_Caller(self.subject, sim, trial, script)) as caller:
                try:
                    caller.run(workload, plan, self._has_workers(workload))
                finally:
                    self._connections.close()
                    refused = [*self._guard.refusals, *refused_in(sim.cluster.world.kernel)]
                    trial.problem = str(refused[0]) if refused else ""

        runner = Runner(body, lambda sim: nullcontext({}), self._modules, {}, restores_files=False)
        # Without a known duration, the runner also looks for I/O from C, which is slow.
        limits = Limits(MIN_HANG_CPU_S, 0 if self.runs >= FREE_RUNS else None, must_start=True)
        with self._libraries.watching():
            trial.run = run = runner.run(plan, limits)
        if unseen := [effect.text for effect in run.unseen if effect.is_external]:
            raise errors.HarnessError(f"stopped, because the server reached outside the simulation: {unseen[0]}")
        if run.error is not None and not isinstance(run.error, Hang):
            trial.problem = trial.problem or describe_error(run.error)
            if not self.runs and (hint := empty_directory_hint(run.error, self._guard.project)):  # it did not start
                trial.problem += f"\n{hint}"
        if trial.exit and script.is_serial and not plan.points:
            trial.problem = trial.problem or f"the process exits at {trial.exit}"
        # One line of the user's can lead to many operations in a helper, a library or a loop.
        rounds = _rounds_in(run.timeline.executions)
        run.opportunities = [
            opportunity._replace(site=(opportunity.site, opportunity.step.stack, rounds.get(opportunity.step, 0)))
            for opportunity in run.opportunities
        ]
        return trial

    def _add_evidence(self, workload: Workload, trial: Trial) -> None:
        for evidence in (self.evidence[function] for function in workload.functions):
            is_own = len(workload.functions) == 1 or not evidence.executed
            evidence.add_code(trial.executed, is_own=is_own)
            if is_own:
                evidence.add_steps(trial.effects)
                evidence.gaps += [f"its task {name} did not run" for name in trial.waiting_tasks]
                evidence.gaps += [effect.text for effect in trial.run.unseen]


def is_task(execution: Execution) -> bool:
    return isinstance(execution.message, tuple) and isinstance(execution.message[0], str)


def _rounds_in(executions: Sequence[Execution]) -> dict[Step, int]:
    """Return for each write how often its call has written before with that stack, up to `LOOP_ROUNDS`."""
    rounds, counts = {}, Counter[Hashable]()
    for step in (step for execution in executions for step in execution.effects if step.writes):
        loop = step.execution, step.stack, step.kind
        rounds[step] = min(counts[loop], LOOP_ROUNDS - 1)
        counts[loop] += 1
    return rounds


class _Caller:
    """The test that `explore`'s runner executes."""

    def __init__(self, subject: Subject, sim: Simulation, trial: Trial, script: Script) -> None:
        self._subject, self._sim, self._trial, self._script = subject, sim, trial, script
        self._process: Process | None = None
        self._inspector = Inspector(sim)

    def close(self) -> None:
        self._inspector.close()

    def run(self, workload: Workload, plan: Plan, has_workers: bool) -> None:
        sim, trial, script = self._sim, self._trial, self._script
        if is_plain := script.is_serial and not plan.points:
            sim.cluster.world.affinity_uses = None  # the reference follows every affinity key, unlike the other runs
        injector, sim.timeline.injector = sim.timeline.injector, None  # only the workload's calls get faults
        self._start(has_workers)
        for call in workload.before:
            trial.before += self._call_all([call])
        offset_sequences(sim, self._inspector, 1_000_000 * (1 + plan.seed % 1000))
        if script.advanced is not None:
            trial.advances = advance(script.advanced, sim, self._subject.name)
        for server in sim._services.http.values():
            server.is_doubled = lambda request: endpoint_of(request) in script.doubled_endpoints
        waiting_before = waiting_tasks(self._inspector) if is_plain else []
        first = len(sim.timeline.executions)
        sim.timeline.injector = self._defer_task if script.defers_tasks else injector
        settles_last = script.defers_tasks or script.is_hurried
        try:
            with tracing(trial.executed, script.max_instructions) if script.is_traced else nullcontext():
                groups = [[call] for call in workload.calls] if script.is_serial else [list(workload.calls)]
                for calls, wait_ns in zip_longest(groups, script.waits_ns):
                    if wait_ns:
                        sim.run(wait_ns / NANOSECONDS)
                    trial.first_answers += self._call_all(calls, settles=not settles_last)
                if settles_last:
                    self._settle()
                trial.answers = [self._retried(answer, plan) for answer in trial.first_answers]
        finally:
            trial.executions = sim.timeline.executions[first:]
        trial.state = read_state(sim, self._inspector)
        if is_plain:
            trial.files = set(map(file_name, file_paths(sim)))
            # A task of the server itself that does not start in time is checked by direct calls.
            waiting = (name for name in waiting_tasks(self._inspector) if not self._subject.has_task(name))
            trial.waiting_tasks = [name for name in waiting if name not in waiting_before]
            servers = sim._services.redis.items()
            trial.redis_urls = tuple(
                f"redis://{service.name}/{db}" for service, server in servers for db in server.data.dbs
            )

    def _start(self, has_workers: bool) -> None:
        sim, subject = self._sim, self._subject
        sim.timeline.on_exit = self._on_exit
        if self._script.start_s:
            sim.run(self._script.start_s)
        if subject.setup is not None and inspect.iscoroutine(pending := subject.setup(sim)):
            sim.complete(pending)
        if has_workers:
            start_workers(sim)
        service_s = 0.06 if self._script.is_slow else None
        functions, instances = [*subject.signatures, *subject.live], self._script.instances
        sim.serve(subject.server, name=subject.name, instances=instances, functions=functions, service_s=service_s)
        sim._let_servers_start()
        for instance in sim.cluster.failed_starts():
            raise errors.StartFailed(f"{instance.name} failed to start: {instance.refused}") from instance.refused
        self._client = sim.async_client(timeout=LONGEST_WAIT_S)

    def _on_exit(self, step: Step) -> None:
        self._trial.exit = self._trial.exit or cite(step)
        self._sim.at(self._sim.now + _RESTART_AFTER_S, partial(self._supervise, step.instance))

    def _supervise(self, name: str) -> None:
        if not self._sim.instance(name).is_up:  # a child process is replaced by its parent
            self._sim.restart(name)

    def _retried(self, answer: Answer, plan: Plan) -> Answer:
        if not self._script.must_retry(answer):
            return answer
        if self._script.is_patient and self._is_idle_for(PATIENT_WAIT_S):  # or the wait could not be skipped
            self._sim.run(LONGEST_WAIT_S)
        [retried] = self._call_all([answer.call])
        drops = {point.fault for point in plan.points} & {"refuse", "lose-reply"}
        if drops and retried.error and _CLOSED_CONNECTION.search(retried.value):
            # A refusal raises from the transport's `write`, which a real one never does. If the request has bypassed
            # SQLAlchemy's `handle_error`, it keeps the asyncpg connection. A lost reply shows what it really does.
            if "lose-reply" in drops or ASYNCPG_DIALECT not in retried.value:
                self._trial.stale_connection = f"{retried.error}: {retried.value}"
            # The closed connection would hide what the retry does on a working instance.
            for instance in list(self._sim.cluster.instances[self._subject.name]):
                self._sim.restart(instance.name)
            self._sim._let_servers_start()
            [retried] = self._call_all([answer.call])
        return retried

    def _call_all(self, calls: Sequence[Call], *, settles: bool = True) -> list[Answer]:
        async def gather() -> list[Answer]:
            self._process = current_process()
            return await asyncio.gather(*map(self._call, calls))

        if self._script.is_slow:
            self._sim.run(SLOW_GAP_S)
        answers = self._sim.complete(gather())
        if settles:
            self._settle()
        return answers

    async def _call(self, call: Call) -> Answer:
        route = f"{self._subject.name}.{call.function}"
        results = [answer.value for answer in self._trial.before]
        resolved = call.resolved(results)
        payload = self._subject.encode(resolved)
        headers = self._subject.common_headers(results) | dict(resolved.headers)
        try:
            if self._subject.signatures[call.function].streams:
                stream = self._client.stream(route, payload, headers=headers)
                return Answer(call, [parse(result) async for result in stream])
            return Answer(call, parse(await self._client.call(route, payload, headers=headers) or b"null"))
        except errors.WaitTimeout:
            raise Hang(f"`{call}` got no answer in {LONGEST_WAIT_S} simulated seconds") from None
        except errors.HandlerFailed as error:
            if isinstance(error, errors.ApplicationError):
                return Answer(call, f"{error.text} ({error.place})", label_of(error), is_deliberate=True)
            raised = [
                execution for execution in self._sim.timeline.executions if execution.error_types[:1] == (error.kind,)
            ]
            code = raised[-1].line.text if raised and raised[-1].line else ""
            is_deliberate = "raise " in code or "Lock" in error.kind or "Timeout" in error.kind
            return Answer(call, f"{error.text} ({error.place})", error.kind, is_deliberate)
        except (errors.MessageFailed, errors.Overloaded) as error:
            if self._trial.exit and isinstance(error, errors.DeadLettered):
                return Answer(call, self._trial.exit, EXIT)
            return Answer(call, str(error), type(error).__name__, is_deliberate=True)

    def _defer_task(self, step: Step, phase: Phase, effect: Effect) -> Delay | None:
        if (step.kind, phase) == (START, "before") and step.execution is not None and is_task(step.execution):
            return Delay(NANOSECONDS * step.number // 2)
        return None

    def _settle(self) -> None:
        """Let tasks and background threads finish."""
        sim = self._sim
        threads_end_s = sim.now + (PATIENT_WAIT_S if self._script.is_patient else QUICK_WAIT_S)
        tasks_end_s, step_s = sim.now + LONGEST_WAIT_S, _POLL_S
        while sim.now < tasks_end_s:
            sim.run(step_s)
            task_s = _next_task_s(self._inspector)
            if not sim.timeline.running and task_s > tasks_end_s and self._is_idle_for(threads_end_s - sim.now):
                return
            step_s = max(min(2 * step_s, 1), task_s - sim.now if task_s <= tasks_end_s else 0)

    def _is_idle_for(self, seconds: float) -> bool:
        # Waiting for the client's own timers would keep calls so far apart that short-lived keys expire in between.
        return seconds <= 0 or self._sim.idle_time.next_timer_ns(self._process) / NANOSECONDS > self._sim.now + seconds


def _next_task_s(inspector: Inspector) -> float:
    sql = f"SELECT MIN(CASE state WHEN 'scheduled' THEN due_at ELSE 0 END) FROM palm_tasks WHERE NOT {IS_FINISHED}"
    [(due_s,)] = inspector.query_tasks(sql)
    return float("inf") if due_s is None else float(due_s - EPOCH_NS / NANOSECONDS)
