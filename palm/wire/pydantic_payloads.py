"""JSON payloads for pydantic models and for values with pydantic constraints.

pydantic is imported only if a type hint uses it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from palm.wire.values import BadPayload, ValueCodec, check_finite, mentioned

_LIBRARIES = ("pydantic", "annotated_types")


def wants_pydantic(hint: Any) -> bool:
    """Whether the hint contains a model, or a constraint such as `Field(ge=1)` that the other codecs would ignore."""
    return any(map(_is_pydantics, mentioned(hint)))


def is_model(value: object) -> bool:
    return hasattr(type(value), "__pydantic_core_schema__")


def pydantic_check(hint: Any) -> Callable[[Any], Any]:
    """Return a function that validates a Python value against the hint and raises ValueError if it does not match."""
    adapter = _adapter(hint)
    return lambda value: adapter.validate_python(value, strict=True)


def pydantic_codec(hint: Any, name: str) -> ValueCodec:
    adapter = _adapter(hint)

    def decode(payload: bytes) -> Any:
        try:
            return adapter.validate_json(payload)
        except ValueError as error:
            raise BadPayload(str(error)) from error

    def encode(value: Any) -> bytes:
        checked = adapter.validate_python(value, strict=True)
        raw: bytes = adapter.dump_json(checked, by_alias=True)
        if b"null" in raw:
            check_finite(adapter.dump_python(checked, mode="json", by_alias=True))
        return raw

    return ValueCodec(name, decode, encode)


def _adapter(hint: Any) -> Any:
    try:
        from pydantic import TypeAdapter
    except ImportError as error:
        raise TypeError("annotated_types constraints need pydantic: install it, or use msgspec.Meta") from error
    return TypeAdapter(hint)


def _is_pydantics(one: Any) -> bool:
    if isinstance(one, type):
        names = ("__pydantic_core_schema__", "__get_pydantic_core_schema__")
        return one.__module__ != "datetime" and any(hasattr(one, name) for name in names)
    return type(one).__module__.partition(".")[0] in _LIBRARIES
