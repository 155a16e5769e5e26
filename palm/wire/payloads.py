"""Chooses how to encode a function's arguments and results, based on its type hints.

If the type hint is `bytes` or is missing, the payload is passed as raw bytes. A `str` is encoded as UTF-8 text.
Protobuf messages use their own wire format. Every other type that msgspec supports (dataclasses, Structs, dict, list,
int, float, ...) is encoded as JSON. Pickle is never chosen on the basis of a type hint. Returning None or being a
generator changes how many results a function produces, but not how each result is encoded. Those two cases are
therefore handled outside this module.
"""

from __future__ import annotations

import collections.abc
import pickle
import sys
import types
import typing
from collections.abc import Callable
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from functools import lru_cache, partial, reduce
from itertools import islice
from operator import or_
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec
from google.protobuf.message import DecodeError, Message

from palm.core.windows import WindowResult
from palm.wire.declared import StringForm
from palm.wire.json_payloads import encode_json, json_codec
from palm.wire.numpy_payloads import array_codec, holds_array, is_array
from palm.wire.pydantic_payloads import encode_model, is_model, pydantic_check, pydantic_codec, wants_pydantic
from palm.wire.table_payloads import is_table, table_codec
from palm.wire.values import BadPayload, ValueCodec, nested_hints

__all__ = [
    "BadPayload",
    "CodecName",
    "JsonOrBytes",
    "ValueCodec",
    "allows_none",
    "codec_of",
    "describe_hint",
    "encode_value",
    "form_of",
    "form_of_value",
    "is_iterator_hint",
    "is_json",
    "items_hint",
    "json_codec_of",
    "remove_from_union",
    "resolve_alias",
    "result_hint",
    "split_named_outputs",
    "unwrap_hint",
]

CodecName = Literal["bytes", "text", "json", "pickle"]

_RAW_HINTS = (Any, object, bytes, types.NoneType, type(None))
_ALIAS: Any = getattr(typing, "TypeAliasType", ())
_SAMPLE_SIZE = 32
_ITERATOR_TYPES = (
    collections.abc.Iterator,
    collections.abc.Generator,
    collections.abc.Iterable,
    collections.abc.AsyncIterator,
    collections.abc.AsyncGenerator,
    collections.abc.AsyncIterable,
)


class JsonOrBytes:
    """The type hint that PALM assumes for the result of an `rpc` method that has no return hint."""


def codec_of(hint: Any, codec_name: CodecName | None = None) -> ValueCodec | None:
    """Return the codec for a type hint, or None for raw bytes. Raises TypeError if no codec supports the hint."""
    hint = resolve_alias(hint)
    if codec_name == "bytes":
        return None
    if codec_name == "text":
        return TEXT
    if codec_name == "pickle":
        return PICKLE
    if codec_name == "json":
        return json_codec_of(Any if hint is bytes or hint is None else hint)
    value = unwrap_hint(remove_from_union(hint, types.NoneType))
    if value is None or value in _RAW_HINTS or _mentions_bytes(value):
        return _with_constraints(BYTES, hint) if value is bytes and value is not hint else None
    if value is JsonOrBytes:
        return _JSON_OR_BYTES
    if value is str:
        return _with_constraints(TEXT, hint)
    if isinstance(value, type) and issubclass(value, Message):
        return _protobuf(value)
    if value in (bytearray, memoryview):
        raise TypeError(f"a payload cannot be a {value.__name__}")
    if is_array(value):
        return array_codec(value)
    if is_table(value):
        return table_codec(value)
    return json_codec_of(hint)  # the full hint, since JSON can represent None


