"""Calls a plain function for rows that are held by column, without encoding them as JSON.

This applies if the payload is a dataclass of numbers, booleans and text, and every value has exactly the type of its
field, so that decoding would give the same object. A result of that kind is taken apart in the same way. Any other
row or result takes the ordinary path. The code for one row is generated, because a loop over its fields would take
longer than the rest of the job.
"""

from __future__ import annotations

import inspect
import math
from dataclasses import fields, is_dataclass
from functools import partial
from types import NoneType
from typing import Any, Callable, Iterator, NamedTuple, get_type_hints

from palm.connectors.files.formats.block import ColumnRows
from palm.core.limits import MAX_JSON_RATIO
from palm.direct.worker.bypass import Bypass
from palm.direct.worker.outcomes import FLAT, Outcome
from palm.direct.worker.ranges import Rows
from palm.payloads.codecs import remove_from_union
from palm.payloads.pydantic.codec import wants_pydantic
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.type_hints import hints_of, with_codec
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.runner import Runner


class FlatField(NamedTuple):
    cls: type
    is_optional: bool


Fields = dict[str, FlatField]

_PAYLOADS_SOURCE = """
from itertools import repeat, starmap

def payloads(columns):
    for row, {cells} in zip(starmap(new, repeat((Payload,), len(columns[0]))), *columns):
        {assignments}
        yield row
"""
_CALL_SOURCE = """
def call(index):
    {columns}, = current_columns
    row = new(Payload)
    {assignments}
    value = method(row)
    if type(value) is Result:
        try:
            {extractions}
            if {checks}:
                keep(({values},))
                return b""
        except AttributeError:
            pass
    return encode(value)
"""
_CHECKS = {
    bool: "type({0}) is bool",
    int: "type({0}) is int and {0}.bit_length() < 64",
    float: "type({0}) is float and isfinite({0})",
    str: "type({0}) is str and len({0}) < max_chars and ({0}.isascii() or {0}.isprintable())",  # so no surrogates
}
"""For each class of field, whether a value would come back unchanged from JSON."""

_FIELD_BYTES = 32
"""More than a number and the punctuation of its field take in JSON."""


class FlatFunction:
    """A function whose payload is flat.

    Attributes:
        method: The user's method, which takes the payload's object.
        payload_class: The class of that object.
        result_hint: The method's return hint.
    """

    def __init__(self, method: Function, payload_class: type, result_hint: Any) -> None:
        self.method = method
        self.payload_class = payload_class
        self.result_hint = result_hint
        self._fields = _flat_fields(payload_class)
        self._payloads = _compile_payloads(payload_class, self._fields)

    def payloads_of(self, rows: Rows) -> Iterator[Any] | None:
        """Return the object of each row, or None if the rows need to be decoded."""
        columns = self.columns_of(rows)
        return None if columns is None else self._payloads(columns)

    def columns_of(self, rows: Rows) -> list[Any] | None:
        """Return the cells for each field of the payload, or None if the rows need to be decoded."""
        records = rows.records
        if not isinstance(records, ColumnRows):
            return None
        columns = []
        for name, field in self._fields.items():
            if name not in records.names:
                return None
            index = records.names.index(name)
            column = records.columns[index]
            if records.classes[index] is not field.cls and set(map(type, column)) != {field.cls}:
                return None
            columns.append(column)
        return columns


def flat_function(function: Function, name: str) -> FlatFunction | None:
    """Return None unless the function has a flat payload, and nothing but its codec is wrapped around it."""
    method = getattr(function, "__wrapped__", None)
    options = options_of(function)
    if not inspect.ismethod(method) or not options.is_plain or options.rpc or options.codec:
        return None
    payload_hints, result_hint = hints_of(method, name, None)
    if not payload_hints or not _flat_fields(payload_hints[0]):
        return None
    return FlatFunction(method, payload_hints[0], result_hint)


