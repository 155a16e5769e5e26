"""Pairs the parts of a pydantic value with the parts of its JSON, to write and to apply marks (see `marks`)."""

from __future__ import annotations

from base64 import b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from decimal import Decimal
from functools import lru_cache
from typing import Any, NamedTuple, get_args

import msgspec

from palm.payloads import marks
from palm.payloads.values import exact_time, nested_hints

_SCALARS = (str, int, float, Decimal)
_LEAVES = {*_SCALARS, bool, bytes, type(None)}


class Field(NamedTuple):
    """One field of a model or dataclass, as a codec sees it.

    Attributes:
        name: The attribute name.
        written_as: The key under which pydantic writes the field.
        read_as: The keys under which pydantic looks for it.
        validated_mark: The mark for the user's validators that may change the field, or empty if there are none.
        has_serializer: Whether the user chooses how the field is written.
        is_custom: Whether its value may change by design, through a validator, a serializer or an `Any` in its hint.
        has_union: Whether its hint has a union of several types besides None.
        hint: Its type hint.
    """

    name: str
    written_as: str
    read_as: list[str]
    validated_mark: bytes = b""
    has_serializer: bool = False
    is_custom: bool = False
    has_union: bool = False
    hint: Any = Any


class Position(NamedTuple):
    """A part of a value, whose JSON is `container[key]`. The part is in the field `field` of the object `owner`, or is
    that field's value if `is_field` is true. `may_have_moved` says that it is in a list that a validator may reorder.
    """

    value: Any
    container: Any
    key: Any
    path: str
    field: Field
    owner: Any = None
    is_field: bool = False
    may_have_moved: bool = False


def root_field(hint: Any, validators: Iterable[Any] = (), *, has_serializer: bool = False) -> Field:
    """Describe a value with this hint as if it were a field. The other arguments add to what the hint says."""
    parts = list(nested_hints(hint, into_classes=False))
    validators = [*validators, *(part for part in parts if type(part).__name__.endswith("Validator"))]
    functions = [getattr(item, "func", None) for item in validators]
    mark = (
        marks.with_checksum(marks.VALIDATED, [getattr(item, "__qualname__", "") for item in functions])
        if functions
        else b""
    )
    has_serializer = has_serializer or any(type(part).__name__.endswith("Serializer") for part in parts)
    is_untyped = any(part is kind for part in parts for kind in (Any, object, dict, list, tuple, set))
    has_union = any("Union" in type(part).__name__ and len({*get_args(part)} - {type(None)}) > 1 for part in parts)
    return Field("", "", [], mark, has_serializer, bool(mark or has_serializer or is_untyped), has_union, hint)


@lru_cache(maxsize=256)
def fields_of(kind: Any) -> list[Field]:
    """Describe the fields of a model or dataclass. Any other class has none."""
    declared = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None)
    if not declared:
        plain = fields(kind) if is_dataclass(kind) else ()
        return [root_field(item.type)._replace(name=item.name, written_as=item.name) for item in plain]
    decorators, described = kind.__pydantic_decorators__, []
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    written = {name: info.serialization_alias or name for name, info in declared.items()}
    for name, info in declared.items():
        validators = _for_field(name, [*decorators.field_validators.values(), *decorators.validators.values()])
        # A model validator that sets an optional field usually computes it, and is meant to do so each time.
        validators += decorators.model_validators.values() if info.is_required() else ()
        serializers = decorators.model_serializers or _for_field(name, decorators.field_serializers.values())
        serializers = serializers or config.get("json_encoders")
        field = root_field(info.rebuild_annotation(), validators, has_serializer=bool(serializers))
        alias = config.get("validate_by_alias", True) and info.validation_alias or name
        read_as = [item for item in getattr(alias, "choices", [alias]) if isinstance(item, str)]
        read_as = read_as or ([name] if config.get("populate_by_name") or config.get("validate_by_name") else [])
        # Under the key of another field, pydantic would find the value of that field.
        read_as = [key for key in read_as if key == written[name] or key not in written.values()]
        described.append(field._replace(name=name, written_as=written[name], read_as=read_as))
    return described


def _for_field(name: str, decorators: Iterable[Any]) -> list[Any]:
    return [item for item in decorators if {name, "*"} & set(item.info.fields)]