def encode_value(value: Any) -> bytes:
    """Encode a value according to its runtime type. Raises TypeError or ValueError if no codec supports it."""
    if isinstance(value, bytes):
        return value
    if value is None:
        raise TypeError("None cannot be a payload; to send JSON null, use b'null'")
    if isinstance(value, str) and not isinstance(value, Enum):
        return value.encode()
    if isinstance(value, Message):
        return value.SerializeToString()
    if isinstance(value, bytearray | memoryview):
        raise TypeError(f"a payload cannot be a {type(value).__name__}: convert it to bytes")
    if holds_array(value):
        return array_codec().encode(value)
    if is_model(value):
        return encode_model(value)
    if is_table(type(value)):
        return table_codec(type(value)).encode(value)
    with suppress(RecursionError):  # `encode_json` reports a value that contains itself
        if "pydantic" in sys.modules and _has_pydantic_dataclass(value):
            value = _encode_pydantic_dataclasses(value)
    return encode_json(value)


def _has_pydantic_dataclass(value: Any) -> bool | None:
    """Whether `value` is or contains a dataclass that the receiver will decode with pydantic. Returns None if that
    cannot be determined, because the value consists only of None and empty containers.

    For speed, this function does not check every item. In a list, it stops at the first item that gives a definite True
    or False. In a dict or tuple, it checks only the first few items.
    """
    kind: Any = type(value)
    if kind is list:
        return next((answer for answer in map(_has_pydantic_dataclass, value) if answer is not None), None)
    if kind is dict or kind is tuple:
        answers = set(map(_has_pydantic_dataclass, islice(value.values() if kind is dict else value, _SAMPLE_SIZE)))
        return True in answers or (False if False in answers else None)
    return None if value is None else _is_pydantic_dataclass(kind)


def _encode_pydantic_dataclasses(value: Any) -> Any:
    """Find the dataclasses in `value` that the receiver will decode with pydantic. Replace each of those dataclasses
    with its JSON encoding, as produced by pydantic.

    msgspec cannot encode these dataclasses, because msgspec writes bytes fields and field aliases differently from
    pydantic.
    """
    kind: Any = type(value)
    if kind is list or kind is tuple:
        return list(map(_encode_pydantic_dataclasses, value))
    if kind is dict:
        return {key: _encode_pydantic_dataclasses(item) for key, item in value.items()}
    return msgspec.Raw(encode_model(value)) if _is_pydantic_dataclass(kind) else value


@lru_cache(maxsize=256)
def _is_pydantic_dataclass(kind: type) -> bool:
    try:
        return is_dataclass(kind) and wants_pydantic(kind)
    except NameError:  # no receiver can have this class as its hint
        return False


def is_json(hint: Any, codec_name: CodecName | None = None) -> bool:
    """Whether values with this type hint are encoded as JSON."""
    if codec_name is not None:
        return codec_name == "json"
    value = unwrap_hint(remove_from_union(resolve_alias(hint), types.NoneType))
    if value is None or value in _RAW_HINTS or _mentions_bytes(value) or value is str:
        return False
    return not (is_array(value) or is_table(value) or isinstance(value, type) and issubclass(value, Message))


def allows_none(hint: Any) -> bool:
    """Whether the hint is `NoneType` or a union with None."""
    return types.NoneType in _members(hint)


def form_of(hint: Any, codec_name: CodecName | None = None) -> StringForm:
    """Return whether a string value with this type hint is encoded as plain text or as JSON."""
    if codec_name is not None:
        return (
            StringForm.TEXT
            if codec_name == "text"
            else StringForm.QUOTED
            if codec_name == "json" and hint is str
            else StringForm.OTHER
        )
    members = [item for item in _members(hint) if item is not types.NoneType]
    if not members or bytes in members:
        return StringForm.OTHER
    if JsonOrBytes in members:
        return StringForm.UNION
    if str in members:
        return StringForm.TEXT if len(members) == 1 else StringForm.UNION
    return StringForm.QUOTED if all(map(_is_quoted, members)) else StringForm.OTHER


def form_of_value(value: object, payload: bytes) -> StringForm:
    """Return whether `payload` holds a string as plain text or as JSON. `payload` must be the result of
    `encode_value(value)`.
    """
    if isinstance(value, str) and not isinstance(value, Enum):
        return StringForm.TEXT
    return (
        StringForm.QUOTED if payload.startswith(b'"') and not isinstance(value, bytes | Message) else StringForm.OTHER
    )


