"""`JobTypes` collects the column types of a named job, from its source and from the type hints of its functions."""

from __future__ import annotations

import copy
import logging
import math
import re
from contextlib import suppress
from itertools import islice
from typing import Any, Callable, Mapping, Sequence

import msgspec

from palm.core.release import old_peer_refusal
from palm.core.route import Route, Stage, branches_after, stage_after
from palm.core.text.names import SCHEMAS_REQUEST
from palm.core.text.printable import log_text
from palm.errors import BadRequest, MessageFailed, NoSuchFunction
from palm.messaging.core import ClientCore
from palm.messaging.options import CallSpec
from palm.named_jobs.data_warnings import DataWarnings
from palm.named_jobs.frame_warnings import FrameWarnings
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.row_values import TIME_KINDS, TRAILING_ZERO, has_long_number, recode_row
from palm.named_jobs.stored_records import RecordKind, SourceTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads import marks
from palm.payloads.column_types import (
    MIXED,
    NAIVE_TIMESTAMP,
    UTC_TIMESTAMP,
    ColumnType,
    Field,
    FunctionColumns,
    common_type,
    kind_of,
    override_type,
    scalars_in,
    type_of_values,
    with_base64,
)
from palm.payloads.lost_types import MAX_LOST_COLUMNS, ColumnPath, LostType
from palm.payloads.values import check_finite
from palm.ports.journal import Transaction
from palm.wire.monitoring import LostTypes

_SOURCE_TYPES_KEY = (0, b"")
_ARROW_TYPES_KEY = (0, b"arrow")
_UNIFORM_TYPES = {
    "bool", "int64", "double", "decimal", "string", "date32", "time64", "uuid", "json", NAIVE_TIMESTAMP, UTC_TIMESTAMP,
    MIXED,
}  # fmt: skip
"""The types of source columns whose JSON encoding suits every function."""
_MICROSECOND_TYPES = ("date32", NAIVE_TIMESTAMP, UTC_TIMESTAMP)
"""The types of times that cannot have nanoseconds."""
_MARKED_NAME = re.compile(rb'"([^"]*)":\[?"[\w+/=]*"' + marks.BASE64)
_UNMARKED_BASE64 = re.compile(rb'"([^"]*)": ?("(?:[\w+/-]{4})*[\w+/-]{2}[\w+/=-]{2}")(?!\t)')
_LONG_FRACTION = re.compile(rb'\.\d{7,}+["ZzS+-]')

# pyarrow returns nanosecond timestamps as pandas objects, which msgspec cannot encode by itself.
_encode_row = msgspec.json.Encoder(enc_hook=lambda value: value.isoformat()).encode


def _undescribed(stage: Stage) -> None:
    """Describe no function. A lambda would keep `Files` and `Query` from being pickled."""


