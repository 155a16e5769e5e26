"""Defines the `Scenario` dataclass, whose fields are the top-level keys of a scenario file."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from palm.runtime.security.secure_listener import SecuritySettings
from palm.scenario.actions.processes import Upgrade
from palm.scenario.actions.registry import EnableSecureMode
from palm.scenario.chaos import CHAOS, Chaos
from palm.scenario.expectations import Custom, Expect
from palm.scenario.jobs import LOAD, JobBlock
from palm.scenario.modules import Module
from palm.scenario.parsers import NAME, TEXT, FieldKey, Parser, block_of, exact_version
from palm.scenario.programs import PROGRAMS, ProgramBlock
from palm.scenario.script import SCRIPT, Step
from palm.scenario.sources import CodeRef
from palm.scenario.stores import STORES, StoreWorkload
from palm.scenario.world import CLOCK, LINKS, ClockBlock, LinkBlock, RunsBlock, WorldBlock
from palm.scenario.yaml_strict import Node, Text

VERSION = "scenario/1"
FOUND_FORMAT_VERSION = 1


SCENARIO_VERSION = exact_version(VERSION, "this release of PALM reads no other version")


def read_format(node: Node) -> int:
    if not isinstance(node, Text) or node.value != str(FOUND_FORMAT_VERSION):
        node.reject(f"format {FOUND_FORMAT_VERSION}", " (found by another version of PALM: shrink its scenario again)")
    return FOUND_FORMAT_VERSION


# Defined outside the annotation, because a lambda in an annotation cannot see this module's names.
_FORMAT = Parser(f"format {FOUND_FORMAT_VERSION}", read_format, lambda: {"const": FOUND_FORMAT_VERSION})


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundBlock:
    """Metadata that is added to a scenario file when a search over random seeds finds a failure and saves the failing
    scenario.
    """

    format: Annotated[int, FieldKey("format", _FORMAT)]
    check: Annotated[str, FieldKey("check", TEXT)]
    """The name of the check that failed."""
    subject: Annotated[str, FieldKey("of", TEXT)] = ""
    trace: Annotated[str, FieldKey("trace", TEXT)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """One scenario: the processes, their load, the faults to inject, and the checks that must hold."""

    version: Annotated[str, FieldKey("palm", SCENARIO_VERSION)]
    name: Annotated[str, FieldKey("name", NAME)]
    about: Annotated[str, FieldKey("about", TEXT)]
    """One sentence that says what the scenario demonstrates."""
    clock: Annotated[ClockBlock, FieldKey("clock", CLOCK)]
    world: Annotated[WorldBlock, FieldKey("world", block_of(WorldBlock, "world"))]
    load: Annotated[tuple[JobBlock, ...], FieldKey("load", LOAD)] = ()
    programs: Annotated[tuple[ProgramBlock, ...], FieldKey("programs", PROGRAMS)] = ()
    stores: Annotated[tuple[StoreWorkload, ...], FieldKey("stores", STORES)] = ()
    runs: Annotated[RunsBlock, FieldKey("runs", block_of(RunsBlock, "runs"))] = RunsBlock()
    calibration: Annotated[str | None, FieldKey("calibration", TEXT)] = None
    """The path of a file written by `palm calibrate`, which supplies the timings and CPU costs that the scenario
    omits.
    """
    links: Annotated[tuple[LinkBlock, ...], FieldKey("links", LINKS)] = ()
    """The properties of the network links, such as latency and loss. If several entries match a link, the last one
    wins.
    """
    script: Annotated[tuple[Step, ...], FieldKey("script", SCRIPT)] = ()
    chaos: Annotated[Chaos | None, FieldKey("chaos", CHAOS)] = None
    expect: Annotated[Expect, FieldKey("expect", block_of(Expect, "expect"))] = Expect()
    found: Annotated[FoundBlock | None, FieldKey("found", block_of(FoundBlock, "found"))] = None
    file: str = field(default="", compare=False)
    """The name of the scenario file. Errors that are detected while the scenario runs include this name in their
    messages.
    """

    @property
    def can_be_secure(self) -> bool:
        """Whether any instance ever admits only members. Otherwise no process watches the security state."""
        return self.world.members_only or any(isinstance(step.action, EnableSecureMode) for step in self.script)

    @property
    def security(self) -> SecuritySettings:
        return SecuritySettings(is_exposed=self.world.members_only, requires_roles=self.world.members_only)

    @property
    def modules(self) -> list[Module]:
        """The modules that the scenario names instead of files."""
        named: list[object] = [server.run for server in self.world.servers.values()]
        named += [service.run or service.setup for service in self.world.services.values()]
        named += [job.messages.payload for job in self.load]
        named += [program.run for program in self.programs]
        named += [step.action.to for step in self.script if isinstance(step.action, Upgrade)]
        named += [check.run for check in self.expect.finally_ if isinstance(check, Custom)]
        return [code.module for code in named if isinstance(code, CodeRef) and code.module is not None]
