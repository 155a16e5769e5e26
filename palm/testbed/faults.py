"""The faults that a process under test injects into itself: network faults, broken connections, clock errors and slow
user code.

The scenario runner tells the process which step of the fault script to begin or end, and this module counts each step's
effects. Server and client processes use the same code.
"""

from __future__ import annotations

from functools import partial
from typing import Callable

from palm.scenario import actions
from palm.scenario.actions.registry import DropWriteReplies
from palm.scenario.primitives import ActionResult, apply_link_fault, end_fault
from palm.scenario.run.simulation import add_hosts_and_links
from palm.scenario.scenario import Scenario
from palm.sim.draws import DrawKey
from palm.sim.network import Network
from palm.sim.registry.server import REGISTRY_MACHINE as REGISTRY
from palm.testbed.capabilities import requirements_of
from palm.testbed.clock import HostClock, RealClock
from palm.testbed.config import ProcessConfig
from palm.testbed.host import Slowdowns
from palm.testbed.proxies import Proxies
from palm.testbed.tokens import take_token


class LocalProcessFaults:
    """Implements `palm.scenario.primitives.ProcessFaults` for the current process."""

    def __init__(self) -> None:
        self.clock = HostClock()
        self.slowdowns = Slowdowns()
        self.slow = self.slowdowns.slow
        self._is_read_only = False
        self._refused = 0

    def refuse_writes(self) -> ActionResult:
        before, self._is_read_only = self._refused, True
        return ActionResult(lambda: self._refused - before, (partial(setattr, self, "_is_read_only", False),))

    def may_write(self) -> bool:
        """Return whether this process may currently write to the registry, and count each refusal. This method is
        called before each registry write.
        """
        self._refused += self._is_read_only
        return not self._is_read_only


class Faults:
    """The state of the faults that are injected into one process.

    Every `RealHost` in the process gets its faults from this object's attributes `network`, `process`,
    `registry_proxies` and `peer_proxies`. Except for `network`, an attribute is None if the fault script does not need
    it.
    """

    def __init__(self, config: ProcessConfig, scenario: Scenario, clock: RealClock) -> None:
        requirements = requirements_of(scenario)
        self.steps = {step.id: step.action for step in scenario.script}
        self.network = Network(clock)
        self.network.add_host(REGISTRY)
        add_hosts_and_links(self.network, scenario)
        self.process = LocalProcessFaults() if requirements.in_process_faults else None
        self.registry_proxies = Proxies(config.machine, self.network) if requirements.proxies_to_registry else None
        self.peer_proxies = self.registry_proxies if requirements.proxies_to_peers else None
        self._clock = clock
        self._reply_drops = [
            (config.tokens[step], action.applied, DrawKey(clock.seed, f"{config.name}/{config.incarnation}/{step}"))
            for step, action in self.steps.items()
            if isinstance(action, DropWriteReplies)
        ]
        self._counts: dict[str, int] = {}
        """How many times each finished step of the fault script affected this process. Steps that have no duration
        count as finished.
        """
        self._active: dict[str, ActionResult] = {}
        """The script steps whose faults are currently active in this process."""

    def execute_command(self, command: str, step: str) -> None:
        """Begin a step of the fault script if `command` is "begin", and otherwise end it."""
        if command == "begin":
            self._active[step] = self._begin(step, self.steps[step])
        elif step in self._active:
            end_fault(step, {active: result.undo for active, result in self._active.items()})
            self.add_hits(step, self._active.pop(step).count_affected())

    def _begin(self, step: str, action: actions.Action) -> ActionResult:
        if isinstance(action, actions.LinkFault):
            return apply_link_fault(self.network, action.link, action.link_action(), step)
        if isinstance(action, actions.ConnectionFault):
            assert self.registry_proxies is not None, "`requirements_of` sets up proxies for connection faults"
            return action.inject(self.registry_proxies)
        assert isinstance(action, actions.InProcessFault), "the runner sends no other steps to processes"
        assert self.process is not None, "`requirements_of` enables faults inside processes"
        return action.inject(self.process)

    def add_hits(self, step: str, count: int = 1) -> None:
        self._counts[step] = self._counts.get(step, 0) + count

    @property
    def affected_counts(self) -> dict[str, int]:
        """Return how many times each step of the fault script has affected this process so far."""
        return self._counts | {step: result.count_affected() for step, result in self._active.items()}

    def next_write_fault(self) -> Callable[[], None] | None:
        """Return a function that drops the next registry write or its response, or None if no such fault is due. A
        semaphore shared by all processes limits how often the fault is injected (see `palm.testbed.tokens`).
        """
        proxies = self.registry_proxies
        for fd, applied, key in self._reply_drops:
            if proxies is not None and take_token(fd):
                is_applied = applied == "all" or (applied == "some" and key.unit(self._clock.now) < 0.5)
                return proxies.drop_write_replies if is_applied else proxies.drop_requests
        return None
