"""The parts of a report that `palm check` and `pytest --palm-check` have in common."""

from __future__ import annotations

import shlex
import textwrap
from collections.abc import Iterable

from palm.testing.findings.outcomes import Difference

MAX_SHOWN_FACTS = 6
MAX_FACT_CHARACTERS = 200
WIDTH = 116


def describe_difference(difference: Difference) -> list[str]:
    """List the facts by which a run differs from the nearest serial outcome."""
    lines = []
    for label, facts in zip(("missing:", "extra:  "), difference, strict=True):
        texts = sorted(map(str, facts.elements()))
        lines += [f"  {label} {text:.{MAX_FACT_CHARACTERS}}" for text in texts[:MAX_SHOWN_FACTS]]
        lines += [f"  ... and {len(texts) - MAX_SHOWN_FACTS} more"] * (len(texts) > MAX_SHOWN_FACTS)
    return ["Compared with the nearest serial outcome:"] * bool(lines) + lines


def describe_counts(errors: int, questions: int, accepted: int) -> str:
    counts = [counted(errors, "error"), counted(questions, "question")]
    counts += [f"{accepted} accepted"] if accepted else []
    return ", ".join(counts)


def advise_accepting(option: str, id: str, *, is_error: bool) -> str:
    condition = "intended" if is_error else "harmless"
    return f"If this is {condition}, add: {option} {shlex.quote(id)}"


def wrapped(sentences: Iterable[str]) -> list[str]:
    return [line for sentence in sentences for line in textwrap.wrap(sentence, WIDTH)]


def counted(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"
