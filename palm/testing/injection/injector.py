"""Injects the planned faults into one simulation, and records every step at which a further fault could be injected.

The steps of a test are known only once it has run, and a fault can lead to new ones, such as those of a retry. So the
search learns its next faults from the runs that it has made.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from palm.errors import HarnessError
from palm.scenario.actions import ACTIONS
from palm.scenario.run.program_load import RESTART_AFTER_NS
from palm.scenario.targets import InstanceOf
from palm.search.faults import LONG_FAULTS, MAX_FAILED_STARTS, lost_reply_ms
from palm.search.judge import Fault, Judge
from palm.search.planner import has_last_replica
from palm.sim.cluster import SimInstance
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends
from palm.sim.places import command_of
from palm.sim.timeline.explain import cite
from palm.sim.timeline.model import SEND, START, Execution, Step
from palm.sim.user_code import effects
from palm.sim.user_code.effects import Effect, Phase
from palm.testing.injection.plan import REQUEST, Plan, Point
from palm.testing.injection.redelivery import Redelivery
from palm.testing.simulate import Simulation
from palm.testing.web.connection import Exchange

MILLISECONDS = 1_000_000
BACKGROUND_RECOVERY_NS = 10 * NANOSECONDS
"""How long the test is paused after a fault is injected into a background task. The test does not wait for background
tasks itself, so the pause gives those tasks time to recover from the fault.
"""
MAX_SETTLE_NS = 5 * NANOSECONDS
"""When a fault has delayed server functions, the test is paused so that those functions can finish. The pause lasts at
most this long, plus an allowance for the functions' normal duration.
"""
SEND_GAP_NS = 20 * MILLISECONDS
"""The delay that is inserted before and after a message when the simulator reorders that message. The delay keeps the
message from being batched with the previous or next message.
"""
WATCHDOG_INTERVAL_NS = 20 * NANOSECONDS
HANG_AFTER_NS = 120 * NANOSECONDS
MIN_HANG_CPU_S = 10.0


class Hang(HarnessError):
    """Raised when a server function has run for much longer than without faults, or an instance no longer starts."""


class Opportunity(NamedTuple):
    """A moment in a test run at which a fault could be injected.

    The search takes turns among the values of `site`, which is equal for all executions of one command at one
    innermost line. Several places may share it.
    """

    step: Step
    phase: Phase
    site: Hashable
    is_in_client: bool = False


class Route(NamedTuple):
    """The `number`th request to realistic web servers, for which `choices` processes were running.

    Attributes:
        message: The key of the request's execution.
        is_concurrent: Whether the test had other tasks. Their requests may overlap this one only after a delay.
    """

    number: int
    choices: int
    message: Hashable
    is_concurrent: bool


@dataclass(eq=False, slots=True)
class InjectedFault(Fault):
    """A record of a fault that has been injected. The attribute `event` is the fault's entry in the timeline of the
    test run.

    Attributes:
        is_in_start: Whether the fault hit the instance's constructor or `on_start`.
        is_late: Whether the fault hit a web handler whose client no longer waits for it.
        waited_from_ns: When the test first had to wait for the fault to end or, if the fault overlaps, did not wait.
    """

    point: Point
    event: Step
    instance: SimInstance | None
    is_in_start: bool = False
    is_late: bool = False
    waited_from_ns: int | None = None

    @property
    def is_in_background(self) -> bool:
        """Whether the fault hit a thread, task or hook of a running server that was not handling a message."""
        return self.instance is not None and self.step.is_in_background and not self.is_in_start


@dataclass(frozen=True, slots=True)
class Limits:
    """The time limits beyond which a test run is considered to hang and is aborted.

    The first, fault-free run is limited only by CPU time (`cpu_s`), because the test's normal duration is not yet
    known.
    """

    cpu_s: float
    longest_function_ns: int | None = None
    run_ns: int = 0
    must_start: bool = False
    """Whether every instance starts when there is no fault."""
    holds_test: bool = False
    """Whether the test waits after a kill or a freeze until the interrupted messages have been handled again."""


class Injector:
    """Injects the faults that were chosen for one run of a test.

    The simulator notifies the injector before and after each operation of user code, such as a database write. If a
    fault is planned for that operation, the injector applies it. If no fault is planned, the injector records the
    operation as a candidate for faults in later runs. The injector also aborts the run if a server function hangs.
    """

    def __init__(self, sim: Simulation, plan: Plan, limits: Limits, on_fault: Callable[[Step], None] | None) -> None:
        self.injected: list[InjectedFault] = []
        self.judge = Judge(sim.timeline, limits.longest_function_ns or 0)
        self.opportunities: list[Opportunity] = []
        """The moments after the last injected fault at which a further fault could be injected."""
        self.routes: list[Route] = []
        self._rerouted: tuple[Exchange, Step] | None = None
        self._sim = sim
        self._kernel = sim.cluster.world.kernel
        self._limits = limits
        self._on_fault = on_fault
        self._planned = {(point.kind, point.number, point.phase): point for point in plan.points}
        self._unsettled: list[InjectedFault] = []
        self._redeliveries: list[Redelivery] = []
        self._latest_action = ""
        self._failed_starts = Counter[str]()
        self._reordered: Step | None = None
        self._step_numbers = count(1)
        self._began_cpu_s = time.process_time()
        sim.timeline.injector = self._on_step
        sim.route_request = self._route
        sim.is_settled = self._is_settled
        sim.is_settled_except_late_delays = self._is_settled_except_late_delays
        sim.idle_time.routine += self._check_for_hangs, self._supervise
        self._check_for_hangs()

    def disarm(self) -> None:
        """Stop injecting faults, because the test's body has ended."""
        self._sim.timeline.injector = None
        self._sim.route_request = lambda exchange, processes: 0

    def awaits_redelivery(self) -> bool:
        """Whether an interrupted task has yet to end, and the test has changed nothing since the first interruption."""
        if not self._redeliveries or self._redeliveries[0].has_test_changed_anything():
            return False
        return any(redelivery.awaits_task() for redelivery in self._redeliveries)

    @property
    def first_redelivery(self) -> Redelivery | None:
        return next(iter(self._redeliveries), None)

    def end_pause(self, *, kills: bool) -> None:
        """End the run's only fault, a pause, now. The instance either continues, or is killed and restarted."""
        [injected] = self.injected
        assert injected.instance is not None, "a server's instance is frozen"
        if kills:
            self._kill(injected, injected.instance)
        else:
            injected.until_ns = self._kernel.now
            self._sim.script.end_fault(self._latest_action)

    def _route(self, exchange: Exchange, processes: Sequence[str]) -> int:
        number = len(self.routes) + 1
        message = processes[0].partition("[")[0], exchange.number
        self.routes.append(Route(number, len(processes), message, self._sim._has_concurrent_tasks))
        point = self._planned.pop((REQUEST, number, "before"), None)
        if point is None or not 0 < point.skips < len(processes):
            return 0
        self.opportunities.clear()
        usual, chosen = processes[0], processes[point.skips]
        text = f"`{exchange.name}` went to another process, `{chosen}` instead of `{usual}`, as a load balancer may do"
        event = self._sim.timeline.note(text, instance=chosen, is_fault=True)
        self._rerouted = exchange, event
        self._record(InjectedFault(point.fault, event, event.at_ns, event.at_ns, point, event, None))
        if self._on_fault is not None:
            self._on_fault(event)
        return point.skips

    def _record(self, injected: InjectedFault) -> None:
        if not self.injected and self._limits.must_start:
            self._kernel.call_soon(self._supervise)
        self.injected.append(injected)

    def _on_step(self, step: Step, phase: Phase, effect: Effect) -> effects.Fault | None:
        if step is self._reordered and phase == "after":
            return effects.Delay(SEND_GAP_NS)
        if step.kind == START and self._rerouted is not None:  # a request has no execution until it starts
            exchange, event = self._rerouted
            event.execution = exchange.execution
        instance = self._instance_of(step)
        is_in_client = step.kind != SEND and effect.process.name == f"{step.instance}/program"
        if instance is None and step.kind != SEND and not is_in_client:
            return None
        point = self._planned.pop((step.kind, step.number, phase), None)
        if point is None:
            execution = step.execution
            code = is_in_client or (execution and _code_of(execution))
            site = step.kind, phase, step.source, command_of(step), code
            self.opportunities.append(Opportunity(step, phase, site, is_in_client))
            return None
        if point.fault in ("kill", "duplicate") and not is_in_client and self._has_last_replica(step):
            return None
        self.opportunities.clear()
        if self._on_fault is not None:
            self._on_fault(step)
        return self._inject(point, step, effect, instance)

    def _has_last_replica(self, step: Step) -> bool:
        return has_last_replica(self._sim.cluster, self._sim.timeline.steps, step.instance)

    def _instance_of(self, step: Step) -> SimInstance | None:
        """Return the server instance that performs `step`, or None if the test's own code does."""
        group = self._sim.cluster.instances.get(step.instance.partition("[")[0], ())
        return next((instance for instance in group if instance.name == step.instance), None)

    def _inject(self, point: Point, step: Step, effect: Effect, instance: SimInstance | None) -> effects.Fault | None:
        now, duration_ns = self._kernel.now, point.duration_ms * MILLISECONDS
        event = self._sim.timeline.note(point.fault, instance=step.instance, is_fault=True)
        event.execution = step.execution
        injected = InjectedFault(point.fault, step, now, now + duration_ns, point, event, instance)
        self.judge.faults.append(injected)
        if instance is not None and step.execution is None:
            injected.is_in_start = not self._sim.cluster.is_serving(instance) and not instance.is_draining
        if instance is not None and step.execution is not None and instance.server in self._sim._realistic_servers:
            injected.is_late = step.execution.response_index is not None
        self._record(injected)
        self._unsettled.append(injected)
        if injected.is_late and point.fault in LONG_FAULTS:
            # A test may sleep to let a background task finish. `sim.run` then waits for the fault, but `asyncio.sleep`
            # would end in the middle of it, and fail a correct application.
            self._sim._hold_async_test()
        if instance is not None and point.fault in ("kill", "duplicate", "pause"):
            self._redeliveries.append(Redelivery(self._sim, step))
            if self._limits.holds_test:
                self._redeliveries[-1].hold_test()
        fault: effects.Delay | effects.Refuse | effects.LoseReply | None = None
        match point.fault:
            case "kill" | "duplicate" if instance is not None:
                self._kill(injected, instance)
            case "pause" if instance is not None:
                self._perform("freeze", target=_target(instance), for_ns=duration_ns)
            case "kill":  # the process is a client, whose interrupted `run` call will be made again
                self._perform("client.crash", client=step.instance)
            case "pause":
                self._perform("client.freeze", client=step.instance, for_ns=duration_ns)
            case "delay" | "slow":
                fault = effects.Delay(duration_ns)
            case "refuse":
                fault = effects.Refuse()
            case "lose-reply":
                fault = effects.LoseReply(lost_reply_ms(step.kind, point.duration_ms) * MILLISECONDS)
            case "reorder":
                self._reordered, fault = step, effects.Delay(SEND_GAP_NS)
                self._kernel.call_at(now + SEND_GAP_NS - 1, partial(self._lose_frames, effect.process.machine))
        return fault

    def _kill(self, injected: InjectedFault, instance: SimInstance) -> None:
        injected.until_ns = self._kernel.now + RESTART_AFTER_NS
        self._kernel.call_at(injected.until_ns, partial(self._restart, instance, instance.host))
        self._perform("crash", target=_target(instance))

    def _restart(self, instance: SimInstance, killed_host: object) -> None:
        is_wanted = instance.index < self._sim.cluster.sizes[instance.server]
        if instance.host is killed_host and is_wanted:
            self._sim.timeline.note(f"`{instance.name}` was restarted", instance=instance.name)
            self._perform("restart", target=_target(instance))

    def _supervise(self) -> None:
        """Restart the instances that have failed to start, as a process supervisor does."""
        for instance in self._sim.cluster.failed_starts():
            self._failed_starts[instance.name] += 1
            if self._failed_starts[instance.name] >= MAX_FAILED_STARTS:
                raise Hang(f"{instance.name} no longer starts: {instance.refused}")
            self._sim.timeline.note(f"`{instance.name}` failed to start: {instance.refused}", instance=instance.name)
            instance.refused = None
            self._restart(instance, instance.host)
        self._kernel.call_at(self._kernel.now + RESTART_AFTER_NS, self._supervise)

    def _lose_frames(self, client_machine: str) -> None:
        for machine in dict.fromkeys(instance.machine for instance in self._sim.cluster.all_instances):
            self._perform("lose", link=Ends(client_machine, machine), probability=1.0, for_ns=SEND_GAP_NS // 2)

    def _perform(self, name: str, **settings: Any) -> None:
        """Perform the action that has this name in a scenario file."""
        self._latest_action = f"explore-{next(self._step_numbers)}"
        self._sim.script.perform_now(self._latest_action, name, ACTIONS[name](**settings))

    # -- pausing the test until the faults have ended ------------------------------------------------------------------

    def _is_settled(self) -> bool:
        if self._limits.holds_test and any(redelivery.is_holding() for redelivery in self._redeliveries):
            return False
        while self._unsettled and self._has_ended(self._unsettled[-1]):
            self._unsettled.pop()
        if not self._unsettled:
            return True
        injected, executions = self._unsettled[-1], self._sim.timeline.executions
        if injected.waited_from_ns is None:
            injected.waited_from_ns = self._kernel.now
        return injected.point.overlaps and not (executions and executions[-1].began_ns > injected.waited_from_ns)

    def _is_settled_except_late_delays(self) -> bool:
        return all(fault.is_late and fault.point.fault == "delay" for fault in self._unsettled) or self._is_settled()

    def _has_ended(self, injected: InjectedFault) -> bool:
        instance = injected.instance
        since_ns = self._kernel.now - injected.until_ns
        if instance is None:
            return True
        if since_ns <= (BACKGROUND_RECOVERY_NS if injected.is_in_background else SEND_GAP_NS):
            return False
        if since_ns > MAX_SETTLE_NS + 3 * (self._limits.longest_function_ns or 0):
            return True
        is_starting = (instance.is_up or bool(instance.refused)) and not self._sim.cluster.is_serving(instance)
        return not is_starting and not any(
            execution.instance == instance.name for execution in self._sim.timeline.running
        )

    def _check_for_hangs(self) -> None:
        limits, now = self._limits, self._kernel.now
        allowed_ns = HANG_AFTER_NS + 3 * limits.run_ns
        may_abort = limits.longest_function_ns is not None or time.process_time() - self._began_cpu_s > limits.cpu_s
        for execution in self._sim.timeline.running if may_abort else ():
            if now - execution.began_ns > allowed_ns:
                last_step = f"; its last step was {cite(execution.steps[-1])}" if execution.steps else ""
                raise Hang(
                    f"{execution.function} has been running for {(now - execution.began_ns) / NANOSECONDS:.0f} "
                    f"simulated seconds with `{execution.payload}` on {execution.instance}{last_step}"
                )
        self._kernel.call_at(now + WATCHDOG_INTERVAL_NS, self._check_for_hangs)


def _code_of(execution: Execution) -> Hashable:
    return execution.function, execution.version, execution.request and execution.request.endpoint


def _target(instance: SimInstance) -> InstanceOf:
    return InstanceOf(instance.server, instance.index)
