"""Prints the result of a simulated run as text or JSON."""

from __future__ import annotations

import sys
from typing import Any, Sequence

from palm.cli.output import tell
from palm.core.text.printable import printable_lines
from palm.scenario.checks.checkers import CheckResult, Verdict
from palm.scenario.run.simulation import Result

_MARKS = {"holds": "ok", "broken": "BROKEN", "inconclusive": "unclear"}
_COLOURS = {"holds": "32", "broken": "31;1", "inconclusive": "33"}


def as_json(result: Result) -> dict[str, Any]:
    return {
        "scenario": result.scenario,
        "seed": result.seed,
        "verdict": result.verdict.value,
        "checks": [{"check": one.check, "verdict": one.verdict.value, "why": one.why} for one in result.checks],
        "trace_hash": result.trace_hash,
        "events": result.events,
        "simulated_s": round(result.simulated_s, 6),
        "wall_s": round(result.wall_s, 3),
        "ledger": result.ledger._asdict(),
        "waits": list(result.unfinished),
    }


def show(result: Result, path: str) -> None:
    """Print the command that reproduces the run, the verdict, each check with its reason, and the statistics."""
    tell(f"palm simulate {path} --seed {result.seed}")
    show_checks(result.verdict, f"{result.scenario}, seed {result.seed}", result.checks)
    if result.random_faults:
        tell("\n  ".join(["drawn", *result.random_faults]))
    for line in result.unfinished:
        tell(f"waits   {line}")
    speed = result.simulated_s / result.wall_s if result.wall_s else 0.0
    print(f"ledger  {result.ledger}")
    print(
        f"time    {result.simulated_s:.3f} s simulated in {result.wall_s:.2f} s ({speed:.0f} x), "
        f"{result.events} events, trace {result.trace_hash}"
    )


def show_checks(verdict: Verdict, what: str, checks: Sequence[CheckResult]) -> None:
    """Print a run's overall result with the title `what`, followed by the result and explanation of each check."""
    print(f"{_painted(verdict.value.upper(), verdict.value)}  {printable_lines(what)}")
    width = max((len(one.check) for one in checks), default=0)
    for one in checks:
        mark = _painted(f"{_MARKS[one.verdict.value]:>7}", one.verdict.value)
        print(f"  {mark}  {printable_lines(f'{one.check:<{width}}  {one.why}')}")


def _painted(text: str, verdict: str) -> str:
    if not sys.stdout.isatty():
        return text
    return f"\033[{_COLOURS[verdict]}m{text}\033[0m"
