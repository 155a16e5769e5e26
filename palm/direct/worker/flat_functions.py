"""Finds the functions whose payload is flat (see `palm.payloads.flat_types`), and decodes their rows by column."""

from __future__ import annotations

import inspect
from dataclasses import MISSING, fields, is_dataclass, replace
from decimal import Decimal
from functools import cached_property
from types import GenericAlias, NoneType
from typing import Any, Callable, Iterator, Sequence

import msgspec
from msgspec import UNSET, UnsetType

from palm.connectors.files.formats.block import ColumnRows
from palm.direct.worker.ranges import Rows
from palm.payloads.codecs import remove_from_union, result_hint
from palm.payloads.flat_types import JSON_CLASSES, Fields, dataclass_fields, fill_template, flat_fields
from palm.payloads.pydantic.codec import wants_pydantic
from palm.payloads.pydantic.flat_models import is_model_class, model_fields
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.type_hints import hints_of, parameters_of, payload_decoder

_PAYLOADS_SOURCE = """
from itertools import repeat, starmap

def payloads(columns):
    for row, {cells} in zip(starmap(new, repeat((Payload,), len(columns[0]))), *columns):
        {assignments}
        yield row
"""


def flat_function(
    function: Function, name: str, *, with_models: bool = False, with_retries: bool = False
) -> FlatFunction | None:
    """Return None unless the function has a flat payload, and nothing but its codec is wrapped around it.

    `with_models` also allows a pydantic model as the payload, and a flat one as the result. It suits only Parquet
    folders, because other sinks take the JSON that pydantic writes. A caller that passes `with_retries` must
    handle the outcome `Raised`.
    """
    options = replace(options_of(function), retries=0) if with_retries else options_of(function)
    takes_payload: Any = getattr(function, "__wrapped__", None)
    method = getattr(takes_payload, "__wrapped__", None) if options.rpc else takes_payload
    if not inspect.ismethod(method) or not options.is_plain or options.codec:
        return None
    if options.rpc:
        payload_fields = flat_fields(parameters_of(method, name).hints)
        takes_model = False
    else:
        payload_hint = next(iter(hints_of(method, name, None)[0]), None)
        payload_fields = _record_fields(payload_hint)
        takes_model = with_models and is_model_class(payload_hint)
    if not payload_fields and not takes_model:
        return None
    flat = FlatFunction(name, takes_payload, method, payload_fields, with_models=with_models)
    # With JSON on both sides, the gain would not be worth leaving the scheduler.
    return flat if flat.result_fields or not flat.needs_decoding else None


