"""`JobTypes` collects the column types of a named job, from its source and from the type hints of its functions."""

from __future__ import annotations

import math
from contextlib import suppress
from itertools import repeat
from typing import Any, Callable, Sequence

import msgspec

from palm.client.client_core import ClientCore
from palm.client.durable.connector import Unreadable
from palm.client.durable.row_values import has_long_number, recode_row
from palm.client.durable.streams.tables import StateTable
from palm.client.jobs.results import run_steps
from palm.client.options import CallSpec
from palm.core.route import Route, Stage, branches_after, stage_after
from palm.errors import MessageFailed, NoSuchFunction
from palm.ports.journal import Transaction
from palm.runtime.user_code.builtins import SCHEMAS_REQUEST
from palm.wire.column_types import (
    ColumnType,
    Field,
    FunctionColumns,
    common_type,
    override_type,
    scalars_in,
    type_of_values,
)
from palm.wire.values import check_finite

SOURCE_TYPES_STAGE, ROW_ORDER_STAGE = -100, -101
"""The stage numbers under which a job keeps its own records among the states of its stages. Releases that do not know
these records ignore them, and delete them with the job.
"""

_SOURCE_TYPES_KEY = (0, b"")
_UNIFORM_TYPES = {"bool", "int64", "double", "decimal", "string", "date32", "time64", "uuid", "json", "mixed"}
"""The types of source columns whose JSON encoding suits every function."""
_JSON_SCHEMA_TYPES = {"number": "double", "integer": "int64", "boolean": "bool"}

# pyarrow returns nanosecond timestamps as pandas objects, which msgspec cannot encode by itself.
_encode_row = msgspec.json.Encoder(enc_hook=lambda value: value.isoformat()).encode


class JobTypes:
    """The column types of one job.

    Attributes:
        source: The types that the source has reported, in this run or an earlier one.
        saved_source: The value of `source` that is in the journal.
    """

    def __init__(self, route: Route = (), describe: Callable[[Stage], FunctionColumns | None] = lambda stage: None):
        self.source: ColumnType = None
        self.saved_source: ColumnType = None
        self._route = route
        self._describe = describe
        self._columns: dict[int, FunctionColumns | None] = {}
        self._hinted: ColumnType = None
        self._declared: ColumnType = None

    def add_source(self, columns: ColumnType) -> None:
        """Report the column types of rows that the source is about to return."""
        self.source = common_type(self.source, columns)

    def payload(self) -> dict[str, Field] | None:
        """Return the fields that the route's first function expects, or None if its server does not report them."""
        columns = self._columns_of(0) if self._route else FunctionColumns()
        return None if columns is None else columns.payload

    def result(self) -> ColumnType:
        """Return the type of the job's results. Columns that the last function does not declare keep the type that
        they had earlier on the route, or in the source.
        """
        return override_type(_merge(self.source, self._hinted), self._declared)

    def may_round(self) -> bool:
        """Whether the results may have columns in which a function without field types has rounded a number."""
        declared = self._declared
        return not isinstance(declared, dict) or None in declared.values() or "json" in scalars_in(declared)

    def fetch_result(self) -> None:
        """Ask the route's servers for the types that `result` needs."""
        self._hinted = {name: field.type for name, field in (self.payload() or {}).items()}
        self._hinted = msgspec.json.decode(msgspec.json.encode(self._hinted).replace(b'"binary[utf8]"', b'"binary"'))
        for index in range(len(self._route)):
            result = (self._columns_of(index) or FunctionColumns()).result
            if stage_after(self._route, index) == len(self._route) and not branches_after(self._route, index):
                self._declared = common_type(self._declared, result)
            else:
                self._hinted = _merge(self._hinted, result)

    def encode_row(self, row: dict[str, Any]) -> bytes | Unreadable:
        """Encode a source's row as JSON. A row with NaN or infinity in a column that the function reads is
        unreadable.
        """
        payload = _encode_row(row)
        for name, value in row.items() if b"null" in payload else ():
            if isinstance(value, list | dict) or isinstance(value, float) and not math.isfinite(value):
                try:
                    check_finite(value, str)
                except ValueError as error:
                    if name in (self.payload() or row):
                        return Unreadable(f"column {name!r} cannot be sent: {error}", payload)
        return payload

    def adapt(self, values: Sequence[Any], payloads: list[bytes]) -> dict[int, str]:
        """Rewrite the columns of `payloads` that the first function would misread, such as bytes in hexadecimal.

        `values` are the source's records before they were encoded. Returns the reason for each payload, by index, that
        has a value which the function cannot receive.
        """
        if not set(map(type, values)) <= {bytes, Unreadable}:
            with suppress(RecursionError):  # a value that contains itself has already failed
                self.add_source(type_of_values([one for one in values if not isinstance(one, bytes | Unreadable)]))
        source = self.source if isinstance(self.source, dict) else {}
        has_rows = any(map(bytes.startswith, payloads, repeat(b"{")))
        if not has_rows or scalars_in(source) <= _UNIFORM_TYPES and not has_long_number(b" ".join(payloads)):
            return {}
        columns = {
            name: (source.get(name), field.type)
            for name, field in (self.payload() or {}).items()
            if _needs_recoding(source.get(name), field.type)
        }
        reasons = {}
        for index, payload in enumerate(payloads if columns else ()):
            try:
                payloads[index] = recode_row(payload, columns)
            except ValueError as error:
                reasons[index] = str(error)
        return reasons

    def load(self, tx: Transaction, job: int) -> None:
        stored = StateTable(job, SOURCE_TYPES_STAGE).load(tx, [_SOURCE_TYPES_KEY]).get(_SOURCE_TYPES_KEY)
        self.source = self.saved_source = msgspec.json.decode(stored or b"null")

    def save(self, tx: Transaction, job: int, source: ColumnType) -> None:
        if source != self.saved_source:
            StateTable(job, SOURCE_TYPES_STAGE).save(tx, {_SOURCE_TYPES_KEY: msgspec.json.encode(source)})

    def _columns_of(self, index: int) -> FunctionColumns | None:
        if index not in self._columns:
            self._columns[index] = self._describe(self._route[index])
        return self._columns[index]


