"""Generates payloads from type hints, and fills them with values that the server has stored or returned.

Each type gets one small value and one alternative, so that calls collide on keys and reach limits at once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from difflib import SequenceMatcher
from itertools import combinations, islice, product
from typing import Any, NamedTuple

from palm.errors import BadRequest
from palm.payloads.codecs import BadPayload, describe_hint, json_codec_of
from palm.testing.findings.facts import REFERENCE, Path, leaves
from palm.testing.server_check.calls import Call
from palm.testing.server_check.constraints import alternatives, find_simplest
from palm.testing.server_check.subject import Subject

MAX_VARIED = 3
"""How many parts of a payload are varied. Each costs a run for every state in which the function is tried."""
MIN_SIMILARITY = 0.7

_TEXTS = {"email": "a@example.com", "url": "https://example.com/1"}
"""The strings for parameters whose names contain these words, because servers validate them."""
_NUMBER_WORDS = {"id", "pk", "amount", "count", "quantity", "n"}
"""The last words of the parameters that get a number if they have no hint."""
_GENERIC_WORDS = {"id", "name", "key"}


class Known(NamedTuple):
    """A value from a row, a result or an earlier argument. `written` is the value itself, or a reference to it."""

    name: str
    value: Any
    written: Any


def generate(subject: Subject, function: str) -> Call:
    """Return the simplest call of a function, which leaves out defaults. Raises BadRequest for unsupported hints."""
    if parameters := subject.parameters.get(function):
        call = Call.of(function, {name: _simplest(parameters.hints[name], name) for name in parameters.required})
    else:
        hint = subject.signatures[function].payload.type
        call = Call.of(function, "a" if hint in (None, bytes) else _simplest(hint, ""))
    return with_plausible_texts(subject, call)


def with_plausible_texts(subject: Subject, call: Call) -> Call:
    """Replace the generated strings with "a", or with a valid address for a parameter such as `email`."""
    for path, leaf in leaves(call.payload):
        if leaf in ("a", "0"):  # the second is the simplest string of Hypothesis
            text = _TEXTS.get(name_of(path, "").rpartition("_")[2], "a")
            if is_valid(subject, changed := call.replaced(path, text)):
                call = changed
    return call


def blank_call(subject: Subject, function: str) -> Call:
    """Return a call with `...` for each argument."""
    parameters = subject.parameters.get(function)
    return Call.of(function, dict.fromkeys(parameters.required, "...") if parameters else "...")


def is_valid(subject: Subject, call: Call) -> bool:
    """Whether a call satisfies the function's type hints. One that refers to a result is assumed to."""
    if REFERENCE in call.text:
        return True
    try:
        if parameters := subject.parameters.get(call.function):
            parameters.decode(call.text.encode())
        elif subject.takes_json(call.function):
            json_codec_of(subject.signatures[call.function].payload.type).decode(call.text.encode())
    except Exception as error:  # a validator may need the simulation, and then the run will show
        return not isinstance(error, BadPayload)
    return True


def _simplest(hint: Any, name: str) -> Any:
    """Return the JSON of the simplest value of a type that contains nothing empty, zero or negative."""
    if hint is Any and name.rpartition("_")[2] in _NUMBER_WORDS:
        return 1
    try:
        codec = json_codec_of(hint)
        for value in (1.0,) if hint is float else ("a", 1, *alternatives(hint)):
            with suppress(BadPayload):
                codec.decode(json.dumps(value).encode())
                return value
        from hypothesis import strategies  # slow, and rarely needed

        values = strategies.from_type(hint).map(lambda value: json.loads(codec.encode(value)))
        return find_simplest(values, _is_filled)
    except Exception as error:  # Hypothesis runs the user's validators and constructors
        raise BadRequest(f"no {describe_hint(hint)} can be generated") from error


def _is_filled(value: Any) -> bool:
    if isinstance(value, dict | list):
        return bool(value) and all(map(_is_filled, value.values() if isinstance(value, dict) else value))
    return value is None or (value > 0 if isinstance(value, int | float) else bool(value))


def known_in(value: Any, default_name: str = "", *, result_index: int | None = None) -> list[Known]:
    """Return the strings and integers in a JSON value, each named after its key. `result_index` says which
    call returned the value, if any did.
    """
    return [
        Known(name_of(path, default_name), leaf, leaf if result_index is None else {REFERENCE: [result_index, *path]})
        for path, leaf in leaves(value)
        if type(leaf) in (int, str)
    ]


