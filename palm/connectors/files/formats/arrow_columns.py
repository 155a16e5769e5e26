"""Chooses the Arrow type of a Parquet column, and converts values to it without changing any."""

from __future__ import annotations

import math
import re
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import reduce
from itertools import chain
from operator import attrgetter
from typing import Any, Callable, Iterable
from uuid import UUID

import msgspec
import pyarrow

from palm.named_jobs.row_values import (
    as_text,
    count_decimals,
    encode_exactly,
    fits_float,
    is_printed_float,
    typed_column,
    typed_value,
)
from palm.payloads.column_types import MIXED, ColumnType, common_type, kind_of, map_members

ArrowType = Any
ArrowField = Any

_READABLE_DIGITS, _MAX_DIGITS = 38, 76
"""The digits of a decimal that all readers keep, and those that Parquet can hold."""
_USUAL_SCALE = 18
_TEXT_MARK = b"palm:text"
"""The metadata key of a column that holds values of any type as text. Its value is `json` or `mixed`."""

_ZONE_UNKNOWN = pyarrow.timestamp("s")
"""Stands for a timestamp column that has had no value, and whose hint does not say whether it has a time zone."""
_MAX_DURATION = timedelta(microseconds=2**63 - 1)

_NUMBERS = {"int64", "double", "decimal"}
_SCALARS = {
    "bool": pyarrow.bool_(), "string": pyarrow.string(), "binary": pyarrow.binary(), "date32": pyarrow.date32(),
    "time64": pyarrow.time64("us"), "duration": pyarrow.duration("us"),
    "uuid": pyarrow.uuid() if hasattr(pyarrow, "uuid") else pyarrow.string(),
}  # fmt: skip
_KINDS: dict[type, str] = {
    bool: "bool", int: "int64", float: "double", Decimal: "decimal", str: "string", bytes: "binary", date: "date32",
    time: "time64", datetime: "timestamp", timedelta: "duration", UUID: "uuid", list: "list", dict: "struct",
}  # fmt: skip
_NATIVE_CLASSES = {
    pyarrow.bool_(): bool, pyarrow.int64(): int, pyarrow.float64(): float, pyarrow.string(): str,
    pyarrow.binary(): bytes, pyarrow.date32(): date,
}  # fmt: skip
_INTEGER = re.compile(r"0|-?[1-9]\d{0,17}|-?[1-8]\d{18}")
_ISO_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d\.\d{6}(\d{1,3})(?!\d)")


class NoCommonType(ValueError):
    """The values of a column have no Arrow type in common."""


