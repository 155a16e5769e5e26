"""The types of a row's columns, which every source and sink of a named job shares.

Rows travel as JSON, which has no dates, decimals or bytes. A `ColumnType` says what a JSON value stands for. It is
itself JSON, so that servers can report it and the journal can store it:

- A scalar has the name of its Arrow type: `bool`, `int64`, `double`, `decimal`, `string`, `binary`, `date32`, `time64`,
  `timestamp`, `duration`, `uuid` or `json`. A suffix in brackets adds a detail, as in `timestamp[ns, tz=UTC]`, or names
  a JSON encoding other than msgspec's, as in `binary[utf8]`.
- A list of one type is a list, and a dict of types is a struct, such as a whole row.
- A map is JSON with the types of its keys and values as a suffix, as in `json["string","int64"]`.
- None is an unknown type.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec import inspect

from palm.payloads.pydantic.codec import wants_pydantic

ColumnType: TypeAlias = "str | list[ColumnType] | dict[str, ColumnType] | None"

NAIVE_TIMESTAMP = "timestamp[us]"
UTC_TIMESTAMP = "timestamp[us, tz=UTC]"
MIXED = "mixed"
"""The type of a column whose values have different types."""

_MAX_COLUMNS = 500
"""Dicts that have more different keys than this between them are mappings, and not rows."""
_MAX_DEPTH = 5
"""How deeply nested classes are described. The limit ends the description of a recursive class."""

# Classes are identified by name, because the simulator replaces `date` and `datetime`, and pydantic is optional.
_BY_CLASS_NAME = {
    "bool": "bool", "int": "int64", "float": "double", "Decimal": "decimal", "str": "string", "bytes": "binary",
    "bytearray": "binary", "date": "date32", "time": "time64", "datetime": "timestamp", "timedelta": "duration",
    "UUID": "uuid", "AwareDatetime": UTC_TIMESTAMP, "NaiveDatetime": NAIVE_TIMESTAMP, "PastDate": "date32",
    "FutureDate": "date32", "PastDatetime": "timestamp", "FutureDatetime": "timestamp",
}  # fmt: skip
_BY_MSGSPEC_TYPE: dict[type, str] = {
    inspect.BoolType: "bool", inspect.IntType: "int64", inspect.FloatType: "double", inspect.DecimalType: "decimal",
    inspect.StrType: "string", inspect.DateType: "date32", inspect.TimeType: "time64", inspect.UUIDType: "uuid",
    inspect.DateTimeType: "timestamp", inspect.TimeDeltaType: "duration",
}  # fmt: skip


class Field(NamedTuple):
    """A column that a function expects in its payload."""

    type: Any  # a ColumnType, which msgspec cannot decode because it is recursive
    is_nullable: bool = False
    has_default: bool = False


def kind_of(column_type: ColumnType) -> str:
    """Return the name of a scalar type without its suffix, or "" for any other type."""
    if not isinstance(column_type, str):
        return ""
    return column_type.partition("[")[0]


def map_of(key: ColumnType, value: ColumnType) -> str:
    """Return the type of a map. If the type of its values is unknown, it is any JSON."""
    if value in (None, MIXED, "json"):
        return "json"
    if key != "int64":  # JSON has turned any other key into a string
        key = "string"
    return "json" + msgspec.json.encode([key, value]).decode()


def map_members(column_type: ColumnType) -> list[ColumnType]:
    """Return the types of a map's keys and values, or nothing for any other type."""
    if isinstance(column_type, str) and column_type.startswith('json["'):
        return _decode_members(column_type.removeprefix("json"))
    return []


_decode_members = lru_cache(256)(msgspec.json.Decoder(list[Any]).decode)


def scalars_in(column_type: ColumnType) -> set[str]:
    """Return the names of all scalar types in a type."""
    if members := map_members(column_type):
        return {"json", *scalars_in(members[1])}
    if not column_type:
        return set()
    if isinstance(column_type, str):
        return {column_type}
    if isinstance(column_type, dict):
        column_type = list(column_type.values())
    scalars: set[str] = set()
    for member in column_type:
        scalars |= scalars_in(member)
    return scalars