def fetch_columns(core: ClientCore, stage: Stage) -> FunctionColumns | None:
    """Ask a server for the column types of a function. Returns None if the server does not describe its functions, for
    example because it is not written in Python.
    """
    signal = core.world.create_signal()
    with suppress(MessageFailed, NoSuchFunction):
        answer = run_steps(core.call(signal.set, f"{stage.server}._stats", SCHEMAS_REQUEST, CallSpec()), signal)
        function = msgspec.json.decode(answer).get("schemas", {}).get(stage.function)
        if function is not None:
            return msgspec.convert(function.get("columns") or _columns_in_schema(function), FunctionColumns)
    return None


def _columns_in_schema(function: dict[str, Any]) -> dict[str, Any]:
    """Find the numbers and booleans of a payload in its JSON schema, which is all that a server of 0.3.0 reports."""

    def alternatives(schema: dict[str, Any]) -> list[dict[str, Any]]:
        members = schema.get("anyOf", [schema])
        return [function["schemas"][one["$ref"].rpartition("/")[2]] if "$ref" in one else one for one in members]

    fields = {}
    for record in alternatives(function["payload"].get("application/json", {}).get("schema", {})):
        for name, field in record.get("properties", {}).items():
            schemas = alternatives(field)
            names = {schema.get("type") for schema in schemas}
            names |= {"integer" for schema in schemas if set(map(type, schema.get("enum", ()))) == {int}}
            found = next((_JSON_SCHEMA_TYPES[one] for one in _JSON_SCHEMA_TYPES if one in names), "string")
            # Only pydantic gives its fields titles. It parses strings itself, possibly with its own validators.
            fields[name] = Field("string" if "title" in field or "string" in names else found, "null" in names)
    return {"payload": fields}


def _merge(earlier: ColumnType, later: ColumnType) -> ColumnType:
    """Like `override_type`, but keep the columns that only the earlier type has."""
    merged = override_type(earlier, later)
    return earlier | merged if isinstance(earlier, dict) and isinstance(merged, dict) else merged


def _needs_recoding(source: ColumnType, target: ColumnType) -> bool:
    if target in (None, "string") or source == target:
        return False
    # pydantic reads a JSON number as a float, even for a `Decimal` field.
    return "decimal" in scalars_in(target) or not scalars_in(source) <= _UNIFORM_TYPES