class ColumnSurvey:
    """Summarizes the values of a column, in constant memory, to find a type that holds them all."""

    def __init__(self, column_type: ColumnType = None) -> None:
        self._column_type = column_type
        self._kinds: set[str] = set()
        self._integer_digits = self._scale = self._largest_integer = 0
        self._has_zones: set[bool] = set()
        self._members: dict[str, ColumnSurvey] = {}
        """The fields of structs. The items of lists and maps have the name ""."""
        self._names: set[frozenset[str]] = set()
        """Up to two of the sets of keys that the structs have."""

    def add(self, values: list[Any], column_type: ColumnType) -> None:
        """Include JSON values of the given type."""
        self._add_typed(typed_column(values, column_type), "json" if column_type == "json[text]" else column_type)

    def field(self, name: str, *, is_final: bool, is_dict: bool = False) -> ArrowField:
        """Return the column's field. Unless `is_final` is set, its type leaves room for the values of later files.

        With `is_dict`, the keys of the values are data and not fields, so no value may gain the keys of another.
        """
        column_type = self._column_type
        try:
            if is_final or column_type not in ("json", MIXED):
                return pyarrow.field(name, self._type(is_final, is_exact=is_dict or column_type == "json"))
        except NoCommonType:
            pass
        is_json = column_type == "json" or column_type != MIXED and self._kinds <= {"list", "struct", "map"}
        return pyarrow.field(name, pyarrow.string(), metadata={_TEXT_MARK: b"json" if is_json else b"mixed"})

    def _add_typed(self, values: list[Any], column_type: ColumnType) -> None:
        self._column_type = column_type = column_type or self._column_type
        classes = set(map(type, values))
        for cls in classes - {type(None)}:
            group: list[Any] = values if len(classes) == 1 else [value for value in values if type(value) is cls]
            kind = _KINDS[cls]
            if kind in _NUMBERS:
                kind = self._add_numbers(kind, group)
            elif kind in ("timestamp", "string") and str(column_type).startswith("timestamp[ns"):
                kind = self._add_nanoseconds(kind, group)
            elif kind == "timestamp":
                self._has_zones |= _has_zones(group)
            elif (
                kind == "time64"
                and any(value.tzinfo for value in group)
                or kind == "duration"
                and max(map(abs, group)) > _MAX_DURATION
            ):
                kind = MIXED
            elif kind == "list":
                self._member("")._add_typed(list(chain.from_iterable(group)), _item_type(column_type))
            elif kind == "struct" and (members := map_members(column_type)):
                has_bad_key = members[0] == "int64" and not all(map(_INTEGER.fullmatch, chain.from_iterable(group)))
                kind = MIXED if has_bad_key else "map"
                self._member("")._add_typed([item for value in group for item in value.values()], members[1])
            elif kind == "struct":
                self._add_structs(group, column_type if isinstance(column_type, dict) else {})
            self._kinds.add(kind)

    def _add_numbers(self, kind: str, numbers: list[Any]) -> str:
        if kind == "int64":
            self._largest_integer = max(self._largest_integer, max(numbers), ~min(numbers))
            numbers = [max(numbers), min(numbers)]
        elif not (text := msgspec.json.encode(numbers)).translate(None, b'0123456789.,-[]"'):  # no exponent or NaN
            self._scale = max(self._scale, count_decimals(text))
            numbers = [max(numbers), min(numbers)]
        elif kind == "double" and b"null" not in text and b"e" not in text.replace(b"e-", b""):
            # Only tiny numbers have an exponent, and the digits before it are fewer than their decimals.
            self._scale = max(self._scale, count_decimals(text))
            numbers = [max(numbers), min(numbers), *(number for number in numbers if -1e-4 < number < 1e-4)]
        for number in map(Decimal, set(map(str, numbers))):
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
            self._has_zones.update(_nanoseconds(value)[1] for value in values)
        except ValueError:
            return "string" if kind == "string" else MIXED
        return "timestamp"

    def _add_structs(self, structs: list[dict[str, Any]], types: dict[str, ColumnType]) -> None:
        for names in map(frozenset, structs):
            if len(self._names) < 2:
                self._names.add(names)
        for name in dict.fromkeys(chain.from_iterable(structs)):
            self._member(name)._add_typed([struct.get(name) for struct in structs], types.get(name))

    def _member(self, name: str) -> ColumnSurvey:
        return self._members.setdefault(name, ColumnSurvey())

    def _type(self, is_final: bool, *, is_exact: bool) -> ArrowType:
        """Raises NoCommonType. Unless `is_exact` is set, a struct may gain fields whose values are None."""
        column_type, kinds = self._column_type, self._kinds or {_declared_kind(self._column_type)}

        def type_of(name: str, member_type: ColumnType) -> ArrowType:
            member = self._members.get(name) or ColumnSurvey(member_type)
            if not is_final and member._column_type in ("json", MIXED):
                raise NoCommonType
            found = member._type(is_final, is_exact=is_exact or member._column_type == "json")
            return pyarrow.string() if found == _SCALARS["uuid"] else found  # pyarrow cannot build nested UUIDs

        if kinds <= _NUMBERS:
            return self._number_type(kinds, is_final)
        kind = kinds.copy().pop() if len(kinds) == 1 else MIXED
        if column_type == "timestamp" and not (self._kinds or is_final):
            return _ZONE_UNKNOWN
        if kind == "timestamp" and len(self._has_zones) < 2:
            has_zone = any(self._has_zones) if self._has_zones else "tz=" in str(column_type)
            return pyarrow.timestamp("ns" if "[ns" in str(column_type) else "us", "UTC" if has_zone else None)
        if kind == "list":
            return pyarrow.list_(type_of("", _item_type(column_type)))
        if kind == "map" and (members := map_members(column_type)):
            return pyarrow.map_(pyarrow.int64() if members[0] == "int64" else pyarrow.string(), type_of("", members[1]))
        if kind == "struct" and not (is_exact and len(self._names) > 1):
            declared = column_type if isinstance(column_type, dict) else {}
            if names := list(self._members or declared if is_final else self._members | dict.fromkeys(declared)):
                return pyarrow.struct({name: type_of(name, declared.get(name)) for name in names})
        if kind in _SCALARS or not self._kinds and kind != "struct":
            return _SCALARS.get(kind, pyarrow.null())
        raise NoCommonType

    def _number_type(self, kinds: set[str], is_final: bool) -> ArrowType:
        if kinds == {"int64"} and self._largest_integer < 2**63 and "unsigned" not in str(self._column_type):
            return pyarrow.int64()
        if "double" in kinds and "decimal" not in kinds and self._largest_integer <= 2**53:
            return pyarrow.float64()
        digits, scale = self._integer_digits, self._scale
        if not (is_final and self._kinds):
            if size := re.fullmatch(r"decimal\[(\d+), (\d+)]", str(self._column_type)):
                digits, scale = max(digits, int(size[1]) - int(size[2])), max(scale, int(size[2]))
            if kinds != {"int64"}:
                scale = max(scale, min(_USUAL_SCALE, _READABLE_DIGITS - digits))
            digits = max(digits, _READABLE_DIGITS - scale)
        if digits + scale > (_MAX_DIGITS if is_final else _READABLE_DIGITS):
            raise NoCommonType
        decimal = pyarrow.decimal128 if digits + scale <= _READABLE_DIGITS else pyarrow.decimal256
        return decimal(max(digits + scale, 1), scale)


