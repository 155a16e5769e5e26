"""Defines `Testbed`, the interface through which a scenario's script injects faults into a simulated or real
cluster.
"""

from __future__ import annotations

from typing import Mapping, Protocol, Sequence

from palm.scenario.actions import AvailabilityFault, InProcessFault, NetworkFault, SimulatorOnlyAction
from palm.scenario.actions.processes import MarkFault
from palm.scenario.primitives import A, ActionResult, InstanceFaults, RegistryFaults
from palm.sim.history import Entry
from palm.sim.kernel import Clock
from palm.sim.recorder import Recorder


class Testbed(InstanceFaults[A], Protocol[A]):
    @property
    def clock(self) -> Clock: ...

    @property
    def recorder(self) -> Recorder: ...

    @property
    def instances(self) -> Mapping[str, Sequence[A]]:
        """The instances of each server."""

    @property
    def registry(self) -> RegistryFaults: ...

    def leader(self, server: str) -> Sequence[A]:
        """Return a sequence with the server's most recently elected leader, or an empty sequence if there has been no
        election.
        """

    def inject_into_processes(self, step: str, fault: InProcessFault, instances: Sequence[A]) -> ActionResult:
        """Inject a fault, such as clock drift, inside the process of each of the given server instances. Instances that
        are not running are skipped.
        """

    def inject_into_network(self, step: str, fault: NetworkFault) -> ActionResult:
        """Inject a fault, such as a partition or a reset, into the links or open connections of all processes."""

    def inject_into_service(self, fault: AvailabilityFault) -> ActionResult:
        """Make an external service unavailable or slow."""

    def inject_simulator_only(self, step: str, fault: SimulatorOnlyAction) -> ActionResult:
        """Inject a fault that only the simulator supports, such as the failure of one I/O operation in user code."""

    def arm(self, step: str, fault: MarkFault) -> ActionResult:
        """Arrange for a fault to be injected when user code calls `self.mark` with a matching name."""

    def on_entry(self, entry: Entry) -> None:
        """Handle a `MARK` event that was just recorded. This method is called synchronously by the code that caused
        the event.
        """
