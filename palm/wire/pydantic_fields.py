"""Pairs the parts of a pydantic value with the parts of its JSON, to write and to apply marks (see `marks`)."""

from __future__ import annotations

from base64 import b64encode, urlsafe_b64encode
from collections import deque
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, NamedTuple, get_args

from palm.wire import marks
from palm.wire.values import exact_time, nested_hints

_SCALARS = (str, int, float, Decimal)
_LEAVES = {*_SCALARS, bool, bytes, type(None)}


class Field(NamedTuple):
    """What a codec needs to know about one field of a model or dataclass.

    Attributes:
        name: The attribute name.
        written_as: The key under which pydantic writes the field.
        read_as: The keys under which pydantic looks for it.
        has_validator: Whether a validator of the user may change the field.
        is_custom: Whether its value may change by design, through a validator, a serializer or an `Any` in its hint.
        has_union: Whether its hint has a union of several types besides None.
    """

    name: str
    written_as: str
    read_as: list[str]
    has_validator: bool = False
    is_custom: bool = False
    has_union: bool = False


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


def root_field(hint: Any) -> Field:
    """Describe a whole value with this hint as if it were a field."""
    parts = list(_hint_parts(hint))
    hooks = [type(part).__name__ for part in parts]
    has_validator = any(hook.endswith("Validator") for hook in hooks)
    is_untyped = any(part is kind for part in parts for kind in (Any, object, dict, list, tuple, set))
    is_custom = has_validator or is_untyped or any(hook.endswith("Serializer") for hook in hooks)
    has_union = any("Union" in type(part).__name__ and len({*get_args(part)} - {type(None)}) > 1 for part in parts)
    return Field("", "", [], has_validator, is_custom, has_union)


def _hint_parts(hint: Any) -> Iterator[Any]:
    return nested_hints(hint, into_classes=False)


@lru_cache(maxsize=256)
def fields_of(kind: Any) -> list[Field]:
    declared = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None)
    if not declared:
        plain = fields(kind) if is_dataclass(kind) else ()
        return [root_field(item.type)._replace(name=item.name, written_as=item.name) for item in plain]
    decorators, described = kind.__pydantic_decorators__, []
    for name, info in declared.items():
        field, alias = root_field(info.rebuild_annotation()), info.validation_alias or name
        validators = [*decorators.field_validators.values(), *decorators.validators.values()]
        has_validator = field.has_validator or _applies(validators, name)
        has_validator = has_validator or bool(decorators.model_validators and info.is_required())
        has_serializer = decorators.model_serializers or _applies(decorators.field_serializers.values(), name)
        has_serializer = has_serializer or getattr(kind, "model_config", {}).get("json_encoders")
        read_as = [item for item in getattr(alias, "choices", [alias]) if isinstance(item, str)]
        is_custom = bool(field.is_custom or has_validator or has_serializer)
        described.append(
            Field(name, info.serialization_alias or name, read_as, has_validator, is_custom, field.has_union)
        )
    return described


def _applies(decorators: Any, name: str) -> bool:
    return any({name, "*"} & set(item.info.fields) for item in decorators)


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
                has_moved = has_moved or field.has_validator or isinstance(value, set | frozenset)
                for index, item in enumerate(value):
                    found.append(Position(item, data, index, f"{path}[{index}]", field, owner, False, has_moved))
        elif type(data) is dict and isinstance(value, dict):
            has_moved = has_moved or field.has_validator
            for item, name in zip(value.values(), data, strict=True) if len(value) == len(data) else ():
                found.append(Position(item, data, name, f"{path}.{name}", field, owner, False, has_moved))
        elif type(data) is dict and (declared := fields_of(kind)):
            keys = {name: name for name in data}  # the keys of `data` carry the marks
            for field in declared:
                name = next((keys[name] for name in (field.written_as, *field.read_as) if name in keys), None)
                if name is not None:
                    item = getattr(value, field.name, None)
                    found.append(Position(item, data, name, f"{path}.{field.name}", field, value, True, has_moved))
    return found


def is_set(position: Position) -> bool:
    given = getattr(position.owner, "__pydantic_fields_set__", None)
    return given is None or position.field.name in given


def _is_validated(position: Position) -> bool:
    """Whether this is a scalar field that validators have produced, and whose JSON is the value itself."""
    if not (position.is_field and position.field.has_validator and type(position.value) in _SCALARS):
        return False
    return is_set(position) and _as_type_of(position) == position.value


def _as_type_of(position: Position) -> Any:
    data = position.container[position.key]
    try:
        return type(position.value)(str(data) if isinstance(data, str | int | float) else bytes(data).decode())
    except (TypeError, ValueError, ArithmeticError):
        return None


def add_marks(found: list[Position], *, marks_validated: bool) -> None:
    """Change the parsed JSON of a value so that a receiver can restore the value."""
    marked_keys: dict[int, tuple[Any, dict[str, str]]] = {}
    for position in reversed(found):  # parts first, because the keys that lead to them may be renamed
        value, container, key = position[:3]
        data = container[key]
        if isinstance(value, bytes) and isinstance(data, str) and data:
            if data.encode() == value:
                container[key] = marks.marked(data, marks.UTF8)
            elif data.encode() in (b64encode(value), urlsafe_b64encode(value)):
                container[key] = marks.marked(data, marks.BASE64)
        elif isinstance(value, datetime) and not position.field.is_custom:
            container[key] = exact_time(value, f" at {position.path}") or data
        if position.is_field:
            is_restored = marks_validated and _is_validated(position)
            mark = marks.VALIDATED if is_restored else b"" if is_set(position) else marks.UNSET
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


def apply_marks(found: list[Position], *, trusts_sender: bool) -> None:
    """Restore which fields of a decoded value are unset. If the sender is trusted, also undo the effect of validators
    on the fields that had already been through them.
    """
    for position in found:
        if not position.is_field or position.may_have_moved:
            continue
        mark, name = marks.mark_of(position.key), position.field.name
        if mark == marks.UNSET:
            getattr(position.owner, "__pydantic_fields_set__", set()).discard(name)
        elif mark == marks.VALIDATED and trusts_sender and position.field.has_validator:
            sent = _as_type_of(position) if type(position.value) in _SCALARS else None
            if sent is not None and hasattr(position.owner, "__dict__"):
                vars(position.owner)[name] = sent
