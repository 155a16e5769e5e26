"""The interface between a script and its world, simulated or of real processes, as `palm.scenario.run.steps` needs
it."""

from __future__ import annotations

from typing import Mapping, Protocol, Sequence

from palm.scenario.actions import InProcess, OnConnections, OnEffects
from palm.scenario.actions.processes import Point
from palm.scenario.primitives import A, Done, InstanceFaults, RegistryFaults
from palm.sim.history import Entry
from palm.sim.kernel import Clock
from palm.sim.network import Action as LinkAction
from palm.sim.network import Ends, Rule
from palm.sim.recorder import Recorder


class Testbed(InstanceFaults[A], Protocol[A]):
    @property
    def clock(self) -> Clock: ...

    @property
    def recorder(self) -> Recorder: ...

    @property
    def instances(self) -> Mapping[str, Sequence[A]]:
        """By server: its instances."""
        ...

    @property
    def registry(self) -> RegistryFaults: ...

    def leader(self, server: str) -> Sequence[A]:
        """The instance that was elected last; None if there was no election."""
        ...

    def lay(self, ends: Ends, action: LinkAction, name: str) -> Rule:
        """Put a rule on links."""
        ...

    def lift(self, rule: Rule) -> None:
        """End a rule. Does nothing if it has ended."""
        ...

    def inside(self, step: str, fault: InProcess, who: Sequence[A]) -> Done:
        """Begin the action in each of these processes that is up."""
        ...

    def at_connections(self, step: str, fault: OnConnections) -> Done:
        """Begin the action at the connections of all processes."""
        ...

    def at_effects(self, fault: OnEffects) -> Done:
        """Begin a fault of a simulated service, or wait for an effect of user code."""
        ...

    def arm(self, step: str, point: Point) -> Done:
        """Let the fault happen when user code reaches its mark."""
        ...

    def heard(self, entry: Entry) -> None:
        """An event was written to the ledger, at the place where it happened."""
        ...
