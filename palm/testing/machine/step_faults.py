"""Injects the faults that Hypothesis has generated into running functions.

`explore` names a step by its number in a run that it has already made. A state machine has no such run, so a fault here
waits for a number of steps, and then uses `explore`'s injector.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from hypothesis import strategies as st

from palm.runtime.user_code.envelope import CURRENT, Envelope
from palm.scenario.fault_names import as_fault
from palm.search.faults import PAUSE_MS, lost_reply_ms
from palm.search.judge import RECOVERY_NS, Judge
from palm.search.planner import faults_at, phase_of
from palm.sim.history import Interval
from palm.sim.places import function_of
from palm.sim.timeline.model import RETURN, START, STORE_NOT_READY, Execution, Step
from palm.sim.user_code.effects import Delay, Effect, Fault, Phase
from palm.testing.injection.descriptions import describe_faults
from palm.testing.injection.injector import Injector, Limits
from palm.testing.injection.plan import Plan, Point
from palm.testing.injection.redelivery import changes_data
from palm.testing.machine.clock import ACROSS_S
from palm.testing.simulate import CLIENT_HOST, Simulation

StepFault = tuple[str, float, int] | tuple[str, float, int, int | str]
"""A kind of fault, its duration in seconds, and how many opportunities it lets pass. `cut-service` also has the index
of a service. A fault in a task or a thread has the name of its function or server instead, and the `position_of` its
operation. It is a plain tuple, so that the steps that Hypothesis prints run without an import.
"""
REQUEST_FAULTS = ("refuse", "lose-reply")
"""The sweep tries these at every request, so the random examples keep their few chances for the other faults."""

_WEIGHTS = {
    ("delay", 0.3): 2,
    ("kill", 0): 4,
    ("pause", 8): 3,
    ("delay", 4): 2,
    ("cut", 8): 1,
    ("cut-service", 8): 3,
    ("delay", 35): 1,
}
"""The faults, simplest first, and how often each is chosen. A short delay reorders calls. The longer faults outlast
leases, the detection of a failed instance, and a client's timeout, but cost more to simulate.
"""

LAST_OPPORTUNITY = 47
_STEPS = st.integers(0, 5) | st.integers(0, 11) | st.integers(0, LAST_OPPORTUNITY)
"""Each operation of a function has two opportunities, and most functions have few operations."""

SLOW_WRITE_NS = 20_000_000
"""A simulated operation takes about a hundredth of a function's service time, so two functions that run at once would
hardly ever both read before either writes. This latency makes that common.
"""
MAX_SLOW_WRITES = 3
"""A function that makes thousands of writes must not exceed its timeout."""


def step_faults(kinds: Collection[str]) -> st.SearchStrategy[StepFault | None]:
    """Return a strategy for faults of these kinds. It gives None if there are no kinds."""
    faults = [fault for fault, weight in _WEIGHTS.items() if fault[0] in kinds for _ in range(weight)]
    faults = faults or [(kind, PAUSE_MS // 1000) for kind in REQUEST_FAULTS if kind in kinds]
    return st.sampled_from(faults).flatmap(_at_some_step) if faults else st.none()


def _at_some_step(fault: tuple[str, float]) -> st.SearchStrategy[StepFault]:
    kind, duration_s = map(st.just, fault)
    if fault[0] == "cut-service":
        return st.tuples(kind, duration_s, _STEPS, st.integers(0, 7))
    return st.tuples(kind, duration_s, _STEPS)


def position_of(step: Step, steps: Sequence[Step]) -> int:
    """Return the number of earlier steps in the same function, or in its server's threads. Polls for tasks vary."""
    function = function_of(step)
    return sum(function_of(other) == function and not _is_poll(other) for other in steps[: step.index])


def _is_poll(step: Step) -> bool:
    """The commit of `aenqueue` has no source either, because a thread makes it."""
    return step.is_journal and step.source is None and not step.writes


@dataclass(slots=True)
class _Pending:
    kind: str
    duration_s: float
    steps_left: int
    target: int | str = 0