def to_array(values: list[Any], column_type: ColumnType, field: ArrowField) -> Any:
    """Convert JSON values to an array of the field's type. Raises ValueError if that would change one."""
    if text_kind := (field.metadata or {}).get(_TEXT_MARK):
        if text_kind == b"json":  # so that the string "1" differs from the number
            values = typed_value(values, [column_type]) if column_type == "json[text]" else values
            values = [value if value is None else encode_exactly(value).decode() for value in values]
        return pyarrow.array(list(map(as_text, values)), pyarrow.string())
    values = typed_column(values, column_type)
    try:
        if not _needs_no_check(values, field.type):
            values = list(map(_converter(field.type), values))
        return pyarrow.array(values, field.type)
    except KeyError as error:
        raise ValueError(f"the key {error} is new") from error
    except (TypeError, ArithmeticError) as error:
        raise ValueError(str(error)) from error


def _needs_no_check(values: list[Any], arrow_type: ArrowType) -> bool:
    """Whether all the typed values have the one class that pyarrow stores unchanged in this type, or refuses."""
    classes = set(map(type, values)) - {type(None)}
    if pyarrow.types.is_list(arrow_type) and classes == {list}:
        return _needs_no_check(list(chain.from_iterable(filter(None, values))), arrow_type.value_type)
    if pyarrow.types.is_timestamp(arrow_type):
        is_exact = arrow_type.unit == "us" and classes == {datetime}
        return is_exact and _has_zones(filter(None, values)) == {bool(arrow_type.tz)}
    return classes <= {Decimal if pyarrow.types.is_decimal(arrow_type) else _NATIVE_CLASSES.get(arrow_type)}


def _has_zones(moments: Iterable[datetime]) -> set[bool]:
    return set(map(bool, map(attrgetter("tzinfo"), moments)))


def is_json_text(field: ArrowField) -> bool:
    return str(field.type) == "extension<arrow.json>" or (field.metadata or {}).get(_TEXT_MARK) == b"json"


