"""Changes the keys of the dicts in a call.

Two calls that merge the same key into a document overwrite each other in a serial run too. Only calls with different
keys show that one of the updates is lost.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from palm.testing.server_check.arguments import MAX_VARIED, is_valid, neighbours
from palm.testing.server_check.calls import Call
from palm.testing.server_check.constraints import DictArgument, dicts_in
from palm.testing.server_check.steering import compared_with
from palm.testing.server_check.subject import Subject
from palm.testing.server_check.trials import Trial


def with_compared_keys(subject: Subject, call: Call, trial: Trial) -> Iterator[Call]:
    """Yield calls in which the first key of a dict is a string that the function has compared it with."""
    for argument in _dicts_of(subject, call):
        yield from _with_first_key(call, argument, _compared_keys(argument, trial))


def rivals_with_other_keys(subject: Subject, call: Call, trial: Trial) -> Iterator[Call]:
    """Yield a call for each dict in the payload, in which that dict has another first key."""
    for argument in _dicts_of(subject, call):
        # A function that compares a key probably rejects or ignores those that it does not know.
        keys = [*_compared_keys(argument, trial), *argument.allowed_keys, *neighbours(argument.first_key)]
        valid_calls = (rival for rival in _with_first_key(call, argument, keys) if is_valid(subject, rival))
        yield from islice(valid_calls, 1)


def _dicts_of(subject: Subject, call: Call) -> list[DictArgument]:
    found: list[DictArgument] = []
    if parameters := subject.parameters.get(call.function):
        for name, hint in parameters.hints.items():
            if isinstance(call.payload, dict) and name in call.payload:
                found += dicts_in(hint, call.payload[name], (name,))
    elif subject.takes_json(call.function):
        found += dicts_in(subject.signatures[call.function].payload.type, call.payload, ())
    return found[:MAX_VARIED]


def _compared_keys(argument: DictArgument, trial: Trial) -> list[str]:
    return [value for value in compared_with(argument.first_key, trial) if isinstance(value, str)]


def _with_first_key(call: Call, argument: DictArgument, keys: list[Any]) -> Iterator[Call]:
    [(_, first_value), *other_items] = argument.items.items()
    for key in dict.fromkeys(map(str, keys)):
        if key not in argument.items:
            yield call.replaced(argument.path, dict([(key, first_value), *other_items]))