def bound(call: Call, known: Sequence[Known], is_valid: Callable[[Call], bool], kept: Container[Path] = ()) -> Call:
    """Replace each argument outside `kept` with a known value of the same type and a similar name, if there is one."""
    for path, leaf in leaves(call.payload):
        if path in kept:
            continue
        changed = [call.replaced(path, match.written) for match in _matches(path, leaf, known)[:MAX_VARIED]]
        call = next(filter(is_valid, changed), call)
    return call


def with_any(call: Call, known: Sequence[Known]) -> list[Call]:
    """Return calls that pass a known value in an argument of the same type, whatever its name."""
    first_of_name: dict[str, Known] = {}
    for item in known:
        first_of_name.setdefault(item.name, item)
    calls = (
        call.replaced(path, item.written)
        for item in first_of_name.values()
        for path, leaf in leaves(call.payload)
        if type(leaf) is type(item.value) and leaf != item.value
    )
    return list(dict.fromkeys(calls))[: MAX_VARIED + 1]


def variants(call: Call, known: Sequence[Known], is_valid: Callable[[Call], bool]) -> Iterator[Call]:
    """Yield calls that differ from `call` in one argument, and then one that swaps two arguments."""
    yield from (call.replaced(path, value) for path, value in _other_values(call, known, is_valid))
    for (path, leaf), (other_path, other) in combinations(leaves(call.payload), 2):
        if type(leaf) is type(other) and leaf != other:
            yield from filter(is_valid, [call.replaced(path, other).replaced(other_path, leaf)])
            return


def rivals(call: Call, known: Sequence[Known], is_valid: Callable[[Call], bool]) -> list[Call]:
    """Return the calls that differ in one argument or flag, and last one that differs in all, if there are several."""
    # A flag that is only stored leads to no new branch, but two calls with opposite values can still race.
    flags = [(path, not leaf) for path, leaf in leaves(call.payload) if type(leaf) is bool][:MAX_VARIED]
    changes, changed = [*_other_values(call, known, is_valid), *flags], call
    for path, value in changes:
        changed = changed.replaced(path, value)
    others = [*(call.replaced(*flag) for flag in flags), *([changed] if len(changes) > 1 else [])]
    return [*variants(call, known, is_valid), *filter(is_valid, others)]


def _other_values(call: Call, known: Sequence[Known], is_valid: Callable[[Call], bool]) -> Iterator[tuple[Path, Any]]:
    for path, leaf in varied_leaves(call):
        others = [match.written for match in _matches(path, leaf, known) if match.value != leaf]
        valid = ((path, value) for value in (*others[:1], *neighbours(leaf)) if is_valid(call.replaced(path, value)))
        yield from islice(valid, 1)


def varied_leaves(call: Call) -> list[tuple[Path, Any]]:
    return [(path, leaf) for path, leaf in leaves(call.payload) if type(leaf) in (int, float, str)][:MAX_VARIED]


def nth_after(value: Any, distance: int) -> Any:
    """Return another value of the same form: `b` after `a`, and `2` after `1`."""
    if not isinstance(value, str):
        return value + distance
    if digit := re.search(r"\d(?=\D*$)", value):
        return f"{value[: digit.start()]}{(int(digit[0]) + distance) % 10}{value[digit.end() :]}"
    start = ord("A" if value[:1].isupper() else "a")
    return chr(start + (ord(value[:1] or "a") - start + distance) % 26) + value[1:]


def neighbours(value: Any) -> list[Any]:
    """Return other values of the same form, of which a range or a pattern is likely to allow one."""
    if isinstance(value, str):
        return [nth_after(value, 1), value[:-1] + nth_after(value[-1:], 1)]
    return [value + 1, value - 1, value * 2, *([value * 1.01] if isinstance(value, float) else [])]


def _matches(path: Path, leaf: Any, known: Sequence[Known]) -> list[Known]:
    scored = [(_similarity(name_of(path, ""), item.name), item) for item in known if type(item.value) is type(leaf)]
    return [item for score, item in sorted(scored, key=lambda pair: -pair[0]) if score >= MIN_SIMILARITY]


def name_of(path: Path, default: str) -> str:
    return next((step for step in reversed(path) if isinstance(step, str)), default)


def _similarity(parameter: str, name: str) -> float:
    """Compare the best pair of words, so that `from_account` matches `accounts.id`. `id` alone says little."""
    column = name.rpartition(".")[2]
    if parameter == column:
        return 2
    label = name if column.lower() in _GENERIC_WORDS else column  # only a key column stands for its table
    words = (set(re.findall("[a-z]+", text.lower())) - _GENERIC_WORDS for text in (parameter, label))
    return max((SequenceMatcher(None, word, other).ratio() for word, other in product(*words)), default=0)
