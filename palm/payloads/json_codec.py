"""JSON payloads for all types that msgspec supports, such as dataclasses, Structs, lists, numbers and dates.

Values are validated against their type hint when they are encoded, in the same way as when they are decoded. An invalid
value therefore causes an error in the function that produced it, and not in a later stage of the pipeline. If the
decoded value equals the original, nothing was lost and no other check is needed. That is the usual case, and runs in C.
"""

from __future__ import annotations

import copy
import math
import os
import re
from base64 import b64encode
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import fields, is_dataclass
from decimal import Decimal
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Callable, TypedDict, Union, get_args, get_origin, get_type_hints

import msgspec
import msgspec.inspect

from palm.payloads import marks
from palm.payloads.flat_types import compile_checks, dataclass_fields, flat_type, is_vector
from palm.payloads.json_times import NEEDS_TRUNCATION, truncate_times
from palm.payloads.lost_types import OnConverted, lost_type_of
from palm.payloads.numpy_codec import holds_array
from palm.payloads.pydantic.codec import is_model, model_encoder, wants_pydantic
from palm.payloads.values import BadPayload, Role, ValueCodec, check_finite, exact_time, nested_hints, time_class

_SCALARS = frozenset((bool, int, float, str, type(None)))
_NEED_NO_PREPARING = _SCALARS | {Decimal}
_SETS = frozenset((set, frozenset, Set))
_BINARY = (bytes, bytearray, memoryview)
_DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


def json_codec(hint: Any, name: str, role: Role, on_converted: OnConverted | None = None) -> ValueCodec:
    """Return the JSON codec for a type hint. Raises TypeError if the hint contains a type that JSON cannot
    represent. `on_converted` receives only dicts, because the hint describes the fields of any other row.
    """
    try:
        read = msgspec.json.Decoder(hint, dec_hook=_read_time).decode
        info = msgspec.inspect.type_info(hint)
        unsupported = _unsupported_type(info)
    except TypeError as error:
        raise TypeError(f"msgspec cannot represent {name} in JSON: {error}") from error
    if unsupported is not None:
        raise TypeError(f"msgspec cannot represent {getattr(unsupported, '__name__', unsupported)} in JSON")

    # Find out once which corrections this hint needs, so that each message pays only for those.
    parts = list(nested_hints(hint, into_records=True))
    classes = [part for part in parts if isinstance(part, type)]
    has_bytes = any(kind in _BINARY for kind in classes)
    schema = {}
    if has_bytes:  # the schema says where in a payload they are
        schema = msgspec.json.schema(hint, schema_hook=lambda kind: {"type": "string"})
    has_times = any(map(time_class, classes))
    has_classes = any(map(_field_names, classes))
    classes_with_defaults = [kind for kind in classes if _class_defaults(kind)]
    # In the usual case, only the row itself has defaults, and counting its fields shows whether one is missing.
    is_row = classes_with_defaults == [hint] and not _is_recursive(hint)
    row_defaults = {}
    row_field_count = 0
    if is_row:
        row_defaults = _class_defaults(hint)
        row_field_count = len(_field_names(hint))
    # Equality proves nothing about bytes, which need a mark, or about a default that is missing from an instance.
    can_compare = not has_bytes and (is_row or not classes_with_defaults)
    if role == "key":  # its sets must be sorted
        can_compare &= _SETS.isdisjoint([*classes, *map(get_origin, parts)])
    # The copy of a `dict[str, Decimal]` is equal, but the hint names no column.
    is_typed_mapping = _is_mapping(hint) and any(map(lost_type_of, classes))
    scalar_class = hint if hint in (bool, int) else None

    def decode_plainly(payload: bytes) -> Any:
        try:
            return read(payload)
        except _DECODE_ERRORS as error:
            raise BadPayload(_describe_error(error)) from None

    def decode(payload: bytes) -> Any:
        try:
            if has_times and NEEDS_TRUNCATION.search(payload):
                payload = marks.write_marked(truncate_times(marks.parse_marked(payload), info))
            if has_bytes and payload.find(marks.UTF8) >= 0:
                payload = _with_base64(payload, schema)
            value = read(payload)
        except _DECODE_ERRORS as error:
            raise BadPayload(_describe_error(error)) from None
        if is_row:
            given = value.__dict__
            if len(given) < row_field_count:
                given.update(row_defaults | given)
        elif classes_with_defaults:
            _set_defaults(value)
        return value

    def encode(value: Any) -> bytes:
        if type(value) is scalar_class:
            return _write_plain(value)
        if can_compare:
            try:
                raw = _write_plain(value)
                if read(raw) == value and (not is_row or len(value.__dict__) == row_field_count):
                    if has_classes and raw.find(b"null") >= 0:  # NaN may be in a field that the class does not compare
                        check_finite(value)
                    if is_typed_mapping and on_converted is not None:
                        on_converted(value)
                    return raw
            except Exception:  # comparing arbitrary values may raise anything; the code below finds the cause
                pass
        # Python treats True == 1 and 3.0 == 3, but JSON validation does not, so convert to the hinted type.
        if type(value) is bool and hint in (int, float):
            value = int(value)
        elif hint in (bool, int) and isinstance(value, int | float) and math.isfinite(value) and value == hint(value):
            value = hint(value)
        raw = _encode_with_checks(value, role)
        try:  # decode it as the receiver will, only to validate it
            if has_bytes and marks.UTF8 in raw:
                read(_with_base64(raw, schema))
            else:
                read(raw)
        except msgspec.DecodeError as error:
            raise TypeError(_describe_error(error)) from None
        if on_converted is not None and isinstance(value, dict):
            on_converted(value)
        return raw

    def decoder_for(payloads: Sequence[bytes]) -> Callable[[bytes], Any]:
        has_text_as_bytes = has_bytes and marks.UTF8 in b"".join(payloads)  # much faster than a search in each
        if has_times or classes_with_defaults or has_text_as_bytes:
            return decode
        return read

    fastest_encode = _flat_encoder(hint, encode) or _vector_encoder(hint, encode) or encode
    if has_times or has_bytes or classes_with_defaults:
        return ValueCodec(name, decode, fastest_encode, decoder_for)
    return ValueCodec(name, decode_plainly, fastest_encode, decoder_for)