class FlatFunction:
    """A function whose payload is a flat dataclass, the flat arguments of `palm.rpc`, or a pydantic model.

    A model has no `payload_fields`. It is always decoded from JSON, because its validators may depend on that.

    Attributes:
        method: Takes the decoded payload, and calls the user's method.
        decode: Decodes one payload in the ordinary way.
        takes_columns: Whether `call_source` is equivalent to these two.
        needs_decoding: Whether its rows are never plain.
        is_traced: Whether a simulation records the calls. Its timeline shows JSON, except for plain rows.
        result_hint: The method's return hint.
        result_class: The class of the results that it returns or yields.
        result_fields: The fields of that class if it is flat too, and otherwise empty.
        result_model: That class if it is a flat pydantic model, and otherwise None.
    """

    def __init__(
        self, name: str, takes_payload: Function, method: Function, payload_fields: Fields, *, with_models: bool
    ) -> None:
        payload_hints, self.result_hint = hints_of(method, name, None)
        self.method = takes_payload
        self.decode = payload_decoder(method, name)
        self.result_class = remove_from_union(result_hint(self.result_hint), NoneType)
        fields_of_model = model_fields(self.result_class) if with_models else {}
        self.result_model = self.result_class if fields_of_model else None
        self.result_fields = fields_of_model or _record_fields(self.result_class)
        self.payload_fields = payload_fields
        self._is_rpc = options_of(method).rpc
        is_converted = any(field.cls not in JSON_CLASSES or field.choices for field in payload_fields.values())
        self.needs_decoding = self._is_rpc or is_converted or not payload_fields
        self.is_traced = False
        self._payload_class = payload_hints[0]
        self._rpc_method = method
        # A decorator can see the order of the arguments, and which are missing.
        self.takes_columns = bool(payload_fields) and not (self._is_rpc and _is_decorated(method))
        self._defaults = _parameter_defaults(method) if self._is_rpc else _field_defaults(self._payload_class)
        self._decoders = {
            name: msgspec.json.Decoder(GenericAlias(list, field.hint)).decode for name, field in payload_fields.items()
        }

    def wrap_method(self, wrap: Callable[[Function], Function]) -> None:
        self.method = wrap(self.method)
        self.is_traced = True
        self.takes_columns = not self.needs_decoding

    def are_plain(self, records: Sequence[object]) -> bool:
        """Whether the rows are held by column, and each field of the dataclass has cells of exactly its class."""
        if self.needs_decoding or not isinstance(records, ColumnRows):
            return False
        fields = self.payload_fields.items()
        return all(name in records.names and _classes_in(records, name) == {field.cls} for name, field in fields)

    def call_source(self, cells: list[str], statement: str) -> str:
        """Return statements for `scope` that call the method with an expression for each field. `statement` is the
        last of them, with placeholders for the `function` and its `arguments`.
        """
        if not self._is_rpc:
            call = statement.format(function="method", arguments="row")
            return "\n".join(["row = new(Payload)", self._assignments(cells), call])
        parameters = lazy_signature(self._rpc_method).parameters.values()
        positional = [parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]
        arguments = cells  # which is faster than names
        if positional != list(self.payload_fields):
            arguments = [f"{name}={cell}" for name, cell in zip(self.payload_fields, cells, strict=True)]
        return statement.format(function="rpc_method", arguments=", ".join(arguments))

    def scope(self) -> dict[str, Any]:
        scope: dict[str, Any] = {"method": self.method, "rpc_method": self._rpc_method}
        return scope | {"Payload": self._payload_class, "new": object.__new__, "store": object.__setattr__}

    def payloads_of(self, rows: Rows) -> Iterator[Any] | None:
        """Return the dataclass of each row, or None if each row needs to be decoded."""
        if self.is_traced and not self.are_plain(rows.records):
            return None
        columns = self.columns_of(rows.records)
        return None if columns is None else self._payloads(columns)

    def columns_of(self, records: Sequence[object]) -> list[Sequence[Any]] | None:
        """Return the values for each field of the payload, or None if each row needs to be decoded."""
        if not isinstance(records, ColumnRows) or not self.payload_fields:
            return None
        if self._is_rpc and not self.payload_fields.keys() >= set(records.names):
            return None
        try:
            # Plain rows have had the order of the fields in every release.
            if not (self._is_rpc or self._has_field_order(records) or self.are_plain(records)):
                return None
            return [self._column_of(records, name) for name in self.payload_fields]
        except (ValueError, KeyError, RecursionError):  # a value is invalid, or is missing and has no plain default
            return None

    def _has_field_order(self, records: ColumnRows) -> bool:
        """Whether `vars` of each decoded row has the order of the fields. It has the columns, and then the defaults."""
        present = [name for name in records.names if name in self.payload_fields]
        if present != list(self.payload_fields)[: len(present)]:
            return False
        return not any(name in self._defaults and UnsetType in _classes_in(records, name) for name in present[:-1])

    def _column_of(self, records: ColumnRows, name: str) -> Sequence[Any]:
        if name not in records.names:
            return [self._defaults[name]] * len(records)
        cells = records.columns[records.names.index(name)]
        field = self.payload_fields[name]
        if (decoded := records.decoded.get(name)) and type(decoded[0]) is field.cls:
            return decoded
        classes = _classes_in(records, name)
        if UnsetType in classes:
            default = self._defaults[name]
            values = iter(self._decode_cells(name, [cell for cell in cells if cell is not UNSET]))
            return [default if cell is UNSET else next(values) for cell in cells]
        if field.is_optional:
            classes.discard(NoneType)
        if field.cls in (*JSON_CLASSES, Decimal) and not field.choices and classes <= {field.cls}:
            return cells
        return self._decode_cells(name, cells)

    def _decode_cells(self, name: str, cells: Sequence[Any]) -> list[Any]:
        """JSON defines a row's values, and for a whole column it costs hardly more than `msgspec.convert`."""
        values: list[Any] = self._decoders[name](msgspec.json.encode(cells))
        return values

    @cached_property
    def _payloads(self) -> Callable[[list[Sequence[Any]]], Iterator[Any]]:
        """Takes a column for each field, and yields the objects. Like msgspec, it does not call `__init__`."""
        cells = [f"cell_{index}" for index in range(len(self.payload_fields))]
        scope = self.scope()
        exec(fill_template(_PAYLOADS_SOURCE, cells=", ".join(cells), assignments=self._assignments(cells)), scope)
        return scope["payloads"]  # type: ignore[no-any-return]  # generated

    def _assignments(self, cells: list[str]) -> str:
        """Return the statements that give each field of `row` the value of one of these expressions."""
        is_frozen = self._payload_class.__setattr__ is not object.__setattr__
        statements = []
        for name, cell in zip(self.payload_fields, cells, strict=True):
            statements.append(f"store(row, {name!r}, {cell})" if is_frozen else f"row.{name} = {cell}")
        return "\n".join(statements)


def _classes_in(records: ColumnRows, name: str) -> set[type]:
    """Return the classes of a column's cells. Raises ValueError if there is no such column."""
    index = records.names.index(name)
    known = records.classes[index]
    return set(map(type, records.columns[index])) if known is None else {known}


def _record_fields(hint: Any) -> Fields:
    """Return the fields of a flat dataclass without validation, and none for any other hint."""
    if not (isinstance(hint, type) and is_dataclass(hint)) or wants_pydantic(hint):
        return {}
    if hint.__new__ is not object.__new__:  # it has a base class such as `dict`
        return {}
    return dataclass_fields(hint)


def _is_decorated(method: Function) -> bool:
    return hasattr(method, "__wrapped__") or hasattr(method, "__signature__")


def _parameter_defaults(method: Function) -> dict[str, Any]:
    parameters = lazy_signature(method).parameters.values()
    return {parameter.name: parameter.default for parameter in parameters if parameter.default is not parameter.empty}


def _field_defaults(payload_class: Any) -> dict[str, Any]:
    if not is_dataclass(payload_class):
        return {}
    return {field.name: field.default for field in fields(payload_class) if field.default is not MISSING}