def completed(known: ArrowType, found: ArrowType) -> ArrowType:
    """Return the type `known`, with the parts that have had no value so far taken from `found`."""
    if pyarrow.types.is_null(known) or known == _ZONE_UNKNOWN and pyarrow.types.is_timestamp(found):
        return found
    if pyarrow.types.is_map(known) and pyarrow.types.is_map(found):
        return _with_members(known, lambda member: completed(member.type, found.item_type))
    if _is_list(known) and _is_list(found):
        return _with_members(known, lambda member: completed(member.type, found.value_type))
    if pyarrow.types.is_struct(known) and pyarrow.types.is_struct(found):
        others = {field.name: field.type for field in found}
        return _with_members(known, lambda member: completed(member.type, others.get(member.name, member.type)))
    return known


def written_type(arrow_type: ArrowType) -> ArrowType:
    """Return the type to write, in which the timestamps that have had no value so far have no zone."""
    if arrow_type == _ZONE_UNKNOWN:
        return pyarrow.timestamp("us")
    return _with_members(arrow_type, lambda member: written_type(member.type))


def has_seconds(schema: Any) -> bool:
    """Whether `written_type` or `with_milliseconds` may change a type of the schema. It is much faster than those."""
    return str(_ZONE_UNKNOWN) in " ".join(map(str, schema.types))


def with_milliseconds(arrow_type: ArrowType) -> ArrowType:
    """Replace timestamps in seconds, as Parquet would. In a stored schema, that unit means an unknown zone."""
    if arrow_type == _ZONE_UNKNOWN:
        return pyarrow.timestamp("ms")
    return _with_members(arrow_type, lambda member: with_milliseconds(member.type))


def with_wide_indexes(arrow_type: ArrowType) -> ArrowType:
    """Give dictionaries room for the values of other tables."""
    if pyarrow.types.is_dictionary(arrow_type) and arrow_type.index_type.bit_width < 32:
        return pyarrow.dictionary(pyarrow.int32(), arrow_type.value_type, arrow_type.ordered)
    return _with_members(arrow_type, lambda member: with_wide_indexes(member.type))


def with_wide_decimals(arrow_type: ArrowType) -> ArrowType:
    """Give decimals room for the values of other tables."""
    if pyarrow.types.is_decimal128(arrow_type):
        return pyarrow.decimal128(_READABLE_DIGITS, arrow_type.scale)
    return _with_members(arrow_type, lambda member: with_wide_decimals(member.type))


def _is_list(arrow_type: ArrowType) -> bool:
    return isinstance(arrow_type, pyarrow.ListType | pyarrow.LargeListType | pyarrow.FixedSizeListType)


def _with_members(arrow_type: ArrowType, type_for: Callable[[ArrowField], ArrowType]) -> ArrowType:
    """Return a type with new types for the fields of a struct, the items of a list or the values of a map."""
    if pyarrow.types.is_struct(arrow_type):
        return pyarrow.struct([member.with_type(type_for(member)) for member in arrow_type])
    if pyarrow.types.is_map(arrow_type):
        item = arrow_type.item_field
        return pyarrow.map_(arrow_type.key_field, item.with_type(type_for(item)), arrow_type.keys_sorted)
    if not _is_list(arrow_type):
        return arrow_type
    item = arrow_type.value_field.with_type(type_for(arrow_type.value_field))
    if pyarrow.types.is_large_list(arrow_type):
        return pyarrow.large_list(item)
    return pyarrow.list_(item, getattr(arrow_type, "list_size", -1))


def _converter(arrow_type: ArrowType) -> Callable[[Any], Any]:
    """Return a function that checks a typed value and prepares it for pyarrow, which by itself would truncate numbers,
    drop time zones and ignore unknown keys.
    """
    is_nested = pyarrow.types.is_nested(arrow_type)
    convert = _nested_converter(arrow_type) if is_nested else _scalar_converter(arrow_type)
    return lambda value: None if value is None else convert(value)