class StepInjector(Injector):
    """Injects faults into the functions of some instances. Unlike under `explore`, the test never waits for a fault.

    Attributes:
        runs: The executions on those instances, by the trace id of their message and their `server.function`.
        moments: The opportunities that a `StepFault` counts, by the trace id of their message.
        clock_reads: The times that `note_clock_read` has recorded, by the trace id of their message.
        delayed_servers: The other servers whose writes are slowed and delayed too. They get no other fault.
        slows_writes: Whether each function's first writes take `SLOW_WRITE_NS`, which does not count as a fault.
        watched_writes: The writes of tasks and threads since `delay_writes`, by their instance.
    """

    def __init__(self, sim: Simulation, instances: Collection[str]) -> None:
        super().__init__(sim, Plan(0, ()), Limits(inf), None)
        self.judge = Judge(sim.timeline, usual_ns=RECOVERY_NS)  # no run without faults has shown how long a call takes
        self.runs = defaultdict[tuple[bytes, str], list[Execution]](list)
        self.moments = defaultdict[bytes, list[tuple[Step, Phase]]](list)
        self.clock_reads = defaultdict[bytes, set[int]](set)
        self.delayed_servers: Collection[str] = ()
        self.slows_writes = False
        self.watched_writes = defaultdict[str, list[Step]](list)
        self._delayed_writes: Mapping[str, int] | None = None
        self._slowed_writes = Counter[Execution]()
        self._instances = instances
        self._tested_servers = {name.partition("[")[0] for name in instances}
        self._pending: dict[bytes | None, _Pending] = {}
        self._elsewhere: dict[str, _Pending] = {}
        self._traces: dict[Execution, list[bytes]] = {}

    def arm(self, fault: StepFault, trace: bytes | None = None) -> None:
        """Inject a fault into the message with this trace id, at the latest when its function returns.

        Without a trace id, the steps of all functions count, and the fault replaces any other that is still waiting.
        """
        pending = _Pending(as_fault(fault[0]), *fault[1:])
        if isinstance(pending.target, str):
            self._elsewhere[pending.target] = pending
        else:
            self._pending[trace] = pending

    def delay_writes(self, positions: Mapping[str, int] | None) -> None:
        """Count the writes of each instance from now on, and delay those at these positions. None ends that."""
        self._delayed_writes = positions
        if positions is not None:
            self.watched_writes.clear()

    def note_clock_read(self) -> None:
        for trace in _current_traces():
            self.clock_reads[trace].add(self._kernel.now)

    def cancel_pending(self) -> None:
        self._pending.clear()
        self._elsewhere.clear()

    def has_raised_without_excuse(self, run: Execution) -> bool:
        """Whether a run has raised an exception that only ordinary timing has provoked, and that is not a timeout."""
        if not self.judge.is_unexplained(run):
            return False
        short_delays = {fault.event for fault in self.injected if fault.kind == "delay" and not fault.is_long}
        faults = (step for step in self._sim.timeline.steps if step.is_fault and step.at_ns <= (run.ended_ns or inf))
        return short_delays.issuperset(faults)

    def describe_injected(self) -> None:
        describe_faults(self.injected, self._sim.timeline)

    def fault_intervals(self) -> list[Interval]:
        """Return when the faults were active, including those of rules."""
        scripted = [fault for faults in self._sim.script.intervals().values() for fault in faults]
        # An action without an end, such as a restart, seems to last until now.
        ended = [fault for fault in scripted if fault.end < self._kernel.now]
        return ended + [Interval(fault.event.at_ns, fault.until_ns) for fault in self.injected]

    def reachable_instances(self) -> dict[str, bool]:
        """Return the instances that can get delays, each with whether it can get the other faults too."""
        called = [one.name for one in self._sim.cluster.all_instances if one.server in self.delayed_servers]
        return dict.fromkeys(called, False) | dict.fromkeys(self._instances, True)

    @property
    def last_end_ns(self) -> int:
        return max((fault.until_ns for fault in self.injected), default=0)

    @property
    def background_end_ns(self) -> int:
        """The end of the faults in threads and tasks that no running function waits for."""
        return max((fault.until_ns for fault in self.injected if fault.is_in_background), default=0)

    def _is_settled(self) -> bool:
        return True

    def _on_step(self, step: Step, phase: Phase, effect: Effect) -> Fault | None:
        if self._delayed_writes is not None and phase == "before" and self._is_delayed(step, self._delayed_writes):
            return self._inject_pending(_Pending("delay", ACROSS_S, 0), step, phase, effect)
        fault = self._on_step_of_function(step, phase, effect)
        if self._elsewhere and (pending := self._take_fault_elsewhere(step, phase)):
            return self._inject_pending(pending, step, phase, effect)
        return fault

    def _take_fault_elsewhere(self, step: Step, phase: Phase) -> _Pending | None:
        fault = self._elsewhere.get(function_of(step))
        if fault is None or phase != phase_of(fault.kind) or not self._fits(fault, step, phase):
            return None
        if _is_poll(step) or position_of(step, self._sim.timeline.steps) < fault.steps_left:
            return None
        return self._elsewhere.pop(function_of(step))

    def _on_step_of_function(self, step: Step, phase: Phase, effect: Effect) -> Fault | None:
        if step.execution is None:
            return None
        if step.instance not in self._instances:
            return self._on_step_of_other_server(step, phase, effect)
        if step.kind == START and phase == "before":
            self._traces[step.execution] = _current_traces()
        traces = self._traces.get(step.execution, [])
        if step.kind == START and phase == "after":  # a run that is killed before this has had no effect
            for trace in traces:
                self.runs[trace, step.execution.function].append(step.execution)
        if not faults_at(step, phase) or step.outcome == STORE_NOT_READY:
            return None
        for trace in traces:
            self.moments[trace].append((step, phase))
        fault = self._take_due_fault(step, phase, traces)
        if fault is None:
            return self._slow_write(step) if phase == "before" and self.slows_writes else None
        if fault.kind == "kill" and self._has_last_replica(step):
            return None
        if fault.kind in ("cut", "cut-service"):
            self._cut(step, fault)
            return None
        return self._inject_pending(fault, step, phase, effect)

    def _is_delayed(self, step: Step, positions: Mapping[str, int]) -> bool:
        """Count the step if it is a write of the user's code, and return whether it has one of the positions."""
        may_get_delays = step.instance in self._instances or step.server in self.delayed_servers
        if not may_get_delays or step.is_journal or not changes_data(step):
            return False
        writes = self.watched_writes[step.instance]
        writes.append(step)
        return positions.get(step.instance) == len(writes) - 1

    def _on_step_of_other_server(self, step: Step, phase: Phase, effect: Effect) -> Fault | None:
        assert step.execution is not None, "a function is running"
        if step.server in self._tested_servers:  # an instance that a rule of the user's has added
            return None
        if step.kind == START and phase == "before":
            self._traces[step.execution] = [trace for trace in _current_traces() if trace in self.moments]
        may_write = step.writes or step.kind == "postgres"  # only a search recognizes a query that writes
        if step.server not in self.delayed_servers or not may_write or step.outcome == STORE_NOT_READY:
            return None
        traces = self._traces.get(step.execution, [])
        for trace in traces:
            self.moments[trace].append((step, phase))
        fault = self._take_due_fault(step, phase, traces)
        if fault is None:
            return self._slow_write(step) if phase == "before" and self.slows_writes else None
        return self._inject_pending(fault, step, phase, effect)

    def _inject_pending(self, fault: _Pending, step: Step, phase: Phase, effect: Effect) -> Fault | None:
        self._sim.recording.has_faults_in_functions = True
        duration_ms = round(fault.duration_s * 1000)
        if fault.kind in REQUEST_FAULTS:
            duration_ms = 0 if fault.kind == "refuse" else lost_reply_ms(step.kind, duration_ms)
        point = Point(fault.kind, phase, step.kind, step.number, duration_ms)
        return self._inject(point, step, effect, self._instance_of(step))

    def _cut(self, step: Step, fault: _Pending) -> None:
        other_end = CLIENT_HOST  # the function continues, while its client tries another instance
        if fault.kind == "cut-service":
            services = self._sim._services.names
            other_end = services[int(fault.target) % len(services)]
        self._sim.cut(f"{step.instance} <-> {other_end}", fault.duration_s)
        self._sim.timeline.steps[-1].execution = step.execution

    def _slow_write(self, step: Step) -> Fault | None:
        assert step.execution is not None, "a function is running"
        if not changes_data(step) or self._slowed_writes[step.execution] >= MAX_SLOW_WRITES:
            return None
        self._slowed_writes[step.execution] += 1
        return Delay(SLOW_WRITE_NS)

    def _take_due_fault(self, step: Step, phase: Phase, traces: list[bytes]) -> _Pending | None:
        """A fault that is due, but does not fit this opportunity, waits for the next."""
        for trace in (*traces, None):
            if (fault := self._pending.get(trace)) is None:
                continue
            is_last_opportunity = trace is not None and step.kind == RETURN
            if (fault.steps_left == 0 or is_last_opportunity) and self._fits(fault, step, phase):
                return self._pending.pop(trace)
            fault.steps_left = max(0, fault.steps_left - 1)
        return None

    def _fits(self, fault: _Pending, step: Step, phase: Phase) -> bool:
        if step.instance not in self._instances:
            return fault.kind == "delay" and step.server in self.delayed_servers
        return fault.kind not in REQUEST_FAULTS or fault.kind in faults_at(step, phase)


def _current_traces() -> list[bytes]:
    """Return the trace id of the running function's message, or those of its batch."""
    if (work := CURRENT.get()) is None:
        return []
    return [Envelope(one, one.index).trace for one in work.together or [work]]