def _members(hint: Any) -> list[Any]:
    hint = unwrap_hint(hint)
    is_union = get_origin(hint) in (Union, types.UnionType)
    return [member for item in get_args(hint) for member in _members(item)] if is_union else [hint]


def _is_quoted(hint: Any) -> bool:
    if get_origin(hint) is Literal:
        return all(isinstance(item, str) for item in get_args(hint))
    if isinstance(hint, typing.NewType):
        return _is_quoted(hint.__supertype__)
    if not isinstance(hint, type):
        return False
    if issubclass(hint, Enum):
        return all(isinstance(item.value, str) for item in hint)
    # Compare modules rather than classes, because the simulator substitutes its own date types.
    return issubclass(hint, str) or hint.__module__ in ("datetime", "uuid")


def is_iterator_hint(hint: Any) -> bool:
    """Whether this return hint, such as `Iterator[str]`, means that the function yields several results."""
    return get_origin(hint) in _ITERATOR_TYPES


def result_hint(hint: Any) -> Any:
    """Return the type hint of a single result of a function: for example, `str` for the return hint `Iterator[str]`."""
    return (get_args(hint) or (None,))[0] if is_iterator_hint(hint) else hint


def items_hint(hint: Any) -> list[Any] | None:
    """Return the type hints of a sequence's items, or None if the hint is not a sequence type.

    For example, the result is `[str]` for `list[str]`, and `[str, int]` for `tuple[str, int]`.
    """
    value = unwrap_hint(hint)
    arguments = get_args(value)
    if get_origin(value) is tuple and arguments[1:] != (...,):
        return list(arguments) or None
    if get_origin(value) in (list, tuple, collections.abc.Sequence, collections.abc.Iterable) and arguments:
        return [arguments[0]]
    return None


def split_named_outputs(hint: Any) -> tuple[list[tuple[tuple[str, ...], Any]], Any]:
    """Split a return type hint into its named outputs and the remaining members of the union.

    A named output is a `(name, value)` pair, hinted as for example `tuple[str, int]` or `tuple[Literal["even"], int]`.
    For each named output, this function returns the allowed names (an empty tuple if any name is allowed) and the type
    hint of the value.
    """
    pairs: list[tuple[tuple[str, ...], Any]] = []
    rest: list[Any] = []
    for item in get_args(hint) if get_origin(hint) in (Union, types.UnionType) else [hint]:
        name, *values = get_args(item) if get_origin(item) is tuple else (None,)
        if len(values) == 1 and (name is str or get_origin(name) is Literal):
            pairs.append((() if name is str else get_args(name), values[0]))
        else:
            rest.append(item)
    return pairs, reduce(or_, rest) if rest else None


def remove_from_union(hint: Any, kind: type) -> Any:
    """Remove the type `kind` and its subclasses from a union type hint. For example, `X | kind` becomes `X`."""
    if get_origin(hint) not in (Union, types.UnionType):
        return hint
    others = [item for item in get_args(hint) if not (isinstance(item, type) and issubclass(item, kind))]
    return reduce(or_, others) if others else hint


def resolve_alias(hint: Any) -> Any:
    """Resolve aliases made with Python 3.12's `type` statement, such as numpy's `NDArray[...]`."""
    while isinstance(alias := get_origin(hint) or hint, _ALIAS):
        hint = alias.__value__[get_args(hint)] if get_args(hint) else alias.__value__
    return hint


def unwrap_hint(hint: Any) -> Any:
    """Resolve type aliases and strip `Annotated`."""
    while get_origin(hint := resolve_alias(hint)) is Annotated:
        hint = get_args(hint)[0]
    return hint


def _mentions_bytes(hint: Any) -> bool:
    """Whether `bytes` is a direct argument of the type hint, as in `bytes | None` or `tuple[str, bytes]`.

    The hints `dict[str, bytes]` and `WindowResult[str, bytes]` do not count as containing raw bytes, because values of
    those two types are encoded entirely as JSON.
    """
    return bytes in map(unwrap_hint, get_args(hint)) and get_origin(hint) not in (dict, WindowResult)