class JobTypes:
    """The column types of one job.

    Attributes:
        source: The types that the source has reported, in this run or an earlier one.
        marked: The types of the columns that the functions' encoders have marked as bytes.
        saved: The JSON of `source` and `marked` that is in the journal.
        arrow_types: The first type that each column has had in the source's tables, encoded for the Parquet sinks. This
            dict is replaced and never changed, so other threads may read it.
        saved_arrow_types: Those that are in the journal.
        lost: The columns in which the functions have returned decimals or times without a hint, during this run. This
            dict is also replaced and never changed.
        has_pairs: Whether the results are the pairs of a map-reduce.
        max_raw_payload_bytes: The job's limit on a payload if its source may return `RawRows`, and otherwise 0.
        is_in_blocks: Whether the job now sends its rows in blocks.
        warnings: The job's warnings about its data.
        frames: The differences from pandas that the source and the sinks have found.
    """

    def __init__(self, route: Route = (), describe: Callable[[Stage], FunctionColumns | None] = _undescribed):
        self.source: ColumnType = None
        self.marked: ColumnType = None
        self.saved = self.dump()
        self.arrow_types: dict[str, bytes] = {}
        self.saved_arrow_types = self.arrow_types
        self.lost: dict[ColumnPath, LostType] = {}
        self.has_pairs = False
        self.max_raw_payload_bytes = 0
        self.is_in_blocks = False
        self.warnings = DataWarnings()
        self.frames = FrameWarnings()
        self._warned_sinks: set[str] = set()
        self._has_warned_of_text = False
        self._returns: set[str] = set()
        self._route = route
        self._describe = describe
        self._columns: dict[int, FunctionColumns | None] = {}
        self._hinted: ColumnType = None
        self._declared: ColumnType = None
        self._has_sinks = False
        self._marked_names: set[bytes] = set()
        self._replaced_names: set[bytes] = set()

    def __setstate__(self, state: dict[str, Any]) -> None:
        JobTypes.__init__(self)  # sets the attributes that the stored pickle of a source or sink may lack
        vars(self).update(state)

    def add_source(self, columns: ColumnType) -> None:
        """Report the column types of rows that the source is about to return."""
        self.source = common_type(self.source, columns)

    def add_arrow_types(self, found: dict[str, bytes]) -> None:
        if not found.keys() <= self.arrow_types.keys():
            self.arrow_types = found | self.arrow_types

    def add_lost(self, message: LostTypes) -> None:
        self.lost = dict(islice((self.lost | dict(message.columns)).items(), MAX_LOST_COLUMNS))

    def add_values(self, values: Sequence[Any]) -> None:
        """Report the types of those of a source's records that are Python values."""
        # A value that contains itself has already failed, and a generator may be changing one that it has yielded.
        with suppress(RuntimeError):
            self.add_source(type_of_values([value for value in values if not isinstance(value, bytes | Unreadable)]))

    def of_field(self, name: str) -> JobTypes:
        """Return the types for the source of a `Merge` whose records are the field `name` of the payloads."""

        def describe(stage: Stage) -> FunctionColumns | None:
            columns = self._columns_of(0)
            return columns and FunctionColumns(columns.nested.get(name, {}), raw_rows=[""] * (name in columns.raw_rows))

        types = JobTypes(self._route, describe)
        types.warnings = self.warnings
        types.frames = FrameWarnings(self.warnings)
        return types

    def add_fields(self, fields: dict[str, ColumnType]) -> None:
        """Report the types of such sources. Results may inherit them within a field, or as columns of their own."""
        for columns in fields.values():
            self.add_source((columns if isinstance(columns, dict) else {}) | fields)

    def payload(self) -> dict[str, Field] | None:
        """Return the fields that the route's first function expects, or None if its server does not report them."""
        columns = self._columns_of(0) if self._route else FunctionColumns()
        return None if columns is None else columns.payload

    def fields_to_fill(self) -> dict[str, Field]:
        """Return the fields after which a source may rename columns. A model that parses the raw row has none."""
        columns = self._columns_of(0) if self._route else None
        return {} if columns is None or "" in columns.raw_rows else columns.payload

    def parameter(self) -> str:
        """Return `FunctionColumns.takes` for the route's first function."""
        columns = self._columns_of(0) if self._route else None
        return columns.takes if columns else ""

    def takes_tables(self) -> bool:
        return self.parameter() in ("arrow", "pandas")

    def is_known_to_take_tables(self) -> bool:
        """Like `takes_tables`, but False if the answer would need a request to the server."""
        return 0 in self._columns and self.takes_tables()

    def returns_tables(self) -> bool:
        """Whether the hints say that every result is a table or an array. It needs `fetch_result`."""
        return self._returns == {"table"}

    def result(self) -> ColumnType:
        """Return the type of the job's results. Columns that the last function does not declare keep the type that
        they had earlier on the route, or in the source.
        """
        return override_type(_merge(_merge(self.source, self._hinted), self.marked), self._declared)

    def declared_columns(self) -> dict[str, ColumnType]:
        """Return the fields of the last function's return hint."""
        return self._declared if isinstance(self._declared, dict) else {}

    def hinted_columns(self) -> list[str]:
        """Return the columns of the last function's return hint. A result that is not an object is in `value`."""
        if isinstance(self._declared, dict):
            return list(self._declared)
        return [] if _is_untyped({"value": self._declared}) else ["value"]

    def without_source(self) -> JobTypes:
        """Return the types for a reader whose rows the job does not send."""
        types = JobTypes(self._route, self._describe)
        types._columns = self._columns
        return types

    def without_declared(self, columns: Sequence[str]) -> JobTypes:
        """Return a copy whose return hint lacks a sink's partition columns, which its schema would otherwise get."""
        types = copy.copy(self)
        types._declared = {name: found for name, found in self.declared_columns().items() if name not in columns}
        return types

    def hinted_integers(self) -> set[str]:
        """Return the columns of the results to which the hints of the route's functions give integers."""
        hinted = _merge(self._hinted, self._declared)
        columns = hinted if isinstance(hinted, dict) else {"value": hinted}
        return {name for name, column_type in columns.items() if "int64" in map(kind_of, scalars_in(column_type))}

    def dict_columns(self) -> list[str]:
        """Return the fields of the last function's return hint that can have any keys."""
        return [name for name, column_type in self.declared_columns().items() if column_type == "json"]

    def has_untyped_results(self) -> bool:
        """Whether the results may have columns whose types the last function does not declare."""
        return _is_untyped(self._declared) and not self.returns_tables()

    def is_untyped_stage(self, index: int, *, is_windowed: bool) -> bool:
        """Whether the job has sinks, and the function at `index` does not declare the types of all its columns."""
        result = (self._columns.get(index) or FunctionColumns()).result
        return self._has_sinks and _is_untyped(result and result["value"] if is_windowed else result)

    def may_lose_digits(self, payload: bytes) -> bool:
        """Whether the payload may have a number that a float would round, or a decimal with trailing zeros."""
        has_decimals = "decimal" in map(kind_of, scalars_in(self.source))
        return has_long_number(payload) or bool(has_decimals and TRAILING_ZERO.search(payload))

    def fetch_result(self) -> None:
        """Ask the route's servers for the types that `result` needs. Only a job with sinks calls this."""
        self._has_sinks = True
        self._hinted = with_base64({name: field.type for name, field in (self.payload() or {}).items()}) or None
        for index in range(len(self._route)):
            columns = self._columns_of(index) or FunctionColumns()
            result = columns.result
            if stage_after(self._route, index) == len(self._route) and not branches_after(self._route, index):
                self._declared = common_type(self._declared, result)
                self._returns.add(columns.returns)
            elif not _is_tuple_with_bytes(result):  # a later stage may put text in their place; bytes keep their marks
                self._hinted = _merge(self._hinted, result)

    def add_results(self, results: list[bytes]) -> None:
        """Find the bytes in results that have no field types."""
        if marks.BASE64 not in (joined := b"\n".join(results)):
            return
        if not (names := set(_MARKED_NAME.findall(joined))) <= self._marked_names:
            self._marked_names |= names
            for result in results:
                with suppress(ValueError, RecursionError):  # not JSON
                    self.marked = _merge(self.marked, _marked_types(marks.parse_marked(result)))

    def inherited_bytes(self) -> set[bytes]:
        """Return the names of the columns that sinks take for bytes, although the last function does not say so."""
        result, declared = self.result(), self.declared_columns()
        columns = result.items() if isinstance(result, dict) else ()
        return {name.encode() for name, found in columns if kind_of(found) == "binary" and not declared.get(name)}

    def find_replaced_bytes(self, names: set[bytes], result: bytes, payload: bytes) -> list[str]:
        """Return those of the columns `names` in which a result has new text that is also valid base64. Each column is
        returned only once.
        """
        found = {name for name, text in _UNMARKED_BASE64.findall(result) if name in names and text not in payload}
        found -= self._replaced_names
        self._replaced_names |= found
        return [name.decode() for name in sorted(found)]

    def warn_of_pairs(self, sink: str) -> None:
        """Log the remedy, once for each sink, if the results that it puts into a single column are pairs or named
        tuples.
        """
        if self.has_pairs:
            self.warn_once(
                sink,
                "gets each (key, value) pair in a single column: for a column each, give the map-reduce's function "
                "@palm.function(finish=...), with a function that returns a dataclass or a dict",
            )
        elif "named tuple" in self._returns:
            self.warn_once(sink, "gets each NamedTuple in a single column: for a column each, return a dataclass")

    def warn_once(self, sink: str, text: str) -> None:
        """Log a sentence about a sink, unless there has been one."""
        if sink not in self._warned_sinks:
            self._warned_sinks.add(sink)
            logging.getLogger("palm.client").warning("%s %s", sink, log_text(text))

    def warn_of_rows_as_text(self) -> None:
        """Log the remedy once if the first function takes text. Call this when the source has rows, which are JSON."""
        if not self._has_warned_of_text and self.parameter() == "text":
            self._has_warned_of_text = True
            logging.getLogger("palm.client").warning(
                "%s takes a str, so it receives each row as JSON text, with the names of its columns: to get the "
                "values, give the parameter a dataclass as its hint, or use @palm.rpc with parameters that are named "
                "like the columns",
                self._route[0],
            )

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
            self.add_values(values if self._has_sinks else ())
            return {}
        return _recode_rows(payloads, self._columns_to_adapt())

    def may_misread(self, columns: Mapping[str, ColumnType]) -> bool:
        """Whether `adapt` or `find_nanoseconds` may change or refuse a row whose values have exactly these types."""
        times = [columns[name] for name in self._time_columns() if name in columns]
        return bool(self._columns_to_adapt()) or any(found not in _MICROSECOND_TYPES for found in times)

    def _columns_to_adapt(self) -> dict[str, tuple[ColumnType, ColumnType]]:
        source = self.source if isinstance(self.source, dict) else {}
        if scalars_in(source) <= _UNIFORM_TYPES:
            return {}
        return {
            name: (source.get(name), field.type)
            for name, field in (self.payload() or {}).items()
            if field.type not in (None, "string", source.get(name))
            and not scalars_in(source.get(name)) <= _UNIFORM_TYPES
        }

    def find_nanoseconds(self, payloads: list[bytes]) -> dict[int, str]:
        """Return the reason for each payload, by index, that has a time which the first function would shorten."""
        needs_request = 0 not in self._columns  # `payload` would have to ask the server
        if needs_request and not _LONG_FRACTION.search(b" ".join(payloads)):
            return {}
        columns = self._time_columns()
        return _recode_rows(list(payloads), columns) if columns and _LONG_FRACTION.search(b" ".join(payloads)) else {}

    def _time_columns(self) -> dict[str, tuple[ColumnType, ColumnType]]:
        return {
            name: (None, field.type)
            for name, field in (self.payload() or {}).items()
            if not TIME_KINDS.isdisjoint(map(kind_of, scalars_in(field.type)))
        }

    def load(self, tx: Transaction, job: int) -> None:
        stored = JobRecords(job, RecordKind.SOURCE_TYPES).load(tx, [_SOURCE_TYPES_KEY, _ARROW_TYPES_KEY])
        if arrow_types := stored.get(_ARROW_TYPES_KEY):
            self.arrow_types = self.saved_arrow_types = msgspec.msgpack.decode(arrow_types)
        self.saved = stored.get(_SOURCE_TYPES_KEY) or self.saved
        self.source, self.marked = msgspec.json.decode(self.saved, type=SourceTypes)

    def add_dumped(self, dumped: bytes) -> None:
        """Add the types that a worker of a direct job has found."""
        source, marked = msgspec.json.decode(dumped, type=SourceTypes)
        self.add_source(source)
        self.marked = _merge(self.marked, marked)

    def dump(self) -> bytes:
        return msgspec.json.encode(SourceTypes(self.source, self.marked))

    def save(self, tx: Transaction, job: int, dumped: bytes) -> None:
        if dumped != self.saved:
            JobRecords(job, RecordKind.SOURCE_TYPES).put(tx, dumped, _SOURCE_TYPES_KEY)

    def save_arrow_types(self, tx: Transaction, job: int, arrow_types: dict[str, bytes]) -> None:
        if arrow_types is not self.saved_arrow_types:
            JobRecords(job, RecordKind.SOURCE_TYPES).put(tx, msgspec.msgpack.encode(arrow_types), _ARROW_TYPES_KEY)

    def _columns_of(self, index: int) -> FunctionColumns | None:
        if index not in self._columns:
            self._columns[index] = self._describe(self._route[index])
        return self._columns[index]


