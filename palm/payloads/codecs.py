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
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass, replace
from enum import Enum
from functools import lru_cache, partial, reduce
from operator import methodcaller, or_
from typing import Annotated, Any, Literal, Union, cast, get_args, get_origin

import msgspec
from google.protobuf.message import DecodeError, Message

from palm.payloads.declared import StringForm
from palm.payloads.json_codec import encode_marked, json_codec
from palm.payloads.lost_types import OnConverted
from palm.payloads.marks import remove_marks
from palm.payloads.numpy_codec import array_codec, holds_array, is_array
from palm.payloads.pydantic.codec import (
    has_validators,
    holds_model,
    model_encoder,
    pydantic_check,
    pydantic_codec,
    wants_pydantic,
)
from palm.payloads.table_codec import is_table, table_codec
from palm.payloads.values import BadPayload, Role, ValueCodec, nested_hints

__all__ = [
    "TEXT",
    "BadPayload",
    "CodecName",
    "JsonOrBytes",
    "Role",
    "ValueCodec",
    "allows_none",
    "codec_of",
    "describe_hint",
    "encode_observed",
    "encode_value",
    "form_of",
    "form_of_value",
    "has_binary_format",
    "is_iterator_hint",
    "is_json",
    "items_hint",
    "json_codec_of",
    "remove_from_union",
    "resolve_alias",
    "result_hint",
    "split_named_outputs",
    "unwrap_hint",
    "without_validators",
]

CodecName = Literal["bytes", "text", "json", "pickle"]

_RAW_HINTS = (Any, object, bytes, types.NoneType, type(None))
_ALIAS: Any = getattr(typing, "TypeAliasType", ())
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


def codec_of(
    hint: Any, codec_name: CodecName | None = None, role: Role = "value", on_converted: OnConverted | None = None
) -> ValueCodec | None:
    """Return the codec for a type hint, or None for raw bytes. Raises TypeError if no codec supports the hint."""
    hint = resolve_alias(hint)
    if codec_name == "bytes":
        return None
    if codec_name == "text":
        return TEXT
    if codec_name == "pickle":
        return PICKLE
    if codec_name == "json":
        return json_codec_of(Any if hint is bytes or hint is None else hint, role, on_converted=on_converted)
    value = unwrap_hint(remove_from_union(hint, types.NoneType))
    if role == "result" and get_origin(value) is tuple and _mentions_bytes(value):
        return _json_unless_bytes(json_codec_of(hint, role))
    if value is None or value in _RAW_HINTS or _mentions_bytes(value):
        return _with_constraints(BYTES, hint, role) if value is bytes and value is not hint else None
    if value is JsonOrBytes:
        encode = partial(_encode_json_or_bytes, on_converted)
        return ValueCodec("usable without a type hint", _decode_json_or_bytes, encode)
    if value is str:
        return _with_constraints(TEXT, hint, role)
    if isinstance(value, type) and issubclass(value, Message):
        return _protobuf(value)
    if value in (bytearray, memoryview):
        raise TypeError(f"a payload cannot be a {value.__name__}")
    if is_array(value):
        return array_codec(value)
    if is_table(value):
        return table_codec(value)
    return json_codec_of(hint, role, on_converted=on_converted)  # the full hint, since JSON can represent None


def encode_value(value: Any) -> bytes:
    """Encode a value according to its runtime type. Raises TypeError or ValueError if no codec supports it."""
    kind: Any = type(value)
    return _encoder_of_class(kind)(value)


def encode_observed(on_converted: OnConverted, value: Any) -> bytes:
    """Encode a value as `encode_value` does, with an observer."""
    kind: Any = type(value)
    encode = _encoder_of_class(kind)
    return encode_marked(value, "argument", on_converted) if encode is encode_marked else encode(value)


@lru_cache(maxsize=256)
def _encoder_of_class(kind: Any) -> Callable[[Any], bytes]:
    if issubclass(kind, bytes):
        return _encode_bytes
    if kind is types.NoneType:
        raise TypeError(
            "None cannot be a payload: for a function without parameters, pass {} (enqueue needs no payload); "
            "to send JSON null, use b'null'"
        )
    if issubclass(kind, str) and not issubclass(kind, Enum):
        return str.encode
    if issubclass(kind, Message):
        return methodcaller("SerializeToString")
    if issubclass(kind, bytearray | memoryview):
        raise TypeError(f"a payload cannot be a {kind.__name__}: convert it to bytes")
    if hasattr(kind, "__dlpack__"):
        return array_codec().encode
    if hasattr(kind, "__pydantic_core_schema__"):
        return model_encoder(cast(Any, kind), "argument")
    return table_codec(kind).encode if is_table(kind) else encode_marked


def is_json(hint: Any, codec_name: CodecName | None = None) -> bool:
    """Whether values with this type hint are encoded as JSON."""
    if codec_name is not None:
        return codec_name == "json"
    value = unwrap_hint(remove_from_union(resolve_alias(hint), types.NoneType))
    if value is None or value in _RAW_HINTS or _mentions_bytes(value) or value is str:
        return False
    return not has_binary_format(value)


