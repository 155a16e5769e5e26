"""Chooses the Arrow type that holds all JSON values of a column.

A type is final if the survey has seen every value, as for a single file. Otherwise it leaves room for the values of
later files. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import re
from datetime import timedelta
from decimal import Decimal
from functools import reduce
from itertools import chain
from types import NoneType
from typing import Any

import msgspec
import pyarrow

from palm.connectors.files.formats.arrow_arrays import to_nanoseconds, zone_flags
from palm.connectors.files.formats.arrow_columns import (
    KIND_OF_CLASS,
    READABLE_DIGITS,
    TEXT_MARK,
    TYPE_OF_KIND,
    ZONE_UNKNOWN,
    ArrowField,
    ArrowType,
)
from palm.connectors.files.formats.clock_ticks import CLOCK_KINDS, to_ticks
from palm.named_jobs.row_values import count_decimals, typed_column
from palm.payloads.column_types import MIXED, ColumnType, common_type, kind_of, map_members

_MAX_DIGITS = 76
"""The digits of a decimal that Parquet can hold."""

_USUAL_SCALE = 18
_MAX_DURATIONS = {"us": timedelta(microseconds=2**63 - 1), "ns": timedelta(microseconds=2**63 // 1000)}
"""The longest duration that a column of each unit can hold."""

_ITEMS = ""
"""The name of the member that holds the items of lists or maps."""

_NUMBER_KINDS = {"int64", "double", "decimal"}
_NESTED_KINDS = {"list", "struct", "map"}
_INT64_TEXT = re.compile(r"0|-?[1-9]\d{0,17}|-?[1-8]\d{18}")
_SIZED_DECIMAL = re.compile(r"decimal\[(\d+), (\d+)]")


class NoCommonType(ValueError):
    """The values of a column have no Arrow type in common."""


class ColumnSurvey:
    """Summarizes the values of a column, in constant memory, to find a type that holds them all."""

    def __init__(self, column_type: ColumnType = None) -> None:
        self._column_type = column_type
        self._kinds: set[str] = set()
        self._integer_digits = 0
        self._scale = 0
        self._largest_integer = 0
        self._zone_flags: set[bool] = set()
        self._clock_unit = "us"
        """The unit that the times of day or the durations need."""
        self._longest_duration = timedelta()
        self._members: dict[str, ColumnSurvey] = {}
        """The fields of structs, or `_ITEMS`."""
        self._key_sets: set[frozenset[str]] = set()
        """Up to two of the sets of keys that the structs have, which shows whether they differ."""

    def add(self, values: list[Any], column_type: ColumnType) -> None:
        """Include JSON values of the given type."""
        typed_values = typed_column(values, column_type)
        if column_type == "json[text]":  # the text has now been parsed
            column_type = "json"
        self._add_typed(typed_values, column_type)

    def field(self, name: str, *, is_final: bool, is_dict: bool = False) -> ArrowField:
        """Return the column's field, which is text if the values have no common type.

        With `is_dict`, the keys of the values are data and not fields, so no value may gain the keys of another.
        """
        try:
            return pyarrow.field(name, self._choose_type(is_final, keeps_keys=is_dict))
        except NoCommonType:
            return pyarrow.field(name, pyarrow.string(), metadata={TEXT_MARK: self._text_mark()})

    # -- adding values ------------------------------------------------------------------------------------------------

    def _add_typed(self, values: list[Any], column_type: ColumnType) -> None:
        self._column_type = column_type or self._column_type
        classes = set(map(type, values))
        for cls in classes - {NoneType}:
            alike = values if len(classes) == 1 else [value for value in values if type(value) is cls]
            self._kinds.add(self._add_alike(KIND_OF_CLASS[cls], alike))

    def _add_alike(self, kind: str, values: list[Any]) -> str:
        """Include values of one class. Returns the kind of column that they need, as the methods below do."""
        match kind:
            case "int64" | "double" | "decimal":
                return self._add_numbers(kind, values)
            case "timestamp" | "string" if str(self._column_type).startswith("timestamp[ns"):
                return self._add_nanoseconds(kind, values)
            case "timestamp":
                self._zone_flags |= zone_flags(values)
            case "time64" if any(value.tzinfo for value in values):
                return MIXED
            case "duration":
                self._longest_duration = max(self._longest_duration, max(map(abs, values)))
            case "string" if kind_of(self._column_type) in CLOCK_KINDS:
                return self._add_clock_texts(kind_of(self._column_type), values)
            case "list":
                self._add_to_member(_ITEMS, list(chain.from_iterable(values)), _item_type(self._column_type))
            case "struct" if members := map_members(self._column_type):
                return self._add_maps(values, *members)
            case "struct":
                self._add_structs(values)
        return kind

    def _add_numbers(self, kind: str, numbers: list[Any]) -> str:
        if kind == "int64":
            widest = [max(numbers), min(numbers)]
            self._largest_integer = max(self._largest_integer, max(widest), ~min(widest))
        else:
            scale, widest = _measure_in_bulk(kind, numbers)
            self._scale = max(self._scale, scale)
        for number in map(Decimal, set(map(str, widest))):
            if number.is_finite():
                self._integer_digits = max(self._integer_digits, number.adjusted() + 1 if number else 0)
                self._scale = max(self._scale, -int(number.as_tuple().exponent))
            elif kind == "decimal":
                return MIXED
            else:
                self._integer_digits = _MAX_DIGITS + 1  # only a double can hold it
        return kind

    def _add_nanoseconds(self, kind: str, values: list[Any]) -> str:
        try:
            self._zone_flags.update(has_zone for _, has_zone in map(to_nanoseconds, values))
        except ValueError:
            return "string" if kind == "string" else MIXED
        return "timestamp"

    def _add_clock_texts(self, kind: str, texts: list[str]) -> str:
        """Include times of day or durations that have remained text, as those with nanoseconds do."""
        try:
            for text in texts:
                to_ticks(text, kind)
        except ValueError:
            return "string"
        self._clock_unit = "ns"
        return kind

    def _add_maps(self, maps: list[dict[str, Any]], key_type: ColumnType, item_type: ColumnType) -> str:
        self._add_to_member(_ITEMS, [item for value in maps for item in value.values()], item_type)
        if key_type == "int64" and not all(map(_INT64_TEXT.fullmatch, chain.from_iterable(maps))):
            return MIXED
        return "map"

    def _add_structs(self, structs: list[dict[str, Any]]) -> None:
        for keys in map(frozenset, structs):
            if len(self._key_sets) < 2:
                self._key_sets.add(keys)
        declared = _declared_fields(self._column_type)
        for name in dict.fromkeys(chain.from_iterable(structs)):
            self._add_to_member(name, [struct.get(name) for struct in structs], declared.get(name))

    def _add_to_member(self, name: str, values: list[Any], column_type: ColumnType) -> None:
        self._members.setdefault(name, ColumnSurvey())._add_typed(values, column_type)

    # -- choosing the type --------------------------------------------------------------------------------------------

    def _choose_type(self, is_final: bool, keeps_keys: bool) -> ArrowType:
        """Raises NoCommonType. Unless `keeps_keys` is set, a struct may gain fields whose values are None."""
        if self._column_type in ("json", MIXED) and not is_final:  # a later file may have any value
            raise NoCommonType
        keeps_keys = keeps_keys or self._column_type == "json"
        kinds = self._kinds or {_declared_kind(self._column_type)}
        if kinds <= _NUMBER_KINDS:
            return self._number_type(kinds, is_final)
        if len(kinds) > 1:
            raise NoCommonType
        [kind] = kinds
        if kind == "timestamp":
            return self._timestamp_type(is_final)
        if kind == "time64":
            return pyarrow.time64(self._clock_unit)
        if kind == "duration":
            if self._longest_duration > _MAX_DURATIONS[self._clock_unit]:
                raise NoCommonType
            return pyarrow.duration(self._clock_unit)
        if kind == "list":
            return pyarrow.list_(self._member_type(_ITEMS, _item_type(self._column_type), is_final, keeps_keys))
        if kind == "map" and (members := map_members(self._column_type)):
            declared_key, declared_item = members
            key_type = pyarrow.int64() if declared_key == "int64" else pyarrow.string()
            return pyarrow.map_(key_type, self._member_type(_ITEMS, declared_item, is_final, keeps_keys))
        if kind == "struct":
            return self._struct_type(is_final, keeps_keys)
        if kind in TYPE_OF_KIND:
            return TYPE_OF_KIND[kind]
        if not self._kinds:
            return pyarrow.null()
        raise NoCommonType

    def _member_type(self, name: str, declared: ColumnType, is_final: bool, keeps_keys: bool) -> ArrowType:
        member = self._members.get(name) or ColumnSurvey(declared)
        arrow_type = member._choose_type(is_final, keeps_keys)
        if arrow_type == TYPE_OF_KIND["uuid"]:  # pyarrow cannot build nested UUIDs
            return pyarrow.string()
        return arrow_type

    def _struct_type(self, is_final: bool, keeps_keys: bool) -> ArrowType:
        if keeps_keys and len(self._key_sets) > 1:
            raise NoCommonType
        declared = _declared_fields(self._column_type)
        names = list(self._members)
        if not names or not is_final:
            names += [name for name in declared if name not in self._members]
        if not names:  # Parquet has no empty struct
            raise NoCommonType
        fields = {name: self._member_type(name, declared.get(name), is_final, keeps_keys) for name in names}
        return pyarrow.struct(fields)

    def _timestamp_type(self, is_final: bool) -> ArrowType:
        declared = str(self._column_type)
        if declared == "timestamp" and not self._kinds and not is_final:
            return ZONE_UNKNOWN
        if len(self._zone_flags) > 1:
            raise NoCommonType
        [has_zone] = self._zone_flags or {"tz=" in declared}
        unit = "ns" if "[ns" in declared else "us"
        return pyarrow.timestamp(unit, "UTC" if has_zone else None)

    def _number_type(self, kinds: set[str], is_final: bool) -> ArrowType:
        if kinds == {"int64"} and self._largest_integer < 2**63 and "unsigned" not in str(self._column_type):
            return pyarrow.int64()
        if "double" in kinds and "decimal" not in kinds and self._largest_integer <= 2**53:
            return pyarrow.float64()
        integer_digits, scale = self._integer_digits, self._scale
        if not is_final or not self._kinds:
            integer_digits, scale = self._decimal_size_with_room(has_fractions=kinds != {"int64"})
        precision = max(integer_digits + scale, 1)
        if precision <= READABLE_DIGITS:
            return pyarrow.decimal128(precision, scale)
        if precision <= _MAX_DIGITS and is_final:
            return pyarrow.decimal256(precision, scale)
        raise NoCommonType

    def _decimal_size_with_room(self, *, has_fractions: bool) -> tuple[int, int]:
        """Return the digits before and after the point, for values that the survey has not seen."""
        integer_digits, scale = self._integer_digits, self._scale
        if declared := _SIZED_DECIMAL.fullmatch(str(self._column_type)):
            declared_precision, declared_scale = map(int, declared.groups())
            integer_digits = max(integer_digits, declared_precision - declared_scale)
            scale = max(scale, declared_scale)
        if has_fractions:
            scale = max(scale, min(_USUAL_SCALE, READABLE_DIGITS - integer_digits))
        return max(integer_digits, READABLE_DIGITS - scale), scale

    def _text_mark(self) -> bytes:
        if self._column_type == MIXED:
            return b"mixed"
        if self._column_type == "json" or self._kinds <= _NESTED_KINDS:
            return b"json"
        return b"mixed"


def _measure_in_bulk(kind: str, numbers: list[Any]) -> tuple[int, list[Any]]:
    """Return a scale that floats or decimals need at least, and those that must still be measured one by one."""
    text = msgspec.json.encode(numbers)
    has_exponent_or_nan = text.translate(None, b'0123456789.,-[]"')
    if not has_exponent_or_nan:
        return count_decimals(text), [max(numbers), min(numbers)]
    has_huge_or_nan = b"null" in text or b"e" in text.replace(b"e-", b"")
    if kind == "double" and not has_huge_or_nan:
        # Only tiny numbers have an exponent, and the digits before it are fewer than their decimals.
        tiny = [number for number in numbers if -1e-4 < number < 1e-4]
        return count_decimals(text), [max(numbers), min(numbers), *tiny]
    return 0, numbers


def _declared_kind(column_type: ColumnType) -> str:
    if isinstance(column_type, list) or _is_tuple(column_type):
        return "list"
    if isinstance(column_type, dict):
        return "struct"
    if map_members(column_type):
        return "map"
    return kind_of(column_type)


def _declared_fields(column_type: ColumnType) -> dict[str, ColumnType]:
    return column_type if isinstance(column_type, dict) else {}


def _item_type(column_type: ColumnType) -> ColumnType:
    if _is_tuple(column_type):
        return reduce(common_type, _declared_fields(column_type).values())
    return column_type[0] if isinstance(column_type, list) else None


def _is_tuple(column_type: ColumnType) -> bool:
    """A tuple is declared as a struct whose fields are named "0", "1" and so on."""
    names = list(_declared_fields(column_type))
    return bool(names) and names == [str(index) for index in range(len(names))]
