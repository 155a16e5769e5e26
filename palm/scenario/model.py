"""The `Scenario` value: the top-level keys of a scenario file."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from palm.errors import did_you_mean
from palm.scenario.actions.registry import Secure
from palm.scenario.chaos import CHAOS, Chaos
from palm.scenario.expectations import Expect
from palm.scenario.forms import NAME, TEXT, FieldKey, Form, block_of
from palm.scenario.jobs import LOAD, JobBlock
from palm.scenario.script import SCRIPT, Step
from palm.scenario.stores import STORES, StoreUse
from palm.scenario.world import CLOCK, LINKS, ClockBlock, LinkBlock, RunsBlock, WorldBlock
from palm.scenario.yaml_strict import Node, Text

VERSION = "scenario/1"
FOUND_FORMAT = 1


def read_version(node: Node) -> str:
    if not isinstance(node, Text) or node.value != VERSION:
        what = node.value if isinstance(node, Text) else ""
        hint = " (a file of another version: this PALM reads only this one)" if what.startswith("scenario/") else ""
        node.refuse(VERSION, hint or did_you_mean(what, [VERSION]))
    return node.value


_VERSION = Form(VERSION, read_version, lambda: {"const": VERSION})


def read_format(node: Node) -> int:
    if not isinstance(node, Text) or node.value != str(FOUND_FORMAT):
        node.refuse(f"format {FOUND_FORMAT}", " (found by another version of PALM: shrink its scenario again)")
    return FOUND_FORMAT


# Not written within the annotation: what a lambda names there is not found when it is called.
_FORMAT = Form(f"format {FOUND_FORMAT}", read_format, lambda: {"const": FOUND_FORMAT})


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundBlock:
    """Says how a file came about that a search has written."""

    format: Annotated[int, FieldKey("format", _FORMAT)]
    check: Annotated[str, FieldKey("check", TEXT)]
    """The check that was broken."""
    of: Annotated[str, FieldKey("of", TEXT)] = ""
    trace: Annotated[str, FieldKey("trace", TEXT)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """One scenario: which processes run, what they are asked, which faults happen, and what must hold."""

    version: Annotated[str, FieldKey("palm", _VERSION)]
    name: Annotated[str, FieldKey("name", NAME)]
    about: Annotated[str, FieldKey("about", TEXT)]
    """One sentence that says what it proves."""
    clock: Annotated[ClockBlock, FieldKey("clock", CLOCK)]
    world: Annotated[WorldBlock, FieldKey("world", block_of(WorldBlock, "world"))]
    load: Annotated[tuple[JobBlock, ...], FieldKey("load", LOAD)]
    stores: Annotated[tuple[StoreUse, ...], FieldKey("stores", STORES)] = ()
    runs: Annotated[RunsBlock, FieldKey("runs", block_of(RunsBlock, "runs"))] = RunsBlock()
    calibration: Annotated[str | None, FieldKey("calibration", TEXT)] = None
    """A file of `palm calibrate`, with times and costs for links and servers that have none here."""
    links: Annotated[tuple[LinkBlock, ...], FieldKey("links", LINKS)] = ()
    """Of several entries for a link, the last one counts."""
    script: Annotated[tuple[Step, ...], FieldKey("script", SCRIPT)] = ()
    chaos: Annotated[Chaos | None, FieldKey("chaos", CHAOS)] = None
    expect: Annotated[Expect, FieldKey("expect", block_of(Expect, "expect"))] = Expect()
    found: Annotated[FoundBlock | None, FieldKey("found", block_of(FoundBlock, "found"))] = None
    file: str = field(default="", compare=False)
    """The name of the file, for errors that only a run finds."""

    @property
    def can_be_secure(self) -> bool:
        """Whether a step makes the cluster secure. Only then do its processes ask the registry about that."""
        return any(isinstance(step.action, Secure) for step in self.script)