def _is_mapping(hint: Any) -> bool:
    """Whether the hint is a mapping such as `dict[str, int]`, or a union or an annotated form of one."""
    origin = get_origin(hint)
    if origin in (Union, UnionType, Annotated):
        return any(map(_is_mapping, get_args(hint)))
    return isinstance(origin, type) and issubclass(origin, Mapping)


def _is_recursive(kind: Any) -> bool:
    return any(kind in nested_hints(field_hint) for field_hint in get_type_hints(kind).values())


_FLAT_ENCODER = """
def generated(record):
    if type(record) is hint:
        try:
            {extractions}
            if {checks}:
                return write(Row({values}))
        except (AttributeError, ValueError):
            pass
    return encode_any(record)
"""


def _flat_encoder(hint: Any, encode_any: Callable[[Any], bytes]) -> Callable[[Any], bytes] | None:
    """Return a fast encoder for a flat dataclass.

    A value whose fields pass their checks is valid, so it need not be decoded again. Any other goes to `encode_any`.
    """
    flat_fields = dataclass_fields(hint)
    if not flat_fields:
        return None
    row_class = msgspec.defstruct("Row", list(flat_fields), gc=False)
    scope = {"hint": hint, "write": _write_plain, "encode_any": encode_any, "Row": row_class}
    encode: Callable[[Any], bytes] = compile_checks(_FLAT_ENCODER, flat_fields, scope)
    return encode


def _vector_encoder(hint: Any, encode_any: Callable[[Any], bytes]) -> Callable[[Any], bytes] | None:
    """Return a fast encoder for a list of floats, which take longer to parse again than to write."""
    flat = flat_type(hint)
    if flat is None or flat.item is None or flat.item.cls is not float:
        return None

    def encode(value: Any) -> bytes:
        return _write_plain(value) if is_vector(value) else encode_any(value)

    return encode


def object_decoder(hints: Mapping[str, Any], required: Collection[str]) -> Callable[[bytes], Any] | None:
    """Return a function that decodes all members of a JSON object at once, if their hints run no user code.

    It returns a dict in the payload's order, or None if each member needs its own codec, if only to word an error.
    """
    types = [flat_type(hint) for hint in hints.values() if hint not in (Any, dict, list)]
    if None in types or any(name.startswith("_") for name in hints):
        return None
    has_times = any(found and time_class(found.scalar_class) for found in types)
    # Only a TypedDict keeps the order of the keys, and only a Struct refuses unknown ones.
    read = msgspec.json.Decoder(TypedDict("Members", dict(hints), total=False)).decode  # type: ignore[operator]  # made at run time
    keys: list[Any] = [(name, msgspec.Raw) if name in required else (name, msgspec.Raw, None) for name in hints]
    keys_class = msgspec.defstruct("Keys", keys, kw_only=True, forbid_unknown_fields=True, gc=False)
    check_keys = msgspec.json.Decoder(keys_class).decode

    def decode(payload: bytes) -> Any:
        if marks.TAB in payload or has_times and NEEDS_TRUNCATION.search(payload):
            return None
        try:
            check_keys(payload)
            return read(payload)
        except _DECODE_ERRORS:
            return None

    return decode