def fetch_columns(core: ClientCore, stage: Stage) -> FunctionColumns | None:
    """Ask a server for the column types of a function. Returns None if the server does not describe its functions, for
    example because it is not written in Python.
    """
    with suppress(MessageFailed, NoSuchFunction):
        answer = core.run_steps(lambda wake: core.call(wake, f"{stage.server}._stats", SCHEMAS_REQUEST, CallSpec()))
        function = msgspec.json.decode(answer).get("schemas", {}).get(stage.function)
        if function is not None:
            if "columns" not in function:
                raise BadRequest(old_peer_refusal(f"an instance of {stage.server}"))
            return msgspec.convert(function["columns"], FunctionColumns)
    return None


def _recode_rows(payloads: list[bytes], columns: Mapping[str, tuple[ColumnType, ColumnType]]) -> dict[int, str]:
    """Apply `recode_row` to the payloads in place. Returns the reason for each one that fails, by index."""
    reasons = {}
    for index, payload in enumerate(payloads if columns else ()):
        try:
            payloads[index] = recode_row(payload, columns)
        except ValueError as error:
            reasons[index] = str(error)
    return reasons


def _is_untyped(declared: ColumnType) -> bool:
    return not isinstance(declared, dict) or None in declared.values() or bool({"json", MIXED} & scalars_in(declared))


def _is_tuple_with_bytes(result: ColumnType) -> bool:
    return isinstance(result, dict) and "0" in result and "binary" in map(kind_of, result.values())


def _merge(earlier: ColumnType, later: ColumnType) -> ColumnType:
    """Like `override_type`, but keep the columns that only the earlier type has."""
    merged = override_type(earlier, later)
    return earlier | merged if isinstance(earlier, dict) and isinstance(merged, dict) else merged


def _marked_types(value: Any) -> ColumnType:
    if isinstance(value, dict):
        return {str(name): found for name, item in value.items() if (found := _marked_types(item))} or None
    if isinstance(value, list):
        return [found] if (found := next(filter(None, map(_marked_types, value)), None)) else None
    return "binary" if marks.mark_of(value) == marks.BASE64 else None