def positions(value: Any, root: list[Any], field: Field) -> list[Position]:
    """Return the value and all of its parts that can be found in its parsed JSON, `root[0]`."""
    found = [Position(value, root, 0, "$", field)]
    for value, container, key, path, field, owner, _, has_moved in found:  # the list grows
        data, kind = container[key], value.__class__
        if kind in _LEAVES:
            continue
        if getattr(kind, "__pydantic_root_model__", False):
            found.append(Position(value.root, container, key, path, fields_of(kind)[0], None, False, has_moved))
        elif type(data) is list and isinstance(value, list | tuple | set | frozenset | deque):
            if len(value) == len(data) and not marks.has_only_numbers(data):
                has_moved = has_moved or bool(field.validated_mark) or isinstance(value, set | frozenset)
                for index, item in enumerate(value):
                    found.append(Position(item, data, index, f"{path}[{index}]", field, owner, False, has_moved))
        elif type(data) is dict and isinstance(value, dict):
            has_moved = has_moved or bool(field.validated_mark)
            # A TypedDict reorders its keys and drops unknown ones. Keys that JSON has converted keep their order.
            names = value if all(type(name) is str and name in data for name in value) else data
            for item, name in zip(value.values(), names, strict=True) if len(value) == len(names) else ():
                found.append(Position(item, data, name, f"{path}.{name}", field, owner, False, has_moved))
        elif type(data) is dict:
            keys = {name: name for name in data}  # the keys of `data` carry the marks
            for field in fields_of(kind):
                name = next((keys[name] for name in (field.written_as, *field.read_as) if name in keys), None)
                if name is not None:
                    item = getattr(value, field.name, None)
                    found.append(Position(item, data, name, f"{path}.{field.name}", field, value, True, has_moved))
            found += [
                Position(
                    item, data, name, f"{path}.{name}", Field(name, name, [], is_custom=True), value, False, has_moved
                )
                for name, item in (getattr(value, "__pydantic_extra__", None) or {}).items()
                if name in data
            ]
    return found


def is_set(position: Position) -> bool:
    given = getattr(position.owner, "__pydantic_fields_set__", None)
    return given is None or position.field.name in given


def is_validated_again(position: Position) -> bool:
    """Whether the sender has already run this field's validators."""
    mark = position.field.validated_mark
    return bool(mark) and position.is_field and not position.may_have_moved and marks.mark_of(position.key) == mark


def add_marks(found: list[Position], validated: tuple[type, ...]) -> None:
    """Change the parsed JSON of a value so that a receiver can restore the value. Fields are marked as validated only
    if their values have one of the types in `validated`.
    """
    marked_keys: dict[int, tuple[Any, dict[str, str]]] = {}
    for position in reversed(found):  # parts first, because the keys that lead to them may be renamed
        value, container, key = position[:3]
        data = container[key]
        if isinstance(value, bytes) and isinstance(data, str) and data:
            if data.encode() == value:
                container[key] = marks.marked(data, marks.UTF8)
            elif data.encode() in (b64encode(value), urlsafe_b64encode(value)):
                container[key] = marks.marked(data, marks.BASE64)
        elif isinstance(data, str) and not position.field.has_serializer:
            container[key] = exact_time(value, f" at {position.path}") or data
        if position.is_field:
            mark = (
                marks.UNSET
                if not is_set(position)
                else position.field.validated_mark
                if isinstance(value, validated)
                else b""
            )
            for name in _readable_keys(position):
                if mark:
                    marked_keys.setdefault(id(container), (container, {}))[1][name] = marks.marked(name, mark)
    for data, keys in marked_keys.values():
        items = [(keys.get(name, name), item) for name, item in data.items()]
        data.clear()
        data.update(items)


def _readable_keys(position: Position) -> list[str]:
    """Make sure that a field is also under the alias that pydantic reads, and return the field's keys."""
    data, key, read_as = position.container, position.key, position.field.read_as
    if not read_as or key in read_as or read_as[0] in data:
        return [key]
    ignores_extra = getattr(position.owner, "model_config", {}).get("extra") in (None, "ignore")
    data[read_as[0]] = data[key] if ignores_extra else data.pop(key)
    return [key, read_as[0]]


def restore_unset(found: list[Position]) -> None:
    """Make the fields of a decoded value unset that were unset when it was sent."""
    for position in found:
        if position.is_field and not position.may_have_moved and marks.mark_of(position.key) == marks.UNSET:
            getattr(position.owner, "__pydantic_fields_set__", set()).discard(position.field.name)


def restore_validated(position: Position) -> None:
    """Give a field that has been validated twice the value with which it was sent, if its JSON shows that value."""
    kind, data = type(position.value), position.container[position.key]
    if data is None or position.field.has_serializer or not hasattr(position.owner, "__dict__"):
        return
    with suppress(TypeError, ValueError, ArithmeticError):  # it holds a model, or the validator has changed the type
        if kind in _SCALARS:
            sent = kind(str(data) if type(data) is not msgspec.Raw else bytes(data).decode())
        else:
            hint = position.field.hint if isinstance(data, list | dict) else kind
            sent = msgspec.convert(_unmarked(data), hint, str_keys=True)  # msgspec ignores pydantic's validators
        if type(sent) is kind:
            vars(position.owner)[position.field.name] = sent


def _unmarked(data: Any) -> Any:
    """Convert parsed JSON to built-in types, with bytes for the strings that are marked as bytes."""
    if isinstance(data, list):
        return list(map(_unmarked, data))
    if isinstance(data, dict):
        return {str(key): _unmarked(item) for key, item in data.items()}
    if mark := marks.mark_of(data):
        return urlsafe_b64decode(data) if mark == marks.BASE64 else data.encode() if mark == marks.UTF8 else str(data)
    return msgspec.json.decode(data) if type(data) is msgspec.Raw else data
