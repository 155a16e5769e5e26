"""Calls a plain function for rows that are held by column, without encoding them as JSON.

This applies if the payload is a dataclass of numbers, booleans and text, and every value has exactly the type of its
field, so that decoding would give the same object. A result of that kind is taken apart in the same way. Any other
row or result takes the ordinary path. The code for one row is generated, because a loop over its fields would take
longer than the rest of the job.
"""

from __future__ import annotations

import inspect
import math
from contextvars import copy_context
from dataclasses import fields, is_dataclass
from functools import partial
from types import NoneType
from typing import Any, Callable, Iterator, get_type_hints

from palm.connectors.files.block import ColumnRows
from palm.connectors.files.direct.calls import FLAT, Calls, Outcome
from palm.connectors.files.direct.ranges import Rows
from palm.payloads.codecs import remove_from_union
from palm.payloads.pydantic.codec import wants_pydantic
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.type_hints import hints_of, with_codec
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.runner import Runner

Fields = dict[str, tuple[type, bool]]
"""The class of each field, and whether it may be None."""

_SOURCE = """
from itertools import repeat, starmap

def payloads(columns):
    for row, {cells} in zip(starmap(new, repeat((Payload,), len(columns[0]))), *columns):
        {assignments}
        yield row

def flatten(value):
    if type(value) is Result:
        try:
            {extractions}
            if {checks}:
                return {values},
        except AttributeError:
            pass
"""
_CHECKS = {
    bool: "type({0}) is bool",
    int: "type({0}) is int and {0}.bit_length() < 64",
    float: "type({0}) is float and isfinite({0})",
    str: "type({0}) is str and len({0}) < max_chars and ({0}.isascii() or {0}.isprintable())",  # so no surrogates
}
_FIELD_BYTES = 32
"""More than a number and the punctuation of its field take in JSON."""


class FlatFunction:
    """A function whose payload is flat.

    Attributes:
        result_fields: The fields of its result if that is flat too, and otherwise empty.
        flatten: Returns the fields of a result, or None unless it is flat and they can be written as they are.
    """

    def __init__(self, method: Callable[..., Any], payload: type, result: Any, max_result_bytes: int) -> None:
        self._fields = _flat_fields(payload)
        self.result_fields = _flat_fields(result := remove_from_union(result, NoneType))
        cells = {f"cell_{index}": name for index, name in enumerate(self._fields)}
        assignments = "; ".join(f"row.{name} = {cell}" for cell, name in cells.items())
        if payload.__setattr__ is not object.__setattr__:  # type: ignore[comparison-overlap]  # as in a frozen class
            assignments = "; ".join(f"store(row, {name!r}, {cell})" for cell, name in cells.items())
        variables = {f"field_{index}": name for index, name in enumerate(self.result_fields)}
        checks = [
            f"({_CHECKS[cls].format(variable)}{f' or {variable} is None' * is_optional})"
            for variable, (cls, is_optional) in zip(variables, self.result_fields.values(), strict=True)
        ]
        source = _SOURCE.format(
            cells=", ".join(cells),
            assignments=assignments,
            extractions="; ".join(f"{variable} = value.{name}" for variable, name in variables.items()) or "pass",
            checks=" and ".join(checks) or "False",
            values=", ".join(variables) or "None",
        )
        free_bytes = max_result_bytes - sum(_FIELD_BYTES + len(name.encode()) for name in self.result_fields)
        scope: dict[str, Any] = {"__name__": __name__, "Payload": payload, "Result": result if free_bytes > 0 else None}
        scope |= {"new": object.__new__, "store": object.__setattr__, "isfinite": math.isfinite}
        scope["max_chars"] = free_bytes // (6 * len(variables) or 1)  # a character takes at most six bytes in JSON
        exec(source, scope)
        self.method = method
        self.flatten: Callable[[Any], tuple[Any, ...] | None] = scope["flatten"]
        self._payloads: Callable[[list[Any]], Iterator[Any]] = scope["payloads"]

    def payloads_of(self, rows: Rows) -> Iterator[Any] | None:
        """Return the object of each row, or None if the rows need to be decoded."""
        if not isinstance(records := rows.records, ColumnRows):
            return None
        columns = []
        for name, (cls, _) in self._fields.items():
            if name not in records.names:
                return None
            columns.append(column := records.columns[index := records.names.index(name)])
            if records.classes[index] is not cls and set(map(type, column)) != {cls}:
                return None
        return self._payloads(columns)


