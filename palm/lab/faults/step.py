"""One fault as an `intercept` step, and its name in reports."""

from __future__ import annotations

import re
from dataclasses import dataclass

from palm.scenario import document, yaml_strict
from palm.search.faults import FAULTS, SHORT_DELAY_MS
from palm.search.planner import Aim, phase_of
from palm.sim.places import Place
from palm.sim.timeline.model import CALL, STORE, Step

_SETTINGS = {"kill": "crash, by: 1s", "delay": f"delay, by: {SHORT_DELAY_MS}ms"}
_OPERATIONS = {"http": r"\w+( https?://[^/\s]+)?", STORE: r"\S+", CALL: r"call \S+"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A planned fault, and the values by which an `intercept` step selects its operation.

    Attributes:
        kind: Its name in `--faults`.
        server: The name of a server, or the id of a program.
        operation: The beginning of the effect's description, such as `COMMIT` or `POST https://bank`.
        at_s: The second in which the scenario's own run made the operation.
        resend: Whether a message that the fault has failed is sent again.
        only_checks: The custom checks that remain of the scenario's, as positions in `finally`, or None for all checks.
    """

    id: str
    kind: str
    aim: Aim
    server: str
    operation: str
    nth: int
    at_s: int
    for_s: int | None
    resend: bool
    only_checks: tuple[int, ...] | None = None

    @property
    def function(self) -> str:
        """The function of the message, or "" in hooks and background threads."""
        return self.aim.place[0].partition(".")[2]

    @property
    def place(self) -> Place:
        return self.aim.place[1]

    @property
    def is_kill(self) -> bool:
        return self.aim.fault == "kill"

    @property
    def step(self) -> str:
        """The line for a scenario's `script`."""
        server, effect, fault = document.quote(self.server), document.quote(self.operation), self.aim.fault
        duration = "" if self.for_s is None else f", for: {self.for_s}s"
        return (
            f"- {{id: {self.id}, at: 0s, do: intercept, server: {server}, effect: {effect}, phase: {phase_of(fault)}, "
            f"nth: {self.nth}, fault: {_SETTINGS.get(fault, fault)}{duration}, recover: true"
            f"{', resend: true' * self.resend}}}"
        )

    def added_to(self, path: str) -> str:
        """Return the text of a scenario file, with this step at the end of its script."""
        tree = with_only_checks(path, self.only_checks)
        added = document.read(f"script:\n{self.step}", path)["script"]
        return document.write(tree | {"script": [*tree.get("script", []), *added]})


def with_only_checks(path: str, positions: tuple[int, ...] | None) -> document.Tree:
    """Read a scenario file, and remove all checks but those at these positions in `finally`. None keeps them all."""
    tree = document.read(yaml_strict.read_file(path), path)
    if positions is None or "expect" not in tree:
        return tree
    lists = ("always", "eventually", "finally", "sometimes", "never")
    settings = {key: value for key, value in tree["expect"].items() if key not in lists}
    return tree | {"expect": settings | {"finally": [tree["expect"]["finally"][index] for index in positions]}}


def operation_of(step: Step) -> str:
    """Return a text that selects the step, and is the same in every run."""
    if step.kind == "file" and not step.writes:
        return step.description  # the run needs the file's name, to know that its reads are steps
    match = re.search(_OPERATIONS.get(step.kind, r"\w+"), step.description)
    return match[0] if match else ""


def noun_of(kind: str) -> str:
    return "program kill" if kind == "kill-program" else FAULTS[kind].noun
