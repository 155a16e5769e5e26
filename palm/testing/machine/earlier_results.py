"""Lets a generated payload refer to the result of an earlier call, which is known only while the example runs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, fields, is_dataclass, replace
from operator import is_
from typing import Any

from hypothesis import strategies as st

from palm.errors import BadRequest
from palm.testing.machine.history import Call, describe

_INDEXES = (-1, -1, -2, -3)
"""Calls conflict only if they often use the same result, so the latest one is preferred."""
_ABSENT = object()
_ATOMS = frozenset({str, bytes, int, float, bool, type(None)})


def result_of(function: str, field: str | int | None = None) -> st.SearchStrategy[Any]:
    """Return a strategy for `ModelMachine.calls` that stands for an earlier result, such as an id.

    It can be a whole payload, or be anywhere in its dicts, lists, tuples, sets and dataclasses. When the call is made,
    it gets one of the function's three latest results. Different fields in one payload come from the same result, and
    a repeated field may come from another. For a pydantic model, generate a dict of its fields.

    Results that are None, lack the field or have None in it are skipped. If that leaves none, the call is left out.

    Args:
        function: The name of a function in `calls`.
        field: An attribute, key or index of its result. By default, the whole result is used.

    Returns:
        A strategy of placeholders. Its `map` and `filter` cannot see the values.

    Example:
        calls = {"pay": st.just({}), "refund": st.fixed_dictionaries({"payment": result_of("pay", "payment")})}
    """
    return st.sampled_from([Result(function, field, index) for index in _INDEXES])


@dataclass(frozen=True, repr=False)
class Result:
    """A placeholder for a result. `index` is a position in the list of the function's results, and wraps around."""

    function: str
    field: str | int | None = None
    index: int = -1

    def __repr__(self) -> str:
        return f"state.palm_result({self.function!r}, {self.field!r}, {self.index})"  # pasted steps need no import

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:  # Hypothesis has its own format for dataclasses
        printer.text(repr(self))

    def __str__(self) -> str:
        raise BadRequest(f"result_of({self.function!r}) has no value until the call is made, so it cannot be formatted")


class NoResult(Exception):
    """No earlier call has returned the result that a payload refers to."""


class NoField(NoResult):
    """The earlier results all lack the field that a payload refers to."""


def references(payload: object) -> list[Result]:
    found: list[Result] = []

    def collect(reference: Result) -> Result:
        found.append(reference)
        return reference

    _substitute(payload, collect)
    return found


def resolve(call: Call, history: Sequence[Call]) -> None:
    """Set the call's `payload` and `sources` from the results in `history`, or raise `NoResult`."""
    call.sources = [usable[index % len(usable)] for index, usable in _choices(call.generated, history)]
    sources = iter(call.sources)
    call.payload = _substitute(call.generated, lambda reference: _field_of(next(sources).answer, reference.field))


def pinned(call: Call, history: Sequence[Call]) -> Any:
    """Return a payload that selects the resolved call's sources in `history`, whichever calls follow it."""
    choices = zip(call.sources, _choices(call.generated, history), strict=True)
    indexes = (usable.index(source) for source, (_, usable) in choices)
    return _substitute(call.generated, lambda reference: replace(reference, index=next(indexes)))


def is_same_draw(payload: object, other: object) -> bool:
    """Whether two generated payloads are equal, apart from the results that they select."""
    return repr(_substitute(payload, lambda _: None)) == repr(_substitute(other, lambda _: None))


def _choices(payload: object, history: Sequence[Call]) -> list[tuple[int, list[Call]]]:
    """Return an index for each reference, and the calls among which it chooses."""
    uses = Counter[tuple[str, object]]()
    groups = defaultdict[tuple[str, int], list[Result]](list)
    group_of_each = []
    for reference in references(payload):
        uses[reference.function, reference.field] += 1
        group = groups[reference.function, uses[reference.function, reference.field]]
        group.append(reference)
        group_of_each.append(group)
    return [(group[0].index, _usable_calls(group, history)) for group in group_of_each]


def _usable_calls(group: Sequence[Result], history: Sequence[Call]) -> list[Call]:
    function = group[0].function
    usable = [call for call in history if call.function.name == function and call.has_result]
    usable = [call for call in usable if call.answer is not None]
    for reference in group:
        with_field = [call for call in usable if _field_of(call.answer, reference.field) is not _ABSENT]
        if usable and not with_field:
            raise NoField(f"{function} returned {describe(usable[-1].answer)}, which has no field {reference.field!r}")
        usable = [call for call in with_field if _field_of(call.answer, reference.field) is not None]
    if not usable:
        raise NoResult(f"{function} had returned no result for it to use")
    return sorted(usable, key=lambda call: call.returned or 0)


def _field_of(result: Any, field: str | int | None) -> object:
    if field is None:
        return result
    if isinstance(field, str) and not isinstance(result, Mapping):
        return getattr(result, field, _ABSENT)
    try:
        return result[field]
    except (LookupError, TypeError):
        return _ABSENT


def _substitute(value: Any, convert: Callable[[Result], object]) -> Any:
    """Return the value with each reference converted. Parts without a reference are not copied."""
    if isinstance(value, Result):
        return convert(value)
    items = _items_of(value)
    if _ATOMS.issuperset(map(type, items)):  # a payload may be a long list of numbers
        return value
    converted = [_substitute(item, convert) for item in items]
    if all(map(is_, items, converted)):
        return value
    if isinstance(value, dict):
        return dict(zip(converted, converted[len(value) :], strict=False))
    if is_dataclass(value):
        value = copy(value)
        for field, item in zip(fields(value), converted, strict=True):
            object.__setattr__(value, field.name, item)  # it may be frozen
        return value
    return value._make(converted) if hasattr(value, "_make") else type(value)(converted)


def _items_of(value: object) -> list[object]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    if is_dataclass(value):
        return [getattr(value, field.name, None) for field in fields(value)]
    return list(value) if isinstance(value, list | tuple | set | frozenset) else []
