"""Changes one argument of a call that has run, so that it may take another branch of its function."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from itertools import chain, zip_longest
from typing import Any

from palm.testing.findings.facts import Fact, leaves
from palm.testing.server_check.arguments import name_of, with_plausible_texts
from palm.testing.server_check.calls import Call
from palm.testing.server_check.constraints import alternatives
from palm.testing.server_check.subject import Subject
from palm.testing.server_check.trials import Trial

MAX_NUMBER = 10_000_000
"""Larger numbers are mostly times, and as the size of a list they could use up the memory."""
MAX_NUMBERS = 4
"""How many numbers are tried in one argument of one call, each with its two neighbours."""

_UNMATCHED = "a"
_KEY = re.compile(r"(.*_)?(id|pk)")


def with_choices(subject: Subject, call: Call, trial: Trial) -> Iterator[Call]:
    """Yield calls with each value of a `Literal`, an enum or a union, with each optional parameter or field, and with
    each string that the function has compared an argument with.
    """
    payload, groups = call.payload, []
    if parameters := subject.parameters.get(call.function):
        for name, hint in parameters.hints.items():
            groups.append([{**payload, name: value} for value in alternatives(hint, payload.get(name))])
    elif subject.takes_json(call.function):
        groups.append(alternatives(subject.signatures[call.function].payload.type, payload))
    # The parameters take turns, so that a long enum cannot use up the runs.
    payloads = (variant for variant in chain(*zip_longest(*groups)) if variant is not None)
    yield from (with_plausible_texts(subject, call.with_payload(variant)) for variant in payloads)
    for path, leaf in leaves(payload):
        yield from (call.replaced(path, text) for text in compared_with(leaf, trial) if type(text) is type(leaf) is str)


def with_compared_texts(subject: Subject, call: Call, trial: Trial) -> Iterator[Call]:
    """Yield calls in which each string of a test's call is replaced with those that the function compares it with.

    A test's value often matches the first of several comparisons, so the others have not run. Another value of its
    `Literal` or enum reaches them, or else a string that matches nothing.
    """
    results = [answer.value for answer in trial.before]
    choices = [dict(leaves(choice.payload)) for choice in with_choices(subject, call, trial)]
    for path, leaf in leaves(call.resolved(results).payload):
        if type(leaf) is str:
            compared = compared_with(leaf, trial)
            texts = [*compared, *(choice.get(path) for choice in choices), *([_UNMATCHED] if compared else [])]
            yield from (call.replaced(path, text) for text in texts if type(text) is str and text != leaf)


def with_numbers(call: Call, trial: Trial, state: Sequence[Fact], *, is_thorough: bool) -> Iterator[list[Call]]:
    """Yield groups of calls with a number, the one above it and the one below it.

    The numbers are those that the function has compared an argument with. If `is_thorough`, they include zero, those
    of its other comparisons, and those in the tables and keys of `state` that it has used.
    """
    used = " ".join(f"{step.description} {step.statements}" for step in trial.effects)
    read = [text for fact in state if fact.place in used for name, text in fact.fields if not _KEY.fullmatch(name)]
    others = [0, *compared_values(trial), *map(json.loads, read)] if is_thorough else []
    for path, leaf in leaves(call.payload):
        if type(leaf) in (int, float) and not _KEY.fullmatch(name_of(path, "")):
            values = compared_with(leaf, trial) + others
            numbers = (
                type(leaf)(value) for value in values if type(value) in (int, float) and abs(value) <= MAX_NUMBER
            )
            for number in [number for number in dict.fromkeys(numbers) if number != leaf][:MAX_NUMBERS]:
                yield [call.replaced(path, number + distance) for distance in (0, 1, -1)]


def compared_values(trial: Trial) -> list[Any]:
    """Return the strings and numbers in all comparisons of a run."""
    return [value for visits in trial.executed.values() for operands in visits.compared for value in operands]


def compared_with(value: object, trial: Trial) -> list[Any]:
    """Return the strings and numbers in those comparisons of a run that had `value` too."""
    comparisons = (operands for visits in trial.executed.values() for operands in visits.compared)
    return [other for operands in comparisons if value in operands for other in operands]
