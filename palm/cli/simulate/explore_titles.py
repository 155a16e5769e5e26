"""Names the faults of `palm simulate --explore` and their places, for its reports and saved scenarios."""

from __future__ import annotations

from pathlib import Path

from palm.cli.simulate.shrink import display_path
from palm.lab.faults.kinds import FaultKind
from palm.lab.faults.runs import Outcome
from palm.lab.write_log import Location
from palm.sim.user_code.origin import SourceLine

NOUNS = {
    FaultKind.KILL: "kill",
    FaultKind.KILL_PROGRAM: "program kill",
    FaultKind.DELAY: "delay",
    FaultKind.REFUSE: "refusal",
}
_PARTICIPLES = {
    FaultKind.KILL: "killed after",
    FaultKind.KILL_PROGRAM: "killed after",
    FaultKind.DELAY: "delayed at",
    FaultKind.REFUSE: "refused at",
}


def why_untried(outcome: Outcome) -> str:
    diverged = f"the run differed before the {NOUNS[outcome.fault.kind]}; look for nondeterminism with --guard"
    return outcome.why_void or diverged


def title_of(outcome: Outcome) -> str:
    kind, location = outcome.fault.kind, describe_location(outcome.fault.location)
    if not outcome.has_happened:
        return f"given a {NOUNS[kind]} that missed {location}"
    return f"{_PARTICIPLES[kind]} {location}"


def describe_location(location: Location) -> str:
    line = f"at {describe_line(location.place.callers[-1])}" if location.place.callers else "by a library"
    function = f"{location.server}.{location.function}" if location.function else location.server
    return f"{location.operation} {line} in {function}"


def describe_line(line: SourceLine) -> str:
    return f"{display_path(Path(line.file))}:{line.line}"