def with_base64(column_type: ColumnType) -> ColumnType:
    """Return the type with all of its bytes in base64, as msgspec and files have them."""
    return map_scalars(column_type, lambda scalar: "binary" if kind_of(scalar) == "binary" else scalar)


def map_scalars(column_type: ColumnType, change: Callable[[ColumnType], ColumnType]) -> ColumnType:
    """Return the type with `change` applied to each scalar type in it, except those of the keys of maps."""
    if isinstance(column_type, dict):
        return {name: map_scalars(member, change) for name, member in column_type.items()}
    if isinstance(column_type, list):
        return [map_scalars(column_type[0], change)]
    if members := map_members(column_type):
        return map_of(members[0], map_scalars(members[1], change))
    return change(column_type)


def type_of_hint(hint: Any) -> ColumnType:
    """Return the type of a value that was encoded with the type hint `hint`."""
    found: ColumnType = _HintReader(is_payload=False).read_outermost(hint).type
    return found


def field_of_hint(hint: Any) -> Field:
    """Return the field for one parameter of an `rpc` method."""
    return _HintReader(is_payload=True).read_outermost(hint)


def fields_of_hint(hint: Any) -> dict[str, Field]:
    """Return the fields that a payload with the type hint `hint` has, by their names in JSON."""
    reader = _HintReader(is_payload=True)
    reader.read_outermost(hint)
    return reader.fields


def parses_raw_rows(hint: Any) -> bool:
    """Whether a payload's class is a pydantic model whose validator gets the row, with the keys of the file."""
    reader = _HintReader(is_payload=True)
    reader.read_outermost(hint)
    return reader.parses_raw_rows


def type_of_values(values: Sequence[Any]) -> ColumnType:
    """Return the common type of Python values, as they are encoded without a type hint."""
    classes = dict.fromkeys(map(type, values))  # not a set, whose order would change that of a row's columns
    common: ColumnType = None
    for cls in classes:
        instances = values
        if len(classes) > 1:
            instances = [value for value in values if type(value) is cls]
        common = common_type(common, _type_of_instances(cls, instances))
    return common


def _type_of_instances(cls: type, instances: Sequence[Any]) -> ColumnType:
    if issubclass(cls, dict):
        return _type_of_rows(instances)
    if cls is list:
        items = list(chain.from_iterable(instances))
        return [type_of_values(items)]
    if cls.__name__ == "datetime":
        return UTC_TIMESTAMP if instances[0].tzinfo else NAIVE_TIMESTAMP
    return _BY_CLASS_NAME.get(cls.__name__) or type_of_hint(cls)


def _type_of_rows(rows: Sequence[dict[Any, Any]]) -> ColumnType:
    names = {name: None for row in rows for name in row if isinstance(name, str)}  # an ordered set
    if len(names) > _MAX_COLUMNS:
        return MIXED
    columns = {}
    for name in names:
        columns[name] = type_of_values([row.get(name) for row in rows])
    return columns


def common_type(first: ColumnType, second: ColumnType) -> ColumnType:
    """Return the type of a column that has values of both types."""
    if first is None:
        return second
    if second is None or first == second:
        return first
    if isinstance(first, dict) and isinstance(second, dict):
        names = first | second
        if len(names) > max(_MAX_COLUMNS, len(first), len(second)):  # a wide row is a row, unless it keeps growing
            return MIXED
        return {name: common_type(first.get(name), second.get(name)) for name in names}
    if isinstance(first, list) and isinstance(second, list):
        return [common_type(first[0], second[0])]
    return _common_scalar_type(first, second)


def _common_scalar_type(first: ColumnType, second: ColumnType) -> ColumnType:
    first_kind = kind_of(first)
    second_kind = kind_of(second)
    if first_kind == second_kind and first_kind in ("timestamp", "json", "int64"):
        return first_kind  # without the details in which they differ
    # A kind with fractions can also hold integers.
    if second_kind in ("double", "decimal") and first_kind in ("int64", second_kind):
        return second
    if first_kind in ("double", "decimal") and second_kind == "int64":
        return first
    return MIXED


