"""The interface through which `palm.scenario.run.steps` controls a simulated or real cluster."""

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
        """The instances of each server."""
        ...

    @property
    def registry(self) -> RegistryFaults: ...

    def leader(self, server: str) -> Sequence[A]:
        """Return the most recently elected instance, or an empty sequence if there has been no election."""
        ...

    def lay(self, ends: Ends, action: LinkAction, name: str) -> Rule:
        """Install a fault rule on the matching network links."""
        ...

    def lift(self, rule: Rule) -> None:
        """Remove a network fault rule. Does nothing if the rule has already been removed."""
        ...

    def inside(self, step: str, fault: InProcess, who: Sequence[A]) -> Done:
        """Start the fault inside each of these processes that is running."""
        ...

    def at_connections(self, step: str, fault: OnConnections) -> Done:
        """Start the fault on the connections of all processes."""
        ...

    def at_effects(self, fault: OnEffects) -> Done:
        """Start a fault in a simulated service, or one that is triggered by a side effect of user code."""
        ...

    def arm(self, step: str, point: Point) -> Done:
        """Set up a fault that is injected when user code reaches the named point."""
        ...

    def on_entry(self, entry: Entry) -> None:
        """Handle an event that was just recorded. Called from the code that caused the event."""
        ...