def encode_marked(value: Any, role: Role = "argument", on_converted: OnConverted | None = None) -> bytes:
    """Encode a value without a hint as JSON. Raises TypeError for an unsupported type, and ValueError for a value that
    JSON would change, such as NaN.
    """
    if type(value) is dict and _SCALARS.issuperset(map(type, value.values())) or type(value) is list:
        try:
            raw = _write_plain(value)
            if is_vector(value) or _read_plain(raw) == value:
                return raw
        except Exception:  # as in `json_codec`
            pass
    raw = _encode_with_checks(value, role)
    if on_converted is not None:
        on_converted(value)
    return raw


def encode_json(value: Any) -> bytes:
    """Encode a value as `encode_marked` does, but without marks, so that equal values have equal bytes."""
    return marks.remove_marks(encode_marked(value, "value"))


def _encode_with_checks(value: Any, role: Role) -> bytes:
    try:
        prepared = _prepare(value, role)
        raw = _ENCODER.encode(prepared)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise TypeError(f"{type(value).__name__} cannot be encoded as JSON: {error}") from None
    if raw.find(b"null") >= 0:
        check_finite(prepared, _to_encodable)
    return raw


def _prepare(value: Any, role: Role) -> Any:
    """Return a copy of the value in which everything is replaced that msgspec would write wrongly or incompletely."""
    kind: Any = type(value)
    if kind in _SCALARS:
        return value
    if names := _field_names(kind):
        return _prepare_object(value, names, role)
    if time_class(kind):
        return exact_time(value) or value
    if isinstance(value, dict):
        if len(set(map(type, value))) > 1 and len(_read_plain(_ENCODER.encode(dict.fromkeys(value)))) < len(value):
            raise ValueError("two keys of a dict would become the same string: use keys of one type")
        if role == "argument" and type(next(iter(value), None)) is bytes and set(map(type, value)) == {bytes}:
            pairs = (b":".join(_encode_with_checks(part, role) for part in pair) for pair in value.items())
            return msgspec.Raw(b"{%b}" % b",".join(pairs))  # msgspec cannot write a key with a mark
        return {key: item if type(item) in _NEED_NO_PREPARING else _prepare(item, role) for key, item in value.items()}
    if role == "key" and isinstance(value, set | frozenset):  # each process orders a set of strings differently
        items = [_prepare(item, role) for item in value]
        return sorted(items, key=lambda item: (len(raw := _ENCODER.encode(item)), raw))
    if isinstance(value, list | tuple | set | frozenset):
        if _SCALARS.issuperset(map(type, value)):
            return value
        return [_prepare(item, role) for item in value]
    if isinstance(value, _BINARY) and value:
        return msgspec.Raw(b'"%b"%b' % (b64encode(value), marks.BASE64))
    if is_model(value):
        return msgspec.Raw(model_encoder(kind, role)(value))
    return value