def override_type(inherited: ColumnType, declared: ColumnType) -> ColumnType:
    """Return the `declared` type, with its unknown parts taken from the `inherited` type."""
    if declared is None:
        return inherited
    if isinstance(inherited, dict) and isinstance(declared, dict):
        return {name: override_type(inherited.get(name), column) for name, column in declared.items()}
    if isinstance(inherited, list) and isinstance(declared, list):
        return [override_type(inherited[0], declared[0])]
    # A type hint cannot give details such as a time zone or a scale, but the inherited type may have them.
    if declared in ("timestamp", "decimal", "int64") and declared == kind_of(inherited):
        return inherited
    # Likewise, a plain `dict` says nothing about its members.
    if declared == "json" and (isinstance(inherited, dict) or map_members(inherited)):
        return inherited
    return declared


class _HintReader:
    """Translates a type hint into a `Field`.

    Attributes:
        fields: The fields of the outermost class.
        parses_raw_rows: Whether that class has a validator that runs before its fields are read.
    """

    def __init__(self, *, is_payload: bool) -> None:
        self.fields: dict[str, Field] = {}
        self.parses_raw_rows = False
        self._is_payload = is_payload
        self._binary = "binary"
        """The type of `bytes` in the class that is being read."""

    def read_outermost(self, hint: Any) -> Field:
        with suppress(NameError):  # the hints of a value's class need not be resolvable
            if wants_pydantic(hint):  # by default, pydantic writes bytes as text
                self._binary = "binary[utf8]"
        return self.read(hint, 0)

    def read(self, hint: Any, depth: int) -> Field:
        with suppress(TypeError, NameError):  # msgspec rejects some unions that pydantic accepts
            return self._field(inspect.type_info(hint), depth)
        is_nullable = type(None) in getattr(hint, "__args__", ())
        return Field(None, is_nullable)

    def _field(self, info: Any, depth: int) -> Field:
        """Translate msgspec's description of a type."""
        if isinstance(info, inspect.Metadata):
            return self._field(info.type, depth)
        if isinstance(info, inspect.UnionType):
            return self._union_field(info, depth)
        if depth >= _MAX_DEPTH:
            return Field(None)
        return Field(self._type(info, depth))

    def _union_field(self, info: inspect.UnionType, depth: int) -> Field:
        common: ColumnType = None
        for member in info.types:
            common = common_type(common, self._field(member, depth).type)
        # Only a part of a result is reported as mixed. Elsewhere, such a union says nothing about the type.
        if common == MIXED and (self._is_payload or depth == 0):
            common = None
        return Field(common, info.includes_none)

    def _type(self, info: Any, depth: int) -> ColumnType:
        if isinstance(info, inspect.BytesType | inspect.ByteArrayType):
            return self._binary
        if isinstance(info, inspect.CollectionType):
            return [self._field(info.item_type, depth + 1).type]
        if isinstance(info, inspect.DictType):
            return map_of(self._field(info.key_type, depth + 1).type, self._field(info.value_type, depth + 1).type)
        if isinstance(info, inspect.TupleType):  # a struct whose names are the positions
            return {str(index): self._field(item, depth + 1).type for index, item in enumerate(info.item_types)}
        if isinstance(info, inspect.EnumType | inspect.LiteralType):
            choices = getattr(info, "values", None) or info.cls  # type: ignore[union-attr]  # an enum has no values
            return type_of_values([choice.value if isinstance(choice, Enum) else choice for choice in choices])
        if isinstance(info, inspect.CustomType):
            if hasattr(info.cls, "model_fields"):
                return self._pydantic_model(info.cls, depth)
            return _BY_CLASS_NAME.get(info.cls.__name__)
        if hasattr(info, "fields"):  # a dataclass, Struct, TypedDict or named tuple
            fields = {}
            for member in info.fields:
                field = self._field(member.type, depth + 1)
                fields[member.encode_name] = field._replace(has_default=not member.required)
            return self._struct(fields, depth)
        return _BY_MSGSPEC_TYPE.get(type(info))

    def _pydantic_model(self, model: Any, depth: int) -> ColumnType:
        if model.__pydantic_root_model__:
            root_type: ColumnType = self.read(model.model_fields["root"].annotation, depth).type
            return root_type
        # Each model chooses how its own bytes are encoded, separately for reading and for writing.
        option = "val_json_bytes" if self._is_payload else "ser_json_bytes"
        encoding = model.model_config.get(option, "utf8")
        outer_binary = self._binary
        self._binary = "binary" if encoding == "base64" else f"binary[{encoding}]"
        fields = {}
        for name, info in model.model_fields.items():
            json_name = info.validation_alias if self._is_payload else info.serialization_alias
            if not isinstance(json_name, str):  # it has no alias, or a choice or path of them
                json_name = name
            fields[json_name] = self._pydantic_field(model, name, info, depth + 1)
        self._binary = outer_binary
        struct = self._struct(fields, depth)
        if self._is_payload and depth == 0:  # a column with such a name is in use, and must keep it
            for key in chain.from_iterable(map(_alias_keys, model.model_fields.values())):
                self.fields.setdefault(key, Field(None, has_default=True))
            validators = model.__pydantic_decorators__.model_validators.values()
            self.parses_raw_rows |= any(validator.info.mode != "after" for validator in validators)
        return struct

    def _pydantic_field(self, model: Any, name: str, info: Any, depth: int) -> Field:
        field = self.read(info.annotation, depth)._replace(has_default=not info.is_required())
        if _has_own_conversion(model, name, info, self._is_payload):  # its JSON need not match its hint
            return Field(None)
        if any(type(item).__name__ == "EncodedBytes" for item in info.metadata):  # such as `Base64Bytes`
            return field._replace(type="binary")
        return field

    def _struct(self, fields: dict[str, Field], depth: int) -> ColumnType:
        if depth == 0:
            for name, field in fields.items():  # the classes of a union may give one name different types
                known = self.fields.get(name, field)
                is_same = known.type == field.type
                self.fields[name] = Field(
                    field.type if is_same else None, known.is_nullable or field.is_nullable, field.has_default
                )
        return {name: field.type for name, field in fields.items()}


