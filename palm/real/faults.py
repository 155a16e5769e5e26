"""The faults that a process under test injects into itself: network faults, broken connections, clock errors and slow
user code.

The scenario runner tells the process which step of the fault script to begin or end, and this module counts each step's
effects. Server and client processes use the same code.
"""

from __future__ import annotations

from functools import partial
from typing import Callable

from palm.real.capabilities import needs
from palm.real.clock import HostClock, RealClock
from palm.real.host import Slowdowns
from palm.real.orders import Orders
from palm.real.proxies import Proxies
from palm.real.tokens import take_token
from palm.scenario import actions
from palm.scenario.actions.registry import Unsure
from palm.scenario.names import LOCAL
from palm.scenario.primitives import Done, Undos, end_fault
from palm.scenario.scenario import Scenario
from palm.sim.draws import Distribution, DrawKey
from palm.sim.network import Network, Rule
from palm.sim.registry.server import REGISTRY_MACHINE as REGISTRY


class LocalProcessFaults:
    """Implements `palm.scenario.primitives.ProcessFaults` for the current process."""

    def __init__(self) -> None:
        self.clock = HostClock()
        self.pace = Slowdowns()
        self._is_reader = False
        self._refused = 0

    def slow(self, by: Distribution) -> Done:
        return self.pace.slow(by)

    def refuse_writes(self) -> Done:
        before, self._is_reader = self._refused, True
        return Done(lambda: self._refused - before, (partial(setattr, self, "_is_reader", False),))

    def may_write(self) -> bool:
        """Return whether this process may currently write to the registry, and count each refusal. This method is
        called before each registry write.
        """
        self._refused += self._is_reader
        return not self._is_reader


class Faults:
    """The state of the faults that are injected into one process.

    Every `RealHost` in the process gets its faults from this object's attributes `network`, `process`, `to_registry`
    and `to_peers`. All of them except `network` are None if no step of the fault script needs them.
    """

    def __init__(self, orders: Orders, scenario: Scenario, clock: RealClock) -> None:
        needed = needs(scenario)
        self.steps = {step.id: step.action for step in scenario.script}
        self.network = _network(scenario, clock)
        self.rules: dict[str, Rule] = {}
        self.process = LocalProcessFaults() if needed.skewed else None
        self.to_registry = Proxies(orders.place, self.network) if needed.proxies_to_registry else None
        self.to_peers = self.to_registry if needed.proxies_to_peers else None
        self._run = clock
        self._doubts = [
            (orders.tokens[step], action.applied, DrawKey(clock.seed, f"{orders.name}/{orders.life}/{step}"))
            for step, action in self.steps.items()
            if isinstance(action, Unsure)
        ]
        self._counts: dict[str, int] = {}
        """For each script step that has ended or is instantaneous, the number of times that it affected this
        process.
        """
        self._begun: dict[str, Done] = {}
        """The script steps whose faults are currently active in this process."""
        self._undo: dict[str, Undos] = {}
        """For each active script step, the callbacks that undo it."""

    def execute_command(self, word: str, step: str) -> None:
        action = self.steps[step]
        match word:
            case "lay":
                assert isinstance(action, actions.OnLink), "the director installs rules only for link steps"
                self.rules[step] = self.network.add_rule(action.link, action.rule(), step)
            case "lift":
                self.network.remove_rule(self.rules[step])
            case "begin":
                done = self._begun[step] = self._begin(action)
                self._undo[step] = done.undo
            case "end" if step in self._begun:
                end_fault(step, self._undo)
                self.touch(step, self._begun.pop(step).touched())

    def _begin(self, action: actions.Action) -> Done:
        if isinstance(action, actions.OnConnections):
            assert self.to_registry is not None, "`needs` knows which steps are on connections"
            return action.begin(self.to_registry)
        assert isinstance(action, actions.InProcess), "the director gives no other steps to processes"
        assert self.process is not None, "`needs` knows which steps are inside of processes"
        return action.begin(self.process)

    def touch(self, step: str, count: int = 1) -> None:
        self._counts[step] = self._counts.get(step, 0) + count

    @property
    def touched(self) -> dict[str, int]:
        """For each step of the fault script, except network faults, the number of times that the step has affected this
        process so far.
        """
        return self._counts | {step: done.touched() for step, done in self._begun.items()}

    def doubt(self) -> Callable[[], None] | None:
        """Return a function that drops the next registry write or its response, or None if no such fault is due. A
        semaphore shared by all processes limits how often the fault is injected (see `palm.real.tokens`).
        """
        proxies = self.to_registry
        for fd, applied, key in self._doubts:
            if proxies is not None and take_token(fd):
                is_applied = applied == "all" or (applied == "some" and key.unit(self._run.now) < 0.5)
                return proxies.lose_answers if is_applied else proxies.lose_requests
        return None


def _network(scenario: Scenario, clock: RealClock) -> Network:
    network = Network(clock)
    for name, host in scenario.world.hosts.items():
        network.add_host(name, host.zone or "")
    network.add_host(REGISTRY)
    for link in scenario.links:
        if link.between != LOCAL:  # no delay is added within a host
            network.link(link.between, link.link())
    return network