class FlatRunner:
    """Runs the flat rows of one split for a plain function, in place of the scheduler.

    Attributes:
        result_fields: The fields of the function's result if that is flat too, and otherwise empty.
    """

    def __init__(self, bypass: Bypass, name: str, flat: FlatFunction) -> None:
        instance = bypass.instance
        outcomes = instance.invoker.outcomes
        result_class = remove_from_union(flat.result_hint, NoneType)
        self.result_fields = _flat_fields(result_class)
        self._bypass = bypass
        self._flat = flat
        self._now = outcomes.now
        self._kept: list[tuple[Any, ...]] = []
        """The fields of the last call's result, if it was flat."""
        self._columns: list[Any] = []
        """The columns of the block that is running."""
        scope = {
            "current_columns": self._columns,
            "method": flat.method,
            "keep": self._kept.append,
            "encode": _encoder_for(flat.result_hint, name),
        }
        call = _compile_call(flat.payload_class, result_class, outcomes.config.max_payload_bytes, scope)
        options = options_of(instance.functions[name])
        begins = instance.invoker.context.begins
        self._runner = Runner(outcomes, name, options, begins=begins, ring=instance.ring, function=call)

    def run_block(self, rows: Rows) -> list[Outcome] | None:
        """Implements `Shortcut`."""
        columns = self._flat.columns_of(rows)
        if columns is None:
            return None
        self._columns[:] = columns
        invocation = self._bypass.invocation_for(rows)
        work = Work(invocation.effect.batch, None, self._now, invocation=invocation)
        # The call gets a row's index. A list of all rows' objects would keep the garbage collector busy.
        indexes = list(range(len(rows.lines)))
        start_calls = partial(self._runner.run_each, invocation, work, iter(indexes), indexes)
        run_slice = partial(self._run_slice, start_calls, rows.result_cells)
        outcomes = self._bypass.run_in_slices(rows, run_slice, may_give_up=True)
        if self._bypass.turn.is_out_of_patience:  # a row that was given up may still add its cells
            rows.result_cells = rows.result_cells[: outcomes.count(FLAT) * len(self.result_fields)]
        return outcomes

    def _run_slice(self, start_calls: Callable[[], Iterator[Any]], cells: list[Any], outcomes: list[Any]) -> None:
        bypass = self._bypass
        kept = self._kept
        for outcome in start_calls():
            if kept:
                result_fields = kept.pop()
                if type(outcome) is bytes:  # otherwise a signal handler has failed the row at the last moment
                    cells += result_fields
                    outcome = FLAT
            outcomes.append(outcome)
            if bypass.is_slice_over:
                return


def _encoder_for(result_hint: Any, name: str) -> Function:
    """Return the function that encodes a result in the ordinary way."""

    def unchanged(value: Any) -> Any:
        return value

    unchanged.__annotations__ = {"return": result_hint}
    return with_codec(unchanged, name)


def _compile_payloads(payload_class: type, flat_fields: Fields) -> Callable[[list[Any]], Iterator[Any]]:
    """Return a function that takes a column for each field, and yields the objects without calling `__init__`."""
    cells = [f"cell_{index}" for index in range(len(flat_fields))]
    scope = _scope_for(payload_class)
    exec(_PAYLOADS_SOURCE.format(cells=", ".join(cells), assignments=_assignments(payload_class, cells)), scope)
    return scope["payloads"]  # type: ignore[no-any-return]  # generated


def _scope_for(payload_class: type) -> dict[str, Any]:
    return {"Payload": payload_class, "new": object.__new__, "store": object.__setattr__}


def _assignments(payload_class: type, values: list[str]) -> str:
    """Return the statements that give each field of `row` the value of one of these expressions."""
    is_frozen = payload_class.__setattr__ is not object.__setattr__  # type: ignore[comparison-overlap]  # it can be
    statements = []
    for name, value in zip(_flat_fields(payload_class), values, strict=True):
        statements.append(f"store(row, {name!r}, {value})" if is_frozen else f"row.{name} = {value}")
    return "; ".join(statements)


def _compile_call(payload_class: type, result_class: Any, max_result_bytes: int, scope: dict[str, Any]) -> Function:
    """Return a function that calls `method` for a row of `current_columns`. It passes the fields of a flat result to
    `keep`, and any other result to `encode`. These four are in `scope`.
    """
    columns = [f"column_{index}" for index in range(len(_flat_fields(payload_class)))]
    variables = []
    extractions = []
    checks = []
    free_bytes = max_result_bytes
    for index, (name, field) in enumerate(_flat_fields(result_class).items()):
        variable = f"field_{index}"
        check = _CHECKS[field.cls].format(variable)
        if field.is_optional:
            check += f" or {variable} is None"
        variables.append(variable)
        extractions.append(f"{variable} = value.{name}")
        checks.append(f"({check})")
        free_bytes -= _FIELD_BYTES + len(name.encode())
    source = _CALL_SOURCE.format(
        columns=", ".join(columns),
        assignments=_assignments(payload_class, [f"{column}[index]" for column in columns]),
        extractions="; ".join(extractions) or "pass",
        checks=" and ".join(checks) or "False",
        values=", ".join(variables) or "None",
    )
    scope = scope | _scope_for(payload_class)
    scope |= {
        "__name__": __name__,  # so that users' tracebacks omit the generated frame
        "Result": result_class if free_bytes > 0 else None,
        "isfinite": math.isfinite,
        "max_chars": free_bytes // (MAX_JSON_RATIO * max(1, len(variables))),
    }
    exec(source, scope)
    return scope["call"]  # type: ignore[no-any-return]  # generated


def _flat_fields(hint: Any) -> Fields:
    """Return the fields of a dataclass that has only scalars and no validation, and none for any other hint."""
    if not (isinstance(hint, type) and is_dataclass(hint)):
        return {}
    if hasattr(hint, "__post_init__") or wants_pydantic(hint):
        return {}
    if hint.__new__ is not object.__new__:  # it has a base class such as `dict`
        return {}
    hints = get_type_hints(hint, include_extras=True)
    flat_fields = Fields()
    for field in fields(hint):
        cls = remove_from_union(hints[field.name], NoneType)
        if not (isinstance(cls, type) and cls in _CHECKS) or field.name.startswith("_"):
            return {}
        flat_fields[field.name] = FlatField(cls, is_optional=cls is not hints[field.name])
    return flat_fields