def flat_function(instance: ServerInstance, function: Any, name: str, *, has_flat_results: bool) -> FlatFunction | None:
    """Return None unless the function has a flat payload, and nothing but its codec is wrapped around it."""
    method, options = getattr(function, "__wrapped__", None), options_of(function)
    if not inspect.ismethod(method) or not options.is_plain or options.rpc or options.codec:
        return None
    payloads, result = hints_of(method, name, None)
    if not payloads or not _flat_fields(payloads[0]):
        return None
    limit = instance.invoker.outcomes.config.max_payload_bytes
    return FlatFunction(method, payloads[0], result if has_flat_results else None, limit)


class FlatRunner(Runner):
    """Runs the flat rows of one split for a plain function, in place of the scheduler."""

    def __init__(self, calls: Calls, name: str, flat: FlatFunction) -> None:
        function = calls.instance.functions[name]
        super().__init__(calls.instance.invoker.outcomes, name, options_of(function), ring=calls.instance.ring)
        self._calls, self._flat = calls, flat

        def unchanged(value: Any) -> Any:
            return value

        unchanged.__annotations__ = {"return": hints_of(inspect.unwrap(function, stop=inspect.ismethod), name, None)[1]}
        self._encode = with_codec(unchanged, name)

    def run_block(self, rows: Rows) -> list[Outcome] | None:
        if (payloads := self._flat.payloads_of(rows)) is None:
            return None
        run_some = partial(self._run_some, self._calls.invocation_for(rows), enumerate(payloads), rows.result_cells)
        return self._calls.run_in_slices(rows, run_some)

    def _run_some(
        self, invocation: Invocation, rows: Iterator[tuple[int, Any]], cells: list[Any], outcomes: list[Any]
    ) -> None:
        """Like `Runner.run_each`."""
        self._set_context(work := Work(invocation.effect.batch, None, self._outcomes.now, invocation=invocation))
        calls, method, flatten, append = self._calls, self._flat.method, self._flat.flatten, outcomes.append
        for work.index, row in rows:
            context = copy_context()
            try:
                is_interruptible = True  # see `signal_guard`
                fields = flatten(value := context.run(method, row))
                outcome = (
                    FLAT if fields else context.run(self._result_outcome, invocation, work.index, self._encode(value))
                )
                is_interruptible = False
                cells += fields or ()
            except BaseException as error:  # see `_error_outcome`
                is_interruptible = False  # noqa: F841  # read from the stack
                outcome = context.run(self._error_outcome, invocation, work.index, 1, error)
            append(outcome)
            if calls.is_slice_over:
                return


def _flat_fields(hint: Any) -> Fields:
    """Return the fields of a dataclass that has only scalars and no validation, and none for any other hint."""
    if not (isinstance(hint, type) and is_dataclass(hint)) or hasattr(hint, "__post_init__") or wants_pydantic(hint):
        return {}
    if hint.__new__ is not object.__new__:  # it has a base class such as `dict`
        return {}
    hints, flat = get_type_hints(hint, include_extras=True), Fields()
    for field in fields(hint):
        cls = remove_from_union(hints[field.name], NoneType)
        if not (isinstance(cls, type) and cls in _CHECKS) or field.name.startswith("_"):
            return {}
        flat[field.name] = cls, cls is not hints[field.name]
    return flat
