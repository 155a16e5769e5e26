"""One fault as an `intercept` step, and the witness that sees where it really happens."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import NamedTuple

from palm.core.text.printable import one_line
from palm.lab.faults.kinds import FaultKind
from palm.lab.write_log import Location, is_starting, location_of, owner_of
from palm.scenario import document, yaml_strict
from palm.scenario.run.services import has_text, instance_of
from palm.scenario.scenario import Scenario
from palm.sim.cluster import Cluster, SimInstance
from palm.sim.kernel import NANOSECONDS
from palm.sim.places import following_places
from palm.sim.user_code.effects import REQUEST_KINDS, Effect, Phase

RECOVERY_S = 300
"""How long a step keeps the run going after its fault, if the clock allows. Locks and leases that were left behind must
have time to expire, but a scenario with a limit of a day must not run that long for each fault.
"""
DELAY_MS = 2500
"""Long enough for other messages to overtake, and shorter than the usual timeouts of 3 s and more."""

_NO_ANSWER = re.compile(r"|(raised|connection refused|no reply)\b.*", re.DOTALL)
_SETTINGS = {
    FaultKind.KILL: "fault: crash, by: 1s",
    FaultKind.KILL_PROGRAM: "fault: crash, by: 1s",
    FaultKind.DELAY: f"fault: delay, by: {DELAY_MS}ms",
    FaultKind.REFUSE: "fault: refuse",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    id: str
    kind: FaultKind
    location: Location
    nth: int
    at_s: int
    """The second in which the scenario's own run made the operation."""
    for_s: int | None

    @property
    def phase(self) -> Phase:
        return "after" if self.kind.is_kill else "before"

    @property
    def step(self) -> str:
        """The line for a scenario's `script`."""
        server, effect = document.quote(self.location.server), document.quote(self.location.operation)
        duration = "" if self.for_s is None else f", for: {self.for_s}s"
        return (
            f"- {{id: {self.id}, at: 0s, do: intercept, server: {server}, effect: {effect}, phase: {self.phase}, "
            f"nth: {self.nth}, {_SETTINGS[self.kind]}{duration}}}"
        )

    def added_to(self, path: str) -> str:
        """Return the text of a scenario file, with this step at the end of its script."""
        tree = document.read(yaml_strict.read_file(path), path)
        added = document.read(f"script:\n{self.step}", path)["script"]
        return document.write(tree | {"script": [*tree.get("script", []), *added]})


class Aim(NamedTuple):
    """An operation of the scenario's own run, and the `nth` of the step that selects it."""

    location: Location
    nth: int
    at_ns: int


def faults_at(aims: list[Aim], kind: FaultKind, scenario: Scenario) -> list[Fault]:
    taken = {step.id for step in scenario.script}
    ids = (id for number in count(1) if (id := f"{kind.value}-{number}") not in taken)
    faults = []
    for location, nth, at_ns in aims:
        at_s = at_ns // NANOSECONDS
        fits = (at_s + RECOVERY_S) * NANOSECONDS < scenario.clock.faults_until_ns
        for_s = at_s + RECOVERY_S if fits else None
        faults.append(Fault(id=next(ids), kind=kind, location=location, nth=nth, at_s=at_s, for_s=for_s))
    return faults


class Witness:
    """Finds out where a fault really happens, which is elsewhere if the user's code is not deterministic.

    It observes only while the step does, so that the run equals one without it.

    Attributes:
        location: The location of the operation that the step has selected, if any.
        was_answered: Whether that operation has finished, and neither was refused nor timed out.
        start_error: The error of an instance that the fault has hit while it started, if it has failed to start.
        has_other_instance: Whether another instance of its server is running at the end.
    """

    def __init__(self, fault: Fault) -> None:
        self._fault = fault

    @contextmanager
    def watch(self, cluster: Cluster, folder: Path | None) -> Iterator[None]:
        self.location: Location | None = None
        self.was_answered = False
        self.start_error: str | None = None
        self.has_other_instance = False
        self._cluster = cluster
        self._effect: Effect | None = None
        self._unfinished: dict[Effect, Location] = {}
        self._matches = 0
        self._starting: SimInstance | None = None
        with following_places():
            yield
        self.was_answered = self._effect is not None and not _NO_ANSWER.fullmatch(self._effect.outcome)
        if self._starting is not None and self._starting in cluster.failed_starts():
            self.start_error = one_line(str(self._starting.refused))
            self.has_other_instance = any(other.is_up for other in cluster.instances[self._starting.server])

    def on_script_begun(self) -> None:
        self._cluster.world.observers.append(self._observe)

    def on_fault(self, effect: Effect) -> None:
        """Called just after the step has injected its fault."""

    def _observe(self, effect: Effect, phase: Phase) -> None:
        fault = self._fault
        if not self._is_counted(effect):
            return
        if phase == "before":
            self._unfinished[effect] = location_of(effect, fault.location.server)
        if phase != fault.phase:
            return
        location = self._unfinished.pop(effect, None)
        self._matches += 1
        if self._matches != fault.nth:
            return
        self._cluster.world.observers.remove(self._observe)
        was_killed = not effect.process.alive
        if was_killed != fault.kind.is_kill:  # the step has expired, or another step's kill has left nothing to delay
            return
        self.location, self._effect = location, effect
        if not was_killed and is_starting(effect, self._cluster):
            self._starting = instance_of(effect, self._cluster)
        self.on_fault(effect)

    def _is_counted(self, effect: Effect) -> bool:
        wanted = self._fault.location
        if effect.is_hidden or (self._fault.kind is FaultKind.REFUSE and effect.kind not in REQUEST_KINDS):
            return False
        return has_text(effect.description, wanted.operation) and owner_of(effect, self._cluster) == wanted.server