def _alias_keys(info: Any) -> list[str]:
    """Return the keys from which a pydantic field with `AliasChoices` or `AliasPath` may be read."""
    choices = getattr(info.validation_alias, "choices", [info.validation_alias])
    keys = [getattr(choice, "path", [choice])[0] for choice in choices]
    return [key for key in keys if isinstance(key, str)]


def _has_own_conversion(model: Any, name: str, info: Any, is_payload: bool) -> bool:
    """Whether a pydantic field has a validator that parses the raw value, or a serializer that replaces the value."""
    decorators = model.__pydantic_decorators__
    markers: tuple[str, ...]
    if is_payload:
        markers = ("BeforeValidator", "WrapValidator", "PlainValidator", "Json")
        hook_tables = [decorators.field_validators, decorators.model_validators, decorators.validators]
    else:
        markers = ("Serializer",)
        hook_tables = [decorators.field_serializers, decorators.model_serializers]
    # A marker may be at any depth of the hint, and the hint's text shows all depths.
    hint_text = repr([info.metadata, info.annotation])
    if any(marker in hint_text for marker in markers):
        return True
    for hooks in hook_tables:
        for hook in hooks.values():
            hooked_fields = getattr(hook.info, "fields", ["*"])  # a model's own hook covers every field
            if hook.info.mode != "after" and (name in hooked_fields or "*" in hooked_fields):
                return True
    return False


class FunctionColumns(msgspec.Struct):
    """The column types that a server reports for one function.

    Attributes:
        takes: The kind of its parameter, if that matters to a source: `arrow` or `pandas` for a table, `text`, or
            `json`.
        returns: The kind of its result, if that matters to a sink: `table`, which includes arrays, or `named tuple`.
    """

    payload: dict[str, Field] = {}
    result: Any = None
    nested: dict[str, dict[str, Field]] = {}
    """The fields of each field of the payload that is a class. The sources of a `Merge` need them."""
    takes: str = ""
    returns: str = ""
    raw_rows: list[str] = []
    """The classes for which `parses_raw_rows` holds: the keys of `nested`, and "" for the payload's own."""