def has_binary_format(hint: Any) -> bool:
    """Whether the hint is an array, a table or a protobuf message, which cannot be a part of a JSON payload."""
    return is_array(hint) or is_table(hint) or isinstance(hint, type) and issubclass(hint, Message)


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

    A mapping or a generic class such as `WindowResult[str, bytes]` does not count, because it is encoded as JSON.
    """
    kind = get_origin(hint)
    is_object = isinstance(kind, type) and (issubclass(kind, (Mapping, msgspec.Struct)) or is_dataclass(kind))
    return bytes in map(unwrap_hint, get_args(hint)) and not is_object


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


def _encode_json_or_bytes(on_converted: OnConverted | None, value: Any) -> bytes:
    if isinstance(value, bytes | bytearray | memoryview):
        if not isinstance(_decode_json_or_bytes(bytes(value)), bytes):
            raise TypeError("the caller would decode these bytes as JSON: give the method the type hint -> bytes")
        return bytes(value)
    if holds_array(value) or is_table(type(value)) or isinstance(value, Message):
        raise TypeError(f"a result of type {type(value).__name__} needs a return type hint on the method")
    return encode_marked(value, "result", on_converted)


def _json_unless_bytes(codec: ValueCodec) -> ValueCodec:
    """Let a function whose return hint is a tuple with bytes also return a payload that it has encoded itself."""
    return replace(codec, encode=lambda value: value if type(value) is bytes else codec.encode(value))


BYTES = ValueCodec("bytes", bytes, _encode_bytes)
TEXT = ValueCodec("str", _decode_text, _encode_text)
PICKLE = ValueCodec("pickle", _decode_pickle, pickle.dumps)


def json_codec_of(
    hint: Any, role: Role = "value", constraint: Any = None, on_converted: OnConverted | None = None
) -> ValueCodec:
    """Return a JSON codec for a type hint, even if the hint is `str` or `bytes`. Raises TypeError if JSON cannot
    represent the type.

    `constraint` is a pydantic `Field` that is given outside the hint. Like a constraint in a TypedDict, it is checked
    after decoding, and does not change the encoding.
    """
    name, full_hint = describe_hint(hint), hint if constraint is None else Annotated[hint, constraint]
    try:
        if wants_pydantic(hint) or holds_model(hint):
            codec = pydantic_codec(full_hint, name, role)
        elif wants_pydantic(full_hint, anywhere=True):
            codec = _checked_afterwards(json_codec(hint, name, role, on_converted), full_hint)
        else:
            codec = json_codec(hint, name, role, on_converted)
    except NameError as error:  # an unresolvable hint on a field
        raise TypeError(f"the type hints in {name} cannot be resolved: {error}") from error
    codec = replace(codec, json_hint=hint)
    return replace(codec, encode=lambda value: remove_marks(codec.encode(value))) if role == "key" else codec


def _checked_afterwards(codec: ValueCodec, hint: Any) -> ValueCodec:
    """Add pydantic's constraints to a msgspec codec. A sender checks the decoded copy, because msgspec accepts more
    types of values than pydantic, such as arrays for lists.
    """
    decode = _validating(codec.decode, pydantic_check(hint, strict=False))
    if has_validators(hint):  # they must run only once, so they are left to the receiver
        return ValueCodec(codec.kind, decode, codec.encode)

    def encode(value: Any) -> bytes:
        decode(payload := codec.encode(value))
        return payload

    return ValueCodec(codec.kind, decode, encode)


def _with_constraints(codec: ValueCodec, hint: Any, role: Role) -> ValueCodec | None:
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

    def encode(value: Any) -> bytes:
        codec.encode(value)  # reject the wrong type before `check` can coerce it
        return codec.encode(check(value))

    is_left_to_server = role == "argument" and wants_pydantic(hint) and has_validators(hint)
    return ValueCodec(codec.kind, _validating(codec.decode, check), codec.encode if is_left_to_server else encode)


def _validating(decode: Callable[[bytes], Any], check: Callable[[Any], Any]) -> Callable[[bytes], Any]:
    def decode_and_check(payload: bytes) -> Any:
        try:
            return check(decode(payload))
        except ValueError as error:
            raise BadPayload(str(error)) from None

    return decode_and_check


def without_validators(hint: Any) -> Any:
    """Remove pydantic's validators from the scalar types in a hint, for a value that has already been through them."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        hooks = [type(item).__name__ for item in arguments[1:]]
        is_validated = any(hook.endswith("Validator") for hook in hooks)
        is_plain = arguments[0] in (str, int, float) and not any(hook.endswith("Serializer") for hook in hooks)
        # The empty `Field` keeps pydantic's encoding for the rest of the value.
        return Annotated[arguments[0], sys.modules["pydantic"].Field()] if is_validated and is_plain else hint
    if origin not in (list, tuple, dict, set, frozenset, Union, types.UnionType):
        return hint
    replaced = tuple(map(without_validators, arguments))
    return hint if replaced == arguments else (Union if origin is types.UnionType else origin)[replaced]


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
