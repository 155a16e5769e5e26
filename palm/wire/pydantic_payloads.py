"""JSON payloads for pydantic models and for values with pydantic constraints.

A value does not always survive a round trip through pydantic's JSON. Secrets are masked, a field can have different
aliases for encoding and decoding, and a union is decoded as the first member type that fits. To catch values that would
change in transit, each value is decoded again and compared with the original before it is sent. pydantic is imported
only if a type hint uses it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache
from typing import Any, get_args

import msgspec

from palm.wire.values import BadPayload, ValueCodec, check_finite, nested_hints

MAX_PROBLEMS = 10
"""The number of invalid fields that one error lists."""

_LIBRARIES = ("pydantic", "annotated_types")


class _UnreadableError(Exception):
    """Raised when a pydantic model fails to validate the JSON that was produced by serializing an instance of that
    model.
    """


def wants_pydantic(hint: Any) -> bool:
    """Whether the type hint contains a pydantic model or a pydantic constraint such as `Field(ge=1)`. Only pydantic's
    codec checks such constraints, and the other codecs would ignore them.
    """
    return any(map(_belongs_to_pydantic, nested_hints(hint)))


def is_model(value: object) -> bool:
    return hasattr(type(value), "__pydantic_core_schema__")


def pydantic_check(hint: Any) -> Callable[[Any], Any]:
    """Return a function that validates a Python value against the hint and raises ValueError if it does not match."""
    adapter = _adapter(hint)

    def check(value: Any) -> Any:
        try:
            return adapter.validate_python(value, strict=True)
        except ValueError as error:
            raise ValueError(describe_error(error)) from None

    return check


def pydantic_codec(hint: Any, name: str) -> ValueCodec:
    adapter, check = _adapter(hint), pydantic_check(hint)

    def decode(payload: bytes) -> Any:
        try:
            return adapter.validate_json(payload)
        except ValueError as error:
            raise BadPayload(describe_error(error)) from None

    def encode(value: Any, round_trip: bool = False) -> bytes:
        checked = check(value)
        raw: bytes = adapter.dump_json(checked, by_alias=True, round_trip=round_trip)
        if b"null" in raw:
            check_finite(adapter.dump_python(checked, mode="json", by_alias=True))
        try:
            if adapter.validate_json(raw) == checked:
                return raw
        except ValueError:
            pass  # perhaps a required field has a one-way alias
        data = msgspec.json.Decoder(float_hook=lambda text: msgspec.Raw(text)).decode(raw)
        aliased = msgspec.json.encode(data) if _add_aliases(checked, data) else raw
        try:
            decoded = adapter.validate_json(aliased)
        except ValueError:
            if round_trip:
                raise _UnreadableError from None
            try:  # the model may reject its own computed fields, or expect the text of a `Json` field
                return encode(value, round_trip=True)
            except _UnreadableError:
                return raw  # a receiver with this hint rejects it with a reason; one in another language may accept it
        if not _is_untyped(hint) or is_model(checked):
            _check_same(checked, decoded, "$")
        return aliased

    return ValueCodec(name, decode, encode)


def encode_model(value: object) -> bytes:
    """Encode a pydantic model, or a dataclass that the receiver will decode with pydantic, as JSON."""
    kind: Any = type(value)
    return _codec_of_class(kind).encode(value)


@lru_cache(maxsize=256)
def _codec_of_class(kind: type) -> ValueCodec:
    return pydantic_codec(kind, kind.__name__)


def _fields_of(value: object) -> dict[str, Any]:
    """Return a dict of the value's fields, keyed by name.

    Each field maps to its `FieldInfo` for a pydantic class, or to None for a plain dataclass. For any other value the
    dict is empty.
    """
    model_fields = getattr(type(value), "__pydantic_fields__", None) or getattr(type(value), "model_fields", None)
    return model_fields or (dict.fromkeys(item.name for item in fields(value)) if is_dataclass(value) else {})


def _add_aliases(value: Any, data: Any) -> bool:
    """Make sure that `data`, the JSON form of `value`, stores each field under its validation alias. The validation
    alias is the name that pydantic looks for when decoding.

    `data` is modified in place. Returns True if any field had to be added.
    """
    if getattr(value, "__pydantic_root_model__", False):
        return _add_aliases(value.root, data)
    if isinstance(value, dict) and isinstance(data, dict):
        value, data = list(value.values()), list(data.values())
    if isinstance(value, list | tuple) and isinstance(data, list):
        return any(list(map(_add_aliases, value, data)))
    is_changed = False
    for name, field in _fields_of(value).items() if isinstance(data, dict) else ():
        written_name = getattr(field, "serialization_alias", None) or name
        if written_name not in data:
            continue
        is_changed |= _add_aliases(getattr(value, name), data[written_name])
        read_alias = getattr(field, "validation_alias", None) or name
        choices = [item for item in getattr(read_alias, "choices", [read_alias]) if isinstance(item, str)]
        if choices and written_name not in choices and choices[0] not in data:
            ignores_extra = getattr(value, "model_config", {}).get("extra") in (None, "ignore")
            data[choices[0]] = data[written_name] if ignores_extra else data.pop(written_name)
            is_changed = True
    return is_changed


def _check_same(sent: Any, received: Any, path: str) -> None:
    """Raise ValueError if the decoded value `received` differs from the original value `sent`.

    Fields that the model's own serializers or validators may change are ignored.
    """
    if _fields_of(received) and isinstance(sent, type(received)):
        for name, field in _fields_of(received).items():
            if not _may_serialization_change(received, name, field) and not _may_validation_change(sent, name, field):
                _check_same(getattr(sent, name), getattr(received, name), f"{path}.{name}")
    elif isinstance(sent, list | tuple) and isinstance(received, list | tuple) and len(sent) == len(received):
        for index, (item, other) in enumerate(zip(sent, received, strict=True)):
            _check_same(item, other, f"{path}[{index}]")
    elif isinstance(sent, dict) and isinstance(received, dict) and sent.keys() == received.keys():
        for key in sent:
            _check_same(sent[key], received[key], f"{path}.{key}")
    elif type(sent) is type(received) and (_has_no_equality(type(sent)) or hasattr(sent, "__array__")):
        return  # a custom type that cannot be compared
    elif sent != received and not _is_same_time(sent, received):
        if hasattr(sent, "get_secret_value"):
            raise ValueError(
                f"the secret at {path} would arrive as asterisks: to send it, add a field_serializer that returns "
                "get_secret_value(); to leave it out, use Field(exclude=True)"
            )
        raise ValueError(f"the {type(sent).__name__} at {path} would arrive as a different {type(received).__name__}")


def _is_same_time(sent: Any, received: Any) -> bool:
    """Python treats a time in the hour that daylight saving repeats as unequal to every time in another zone."""
    return hasattr(sent, "fold") and hasattr(received, "fold") and sent.isoformat() == received.isoformat()


def describe_error(error: ValueError) -> str:
    """Return the fields and reasons of a validation error. pydantic's own text would quote the input."""
    if not hasattr(error, "errors"):
        return str(error)
    problems = []
    for item in error.errors()[:MAX_PROBLEMS]:
        path = "".join(f"[{step}]" if isinstance(step, int) else f".{step:.80}" for step in item["loc"])
        reason = item["msg"]
        if item["type"] == "union_tag_invalid":
            reason = "{discriminator} should be one of {expected_tags}".format_map(item["ctx"])
        elif item["type"] in ("uuid_parsing", "bytes_invalid_encoding", "base64_decode"):
            reason = re.split("[,:]", reason)[0]
        problems.append(f"{reason} - at `${path}`")
    return "; ".join(problems)


