"""Prints the result of a simulated run as text or JSON."""

from __future__ import annotations

import sys
from typing import Any, Iterable, Sequence

from palm.cli.output import print_text
from palm.core.text.printable import printable_lines
from palm.scenario.checks.checkers import CheckResult, Verdict
from palm.scenario.run.simulation import Result
from palm.sim.repeats import describe_repeats

_LABELS = {"holds": "ok", "broken": "BROKEN", "inconclusive": "unclear"}
_COLOURS = {"holds": "32", "broken": "31;1", "inconclusive": "33"}


def as_json(result: Result) -> dict[str, Any]:
    return {
        "scenario": result.scenario,
        "seed": result.seed,
        "verdict": result.verdict.value,
        "checks": [{"check": check.check, "verdict": check.verdict.value, "why": check.why} for check in result.checks],
        "trace_hash": result.trace_hash,
        "events": result.events,
        "simulated_s": round(result.simulated_s, 6),
        "wall_s": round(result.wall_s, 3),
        "ledger": result.ledger._asdict(),
        "waits": list(result.unfinished),
        "repeated": result.repeated,
        **({"notes": list(result.notes)} if result.notes else {}),
    }


def print_result(result: Result, path: str) -> None:
    """Print the command that reproduces the run, the verdict, each check with its reason, and the statistics."""
    print_text(f"palm simulate {path} --seed {result.seed}")
    print_checks(result.verdict, f"{result.scenario}, seed {result.seed}", result.checks)
    print_warning(result.total_failure)
    print_notes(result.notes)
    if result.random_faults:
        print_text("\n  ".join(["generated faults", *result.random_faults]))
    for line in result.unfinished:
        print_text(f"waits   {line}")
    speed = result.simulated_s / result.wall_s if result.wall_s else 0.0
    print(f"repeats {describe_repeats(result.repeated)}")
    print(f"ledger  {result.ledger}")
    print(
        f"time    {result.simulated_s:.3f} s simulated in {result.wall_s:.2f} s ({speed:.0f} x), "
        f"{result.events} events, trace {result.trace_hash}"
    )


def print_checks(verdict: Verdict, title: str, checks: Sequence[CheckResult]) -> None:
    """Print a run's overall result with the title `title`, followed by the result and explanation of each check."""
    print(f"{_colored(verdict.value.upper(), verdict.value)}  {printable_lines(title)}")
    width = max((len(check.check) for check in checks), default=0)
    for check in checks:
        label = _colored(f"{_LABELS[check.verdict.value]:>7}", check.verdict.value)
        print(f"  {label}  {printable_lines(f'{check.check:<{width}}  {check.why}')}")


def print_warning(text: str) -> None:
    """Print a warning about a run, unless `text` is empty."""
    if text:
        print(f"{_colored('WARNING', 'broken')} {printable_lines(text)}")


def print_notes(notes: Iterable[str]) -> None:
    for note in notes:
        print_text(f"note    {note}")


def _colored(text: str, verdict: str) -> str:
    if not sys.stdout.isatty():
        return text
    return f"\033[{_COLOURS[verdict]}m{text}\033[0m"
