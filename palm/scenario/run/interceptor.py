"""Implements a scenario's `intercept`, which injects a fault into one operation of the user's code."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

from palm.scenario.actions.services import Intercept, is_counted, is_dispatchers
from palm.scenario.primitives import ActionResult
from palm.scenario.run.program_load import RESTART_AFTER_NS
from palm.search.faults import MAX_FAILED_STARTS
from palm.sim.cluster import Cluster, SimInstance
from palm.sim.portal import SimWorld
from palm.sim.user_code.effects import Delay, Effect, Fault, LoseReply, Phase, Refuse


class Interceptor:
    """Counts the operations that an action matches, from now on. `on_fault` is called just before the fault."""

    def __init__(
        self, cluster: Cluster, action: Intercept, clients: Mapping[str, SimWorld], on_fault: Callable[[], None]
    ) -> None:
        self._cluster, self._action, self._clients, self._on_fault = cluster, action, clients, on_fault
        self._kernel = cluster.world.kernel
        self._matches = 0
        self._failed_starts = Counter[str]()
        cluster.world.observers.append(self)

    @property
    def result(self) -> ActionResult:
        return ActionResult(lambda: int(self._matches >= self._action.nth), (self._disarm,))

    def __call__(self, effect: Effect, phase: Phase) -> Fault | None:
        action = self._action
        if phase != action.phase or (effect.is_hidden and not action.recover):
            return None
        if not is_counted(effect, action.effect, action.fault):
            return None
        name = effect.process.name.partition("/")[0]  # a child process is named after its instance
        instance = next((instance for instance in self._cluster.all_instances if instance.name == name), None)
        is_in_server = instance is not None and action.server in (None, instance.server)
        is_in_program = name in self._clients and action.server in (None, name)
        if not is_in_server and not (is_in_program and (action.server or effect.kind == "journal")):
            return None
        if action.recover and is_in_server and is_dispatchers(effect):
            return None
        self._matches += 1
        if self._matches < action.nth:
            return None
        self._disarm()
        self._on_fault()
        if action.recover:
            self._cluster.on_failed_start = self._supervise
        if instance is not None and instance.host is not None and is_in_server:
            host = instance.host
        elif effect.process.alive:
            host = self._clients[name].program
        else:
            return None  # another step has just killed the program, and `program` would start a second process
        duration_ns = action.duration_ns(effect.kind)
        if action.fault == "crash":
            host.crash()
            if instance is not None and action.by_ns is not None:
                self._kernel.call_at(self._kernel.now + duration_ns, partial(self._restart, instance))
        elif action.fault == "freeze":
            host.freeze()
            self._kernel.call_at(self._kernel.now + duration_ns, host.thaw)
        faults: dict[str, Fault] = {
            "delay": Delay(duration_ns),
            "refuse": Refuse(),
            "lose-reply": LoseReply(duration_ns),
        }
        return faults.get(action.fault)

    def _supervise(self, instance: SimInstance) -> None:
        self._failed_starts[instance.name] += 1
        if self._failed_starts[instance.name] < MAX_FAILED_STARTS:
            self._kernel.call_at(self._kernel.now + RESTART_AFTER_NS, partial(self._restart, instance))

    def _restart(self, instance: SimInstance) -> None:
        if not instance.is_up:
            self._cluster.start(instance)

    def _disarm(self) -> None:
        if self in self._cluster.world.observers:
            self._cluster.world.observers.remove(self)