def _encode_bytes(value: Any) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError(f"expected bytes, got {type(value).__name__}")
    return value


def _decode_text(payload: bytes) -> str:
    try:
        return payload.decode()
    except UnicodeDecodeError as error:
        raise BadPayload(f"byte {error.start} is not UTF-8") from error


def _encode_text(value: Any) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"expected str, got {type(value).__name__}")
    return value.encode()


def _decode_pickle(payload: bytes) -> Any:
    try:
        return pickle.loads(payload)
    except Exception as error:  # unpickling can raise any exception
        is_missing_class = isinstance(error, ImportError | AttributeError)  # other errors may quote the payload
        raise BadPayload(f"{type(error).__name__}: {error if is_missing_class else 'cannot unpickle it'}") from None


def _decode_json_or_bytes(payload: bytes) -> Any:
    try:
        return msgspec.json.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return payload


def _encode_json_or_bytes(value: Any) -> bytes:
    if isinstance(value, bytes | bytearray | memoryview):
        if not isinstance(_decode_json_or_bytes(bytes(value)), bytes):
            raise TypeError("the caller would decode these bytes as JSON: give the method the type hint -> bytes")
        return bytes(value)
    if holds_array(value) or is_table(type(value)) or isinstance(value, Message):
        raise TypeError(f"a result of type {type(value).__name__} needs a return type hint on the method")
    return encode_json(value)


_JSON_OR_BYTES = ValueCodec("usable without a type hint", _decode_json_or_bytes, _encode_json_or_bytes)
BYTES = ValueCodec("bytes", bytes, _encode_bytes)
TEXT = ValueCodec("str", _decode_text, _encode_text)
PICKLE = ValueCodec("pickle", _decode_pickle, pickle.dumps)


def json_codec_of(hint: Any) -> ValueCodec:
    """Return a JSON codec for a type hint, even if the hint is `str` or `bytes`. Raises TypeError if JSON cannot
    represent the type.
    """
    try:
        make = pydantic_codec if wants_pydantic(hint) else json_codec
        return make(hint, describe_hint(hint))
    except NameError as error:  # an unresolvable hint on a field
        raise TypeError(f"the type hints in {describe_hint(hint)} cannot be resolved: {error}") from error


def _with_constraints(codec: ValueCodec, hint: Any) -> ValueCodec | None:
    """Wrap a codec so that it checks the constraints in a type hint, such as `Annotated[str,
    msgspec.Meta(min_length=1)]`.

    Returns None for raw bytes without constraints, which need no codec.
    """
    check: Callable[[Any], Any]
    if wants_pydantic(hint):
        check = pydantic_check(hint)
    elif any(isinstance(item, msgspec.Meta) for item in nested_hints(hint)):
        check = partial(msgspec.convert, type=hint)
    else:
        return None if codec is BYTES else codec

    def decode(payload: bytes) -> Any:
        value = codec.decode(payload)
        try:
            return check(value)
        except ValueError as error:
            raise BadPayload(str(error)) from error

    def encode(value: Any) -> bytes:
        codec.encode(value)  # reject the wrong type before `check` can coerce it
        return codec.encode(check(value))

    return ValueCodec(codec.kind, decode, encode)


def _protobuf(kind: type[Message]) -> ValueCodec:
    def decode(payload: bytes) -> Message:
        try:
            return kind.FromString(payload)
        except DecodeError as error:
            raise BadPayload(f"the payload is not valid protobuf: {error}") from error

    def encode(value: Any) -> bytes:
        if not isinstance(value, kind):
            raise TypeError(f"expected {kind.__name__}, got {type(value).__name__}")
        return value.SerializeToString()

    return ValueCodec(kind.__name__, decode, encode)


def describe_hint(hint: Any) -> str:
    return hint.__name__ if isinstance(hint, type) and not get_args(hint) else str(hint).replace("typing.", "")