def _nested_converter(arrow_type: ArrowType) -> Callable[[Any], Any]:
    if pyarrow.types.is_map(arrow_type):
        key, item = int if pyarrow.types.is_integer(arrow_type.key_type) else str, _converter(arrow_type.item_type)
        return lambda value: [(key(name), item(member)) for name, member in _checked(value, dict).items()]
    if pyarrow.types.is_list(arrow_type):
        item = _converter(arrow_type.value_type)
        return lambda value: list(map(item, _checked(value, list)))
    fields = {field.name: _converter(field.type) for field in arrow_type}
    return lambda value: {name: fields[name](member) for name, member in _checked(value, dict).items()}


def _scalar_converter(arrow_type: ArrowType) -> Callable[[Any], Any]:
    if pyarrow.types.is_int64(arrow_type):
        return lambda value: value if type(value) is int else _same_number(value, int(value))
    if pyarrow.types.is_float64(arrow_type):
        return lambda value: value if type(value) is float else _as_float(value)
    if pyarrow.types.is_decimal(arrow_type):  # pyarrow refuses to round a Decimal
        return lambda value: Decimal(str(_checked(value, int, float, Decimal)))
    if pyarrow.types.is_timestamp(arrow_type):
        return lambda value: _as_timestamp(value, arrow_type)
    if pyarrow.types.is_time(arrow_type):
        return lambda value: _checked(_checked(value, time).tzinfo or value, time)
    if arrow_type == pyarrow.string():
        return lambda value: str(_checked(value, str, UUID))
    classes = [cls for cls, kind in _KINDS.items() if kind in _SCALARS and _SCALARS[kind] == arrow_type]
    return (lambda value: _checked(value, UUID).bytes) if UUID in classes else lambda value: _checked(value, *classes)


def _checked(value: Any, *classes: type) -> Any:
    if type(value) not in classes:
        raise ValueError(f"{value!r:.60} has another type")
    return value


def _same_number(value: Any, converted: int) -> int:
    if _checked(value, float, Decimal) != converted:
        raise ValueError(f"{value} is not an integer")
    return converted


def _as_float(value: Any) -> float:
    number = _checked(value, int, Decimal)
    if not (math.isfinite(number) and (fits_float(number) or is_printed_float(str(number)))):
        raise ValueError(f"{value} has too many digits")
    return float(number)


def _as_timestamp(value: Any, arrow_type: ArrowType) -> Any:
    stored, has_zone = _nanoseconds(value) if arrow_type.unit == "ns" else (value, _checked(value, datetime).tzinfo)
    if bool(has_zone) != bool(arrow_type.tz):
        raise ValueError(f"{value} {'has a' if has_zone else 'has no'} time zone")
    return stored


def _nanoseconds(value: Any) -> tuple[int, bool]:
    """Return a time's nanoseconds since 1970, and whether it has a zone. It is text if a `datetime` cannot hold it."""
    match = _ISO_TIMESTAMP.match(value) if isinstance(value, str) else None
    moment = datetime.fromisoformat(value) if match else _checked(value, datetime)
    microseconds = (moment - datetime(1970, 1, 1, tzinfo=moment.tzinfo and UTC)) // timedelta(microseconds=1)
    count = 1000 * microseconds + (int(match[1].ljust(3, "0")) if match else 0)
    if abs(count) >= 2**63:
        raise ValueError(f"{value} is out of range")
    return count, moment.tzinfo is not None


def _declared_kind(column_type: ColumnType) -> str:
    if isinstance(column_type, list) or _is_tuple(column_type):
        return "list"
    return "struct" if isinstance(column_type, dict) else "map" if map_members(column_type) else kind_of(column_type)


def _item_type(column_type: ColumnType) -> ColumnType:
    if isinstance(column_type, dict) and _is_tuple(column_type):
        return reduce(common_type, column_type.values())
    return column_type[0] if isinstance(column_type, list) else None


def _is_tuple(column_type: ColumnType) -> bool:
    return isinstance(column_type, dict) and list(column_type) == list(map(str, range(len(column_type) or 1)))