def _may_serialization_change(model: object, name: str, field: Any) -> bool:
    if field is None:
        return False
    decorators = getattr(model, "__pydantic_decorators__")  # noqa: B009  # models and dataclasses share no base class
    hooks = [type(item).__name__ for item in (*field.metadata, *nested_hints(field.annotation))]
    has_serializer = (
        decorators.model_serializers
        or any({name, "*"} & set(item.info.fields) for item in decorators.field_serializers.values())
        or any(hook.endswith("Serializer") for hook in hooks)
        or getattr(model, "model_config", {}).get("json_encoders")
    )
    return bool(field.exclude or has_serializer or _is_untyped(field.annotation))


def _may_validation_change(sent: object, name: str, field: Any) -> bool:
    """Whether pydantic's validation can legitimately change the value of this scalar field when it is decoded.

    A change is legitimate if the value was never validated (for example, because it was assigned after the model was
    created), or if the model has a validator that may set the field.
    """
    value = getattr(sent, name)
    is_container = isinstance(value, list | tuple | dict | set | frozenset) or _fields_of(value)
    if field is None or is_container or hasattr(value, "get_secret_value"):
        return False
    decorators = getattr(sent, "__pydantic_decorators__")  # noqa: B009  # as above
    return bool(
        value is field.default
        or (isinstance(field.annotation, type) and field.annotation not in type(value).__mro__)
        or decorators.model_validators
        or any({name, "*"} & set(item.info.fields) for item in decorators.field_validators.values())
        or any(type(item).__name__.endswith("Validator") for item in field.metadata)
    )


def _is_untyped(hint: Any) -> bool:
    """Whether any part of the type hint, such as `Any` or a bare `list`, accepts arbitrary JSON. If the hint accepts
    arbitrary JSON, a tuple is decoded as a list and a date as a string.
    """
    return any(hint is item for item in (Any, object, dict, list, tuple, set)) or any(map(_is_untyped, get_args(hint)))


def _adapter(hint: Any) -> Any:
    try:
        from pydantic import TypeAdapter
    except ImportError as error:
        raise TypeError("annotated_types constraints need pydantic: install it, or use msgspec.Meta") from error
    return TypeAdapter(hint)


def _belongs_to_pydantic(item: Any) -> bool:
    if isinstance(item, type):
        names = ("__pydantic_core_schema__", "__get_pydantic_core_schema__")
        return item.__module__ != "datetime" and any(hasattr(item, name) for name in names)
    return type(item).__module__.partition(".")[0] in _LIBRARIES


def _has_no_equality(kind: Any) -> bool:
    return kind.__eq__ is object.__eq__ and not issubclass(kind, Enum)