def _prepare_object(value: Any, names: tuple[str, ...], role: Role) -> Any:
    if _is_for_pydantic(value.__class__):  # msgspec would ignore its aliases and serializers
        return msgspec.Raw(model_encoder(value.__class__, role)(value))
    if not isinstance(value, msgspec.Struct):
        return {
            name: item if type(item) in _SCALARS else _prepare(item, role)
            for name in names
            if (item := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET
        }
    value = copy.copy(value)  # a Struct has options, such as a tag and other names for its fields
    for name in names:
        msgspec.structs.force_setattr(value, name, _prepare(getattr(value, name), role))
    return value


def _to_encodable(value: Any) -> Any:
    """Convert a value that msgspec cannot encode directly into one that it can.

    The supported values are subclasses of numbers, strings and times, numpy scalars, arrays and tensors.
    """
    if isinstance(value, float):
        return float(value)
    if isinstance(value, int):
        return int(value)
    if isinstance(value, str):
        return str.__str__(value)  # `str(value)` may return the subclass again
    if kind := time_class(value.__class__):
        if kind.__name__ == "timedelta":
            return kind(value.days, value.seconds, value.microseconds)
        return value.isoformat().replace("+00:00", "Z")
    if (holds_array(value) or type(value).__module__.partition(".")[0] == "numpy") and hasattr(value, "tolist"):
        if getattr(getattr(value, "dtype", None), "str", "").endswith(("[ns]", "[ps]", "[fs]", "[as]")):
            raise TypeError(f"{value.dtype} would become a plain integer: convert it to microseconds")
        return value.tolist()
    if isinstance(value, msgspec.Raw):  # only `check_finite` asks, and this part has been checked as it was encoded
        return None
    if isinstance(value, os.PathLike):
        raise TypeError("a path is ambiguous, so send str(path) for its name, or path.read_bytes() for its content")
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


_ENCODER = msgspec.json.Encoder(enc_hook=_to_encodable)
_write_plain = msgspec.json.Encoder().encode
_read_plain = msgspec.json.Decoder().decode


def _describe_error(error: Exception) -> str:
    """Return the text of a msgspec error without the value that it quotes for an enum, a literal or a tag."""
    return re.sub(r"(?s)^(Invalid (?:enum )?value) .*?( - at `[^`]*`(?: in `[^`]*`)?)?$", r"\1\2", str(error))


def _with_base64(payload: bytes, schema: marks.Json) -> bytes:
    """Convert the bytes that pydantic has written as text to base64, if the schema has bytes in their position."""
    root = [marks.parse_marked(payload)]
    for container, key, members in marks.typed_positions(root, schema):
        if marks.mark_of(container[key]) == marks.UTF8 and any("contentEncoding" in member for member in members):
            container[key] = container[key].encode()
    return marks.write_marked(root[0])


@lru_cache(maxsize=256)
def _is_for_pydantic(kind: type) -> bool:
    try:
        return is_dataclass(kind) and wants_pydantic(kind)
    except NameError:  # no receiver can have this class as its hint
        return False


@lru_cache(maxsize=256)
def _field_names(kind: Any) -> tuple[str, ...]:
    """Return the fields that msgspec writes for a dataclass, Struct or attrs class, and none for any other class."""
    if is_dataclass(kind):
        return tuple(field.name for field in fields(kind))
    attributes = tuple(item.name for item in getattr(kind, "__attrs_attrs__", ()) if not item.name.startswith("_"))
    return getattr(kind, "__struct_fields__", attributes)


@lru_cache(maxsize=256)
def _class_defaults(kind: Any) -> dict[str, Any]:
    """Return the defaults that a dataclass keeps as class attributes."""
    if not is_dataclass(kind):
        return {}
    absent = object()
    return {field.name: field.default for field in fields(kind) if getattr(kind, field.name, absent) is field.default}


def _set_defaults(value: Any) -> None:
    """Store the defaults of decoded dataclasses in the instances, as `__init__` does. msgspec leaves them on the class,
    where neither its own encoder nor `vars` finds them.
    """
    pending = [value]
    while pending:
        value = pending.pop()
        kind: Any = type(value)
        for name, default in _class_defaults(kind).items():
            vars(value).setdefault(name, default)
        children: Iterable[Any]
        if isinstance(value, dict):
            children = value.values()
        elif isinstance(value, list | tuple | set | frozenset):
            children = value
        else:
            children = [getattr(value, name, None) for name in _field_names(kind)]
        pending += [child for child in children if type(child) not in _SCALARS]


def _read_time(kind: Any, value: Any) -> Any:
    """Decode the simulator's `date` and `datetime`, and pandas' `Timestamp` and `Timedelta`."""
    time = msgspec.convert(value, time_class(kind))
    if kind.__module__ == "datetime":
        return time
    if hasattr(time, "tzinfo"):  # a `Timestamp` parses the text itself, and so keeps its nanoseconds
        return kind(value)
    return kind(time)


def _unsupported_type(info: Any) -> Any:
    """Search the type described by `info` for a nested type that JSON cannot represent. Return that nested type, or
    None if there is none.
    """
    pending = [info]
    seen = set[int]()
    while pending:
        node = pending.pop()
        if isinstance(node, msgspec.inspect.CustomType):
            if not (time_class(node.cls) and node.cls.__module__.partition(".")[0] in ("datetime", "pandas")):
                return node.cls
        elif isinstance(node, list | tuple):
            pending += node
        elif isinstance(node, msgspec.Struct) and id(node) not in seen:  # types may be recursive
            seen.add(id(node))
            pending += [getattr(node, name) for name in node.__struct_fields__]
    return None
