"""Pairs the parts of a pydantic value with the parts of its JSON, to write and to apply marks (see `marks`)."""

from __future__ import annotations

from base64 import b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from decimal import Decimal
from functools import lru_cache
from operator import attrgetter
from typing import Any, get_args

import msgspec

from palm.payloads import marks
from palm.payloads.pydantic.reordering import match_items
from palm.payloads.values import exact_time, nested_hints

_SCALARS = (str, int, float, Decimal)
PLAIN = frozenset({*_SCALARS, bool, type(None)})
"""The types whose values have no parts, and never get a mark of their own."""
_COLLECTIONS = (list, tuple, set, frozenset, deque)


class Field(msgspec.Struct, frozen=True):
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
        keys: The keys under which it may be in parsed JSON.
        has_validator: Whether the field or its model has a validator.
    """

    name: str
    written_as: str
    read_as: list[str]
    validated_mark: bytes = b""
    has_serializer: bool = False
    is_custom: bool = False
    has_union: bool = False
    hint: Any = Any
    keys: tuple[str, ...] = ()
    has_validator: bool = False


Reorders = Callable[[Field], bool]
"""Tells whether a field has user code that could put the items of a value and of its JSON in different orders."""
WHEN_WRITING: Reorders = attrgetter("has_serializer")
WHEN_READING: Reorders = attrgetter("has_validator")


class Position(msgspec.Struct, gc=False):
    """A part of a value, whose JSON is `container[key]`. The part is in the field `field` of the object `owner`, or is
    that field's value if `is_field` is true. `may_have_moved` says that it is in a set, or in a list that its field's
    validator may reorder. `is_exposed` says that it is at any depth below a field that `Reorders`.
    """

    value: Any
    container: Any
    key: Any
    path: str
    field: Field
    owner: Any = None
    is_field: bool = False
    may_have_moved: bool = False
    is_exposed: bool = False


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
    is_custom = bool(mark or has_serializer or is_untyped)
    return Field("", "", [], mark, has_serializer, is_custom, has_union, hint, has_validator=bool(mark))


@lru_cache(maxsize=256)
def fields_of(kind: Any) -> list[Field]:
    """Describe the fields of a model or dataclass. Any other class has none."""
    declared = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None)
    if not declared:
        plain = fields(kind) if is_dataclass(kind) else ()
        return [_named(root_field(item.type), item.name, item.name, []) for item in plain]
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
        field = msgspec.structs.replace(field, has_validator=True) if decorators.model_validators else field
        alias = config.get("validate_by_alias", True) and info.validation_alias or name
        read_as = [item for item in getattr(alias, "choices", [alias]) if isinstance(item, str)]
        read_as = read_as or ([name] if config.get("populate_by_name") or config.get("validate_by_name") else [])
        # Under the key of another field, pydantic would find the value of that field.
        read_as = [key for key in read_as if key == written[name] or key not in written.values()]
        described.append(_named(field, name, written[name], read_as))
    return described


def _named(field: Field, name: str, written_as: str, read_as: list[str]) -> Field:
    keys = tuple(key + suffix for key in dict.fromkeys([written_as, *read_as]) for suffix in ("", marks.UNSET_SUFFIX))
    return msgspec.structs.replace(field, name=name, written_as=written_as, read_as=read_as, keys=keys)


def _for_field(name: str, decorators: Iterable[Any]) -> list[Any]:
    return [item for item in decorators if {name, "*"} & set(item.info.fields)]


def positions(value: Any, root: list[Any], field: Field, reorders: Reorders | None = None) -> list[Position]:
    """Return the value and all of its parts that can be found in its parsed JSON, `root[0]`. Each part comes after the
    one that contains it.

    `reorders` is given to write or apply marks. Parts that can have no mark are then left out, and items that may have
    been reordered are matched with their JSON by content.
    """
    found, skipped = [Position(value, root, 0, "$", field)], PLAIN if reorders else ()
    for at in found:  # the list grows
        value, data, path, field, has_moved = at.value, at.container[at.key], at.path, at.field, at.may_have_moved
        kind = value.__class__
        if kind in PLAIN:
            continue
        is_exposed = reorders is not None and (at.is_exposed or reorders(field) or isinstance(value, set | frozenset))
        if getattr(kind, "__pydantic_root_model__", False):
            field = fields_of(kind)[0]
            found.append(Position(value.root, at.container, at.key, path, field, None, False, has_moved, is_exposed))
        elif type(data) is list and isinstance(value, _COLLECTIONS):
            if not marks.has_only_numbers(data):
                has_moved = has_moved or bool(field.validated_mark) or isinstance(value, set | frozenset)
                for item, index in _pair_items(value, data, by_content=is_exposed):
                    if type(item) not in skipped:
                        place = f"{path}[{index}]"
                        found.append(Position(item, data, index, place, field, at.owner, False, has_moved, is_exposed))
        elif type(data) is dict and isinstance(value, dict):
            has_moved = has_moved or bool(field.validated_mark)
            # A TypedDict reorders its keys and drops unknown ones. Keys that JSON has converted keep their order.
            has_keys = all(type(name) is str and name in data for name in value)
            names, by_content = list(value if has_keys else data), is_exposed and not has_keys
            for item, index in _pair_items(value.values(), [data[name] for name in names], by_content=by_content):
                if type(item) not in skipped:
                    name, place = names[index], f"{path}.{names[index]}"
                    found.append(Position(item, data, name, place, field, at.owner, False, has_moved, is_exposed))
        elif type(data) is dict:
            for field in fields_of(kind):
                item = getattr(value, field.name, None)
                if type(item) not in skipped and (name := _key_of(field, data)) is not None:
                    place = f"{path}.{field.name}"
                    found.append(Position(item, data, name, place, field, value, True, has_moved, is_exposed))
            for name, item in (getattr(value, "__pydantic_extra__", None) or {}).items():
                if name in data:
                    field, place = Field(name, name, [], is_custom=True), f"{path}.{name}"
                    found.append(Position(item, data, name, place, field, value, False, has_moved, is_exposed))
    return found


def _pair_items(items: Collection[Any], parts: list[Any], *, by_content: bool) -> Iterable[tuple[Any, int]]:
    """Pair the items of a collection with the indices of their JSON."""
    if by_content and max(len(items), len(parts)) > 1 and not PLAIN.issuperset(map(type, items)):
        return match_items(list(items), parts)
    return zip(items, range(len(parts)), strict=True) if len(items) == len(parts) else ()


def _key_of(field: Field, data: dict[str, Any]) -> str | None:
    for key in field.keys:
        if key in data:
            return key
    return None


def is_set(position: Position) -> bool:
    given = getattr(position.owner, "__pydantic_fields_set__", None)
    return given is None or position.field.name in given


def is_validated_again(position: Position) -> bool:
    """Whether the sender has already run this field's validators."""
    mark = position.field.validated_mark
    if not mark or not position.is_field or position.may_have_moved:
        return False
    return any(key == position.key and marks.mark_of(key) == mark for key in position.container)


def add_marks(value: Any, raw: bytes, field: Field, validated: tuple[type, ...]) -> bytes:
    """Return the JSON of a value with the marks from which a receiver can restore the value. Fields are marked as
    validated only if their values have one of the types in `validated`.
    """
    root = [marks.parse_suffixed(raw)]
    for at in reversed(positions(value, root, field, WHEN_WRITING)):  # parts first, because their keys may be renamed
        value, data = at.value, at.container[at.key]
        if type(data) is dict:
            if not getattr(value, "__pydantic_root_model__", False):
                at.container[at.key] = _with_marked_keys(value, data, validated)
        elif type(data) is not str:
            continue
        elif isinstance(value, bytes):
            if data and data.encode() == value:
                at.container[at.key] = marks.with_suffix(data, marks.UTF8)
            elif data and data.encode() in (b64encode(value), urlsafe_b64encode(value)):
                at.container[at.key] = marks.with_suffix(data, marks.BASE64)
        elif not at.field.has_serializer:
            at.container[at.key] = exact_time(value, f" at {at.path}") or data
    return marks.write_suffixed(root[0])


def _with_marked_keys(owner: Any, data: dict[str, Any], validated: tuple[type, ...]) -> dict[str, Any]:
    given, renamed = getattr(owner, "__pydantic_fields_set__", None), {}
    for field in fields_of(owner.__class__):
        keys = _readable_keys(owner, field, data) if len(field.keys) > 2 else (field.written_as,)
        if given is not None and field.name not in given:
            for key in keys:
                renamed[key] = key + marks.UNSET_SUFFIX
        elif field.validated_mark and isinstance(getattr(owner, field.name, None), validated):
            for key in keys:
                renamed[key] = marks.with_suffix(key, field.validated_mark)
    return dict(zip(map(renamed.get, data, data), data.values(), strict=True)) if renamed else data


def _readable_keys(owner: Any, field: Field, data: dict[str, Any]) -> tuple[str, ...]:
    """Make sure that a field is also under the alias that pydantic reads, and return the field's keys."""
    key, read_as = _key_of(field, data), field.read_as
    if key is None:
        return ()
    if key in read_as or read_as[0] in data:
        return (key,)
    ignores_extra = getattr(owner, "model_config", {}).get("extra") in (None, "ignore")
    data[read_as[0]] = data[key] if ignores_extra else data.pop(key)
    return key, read_as[0]


def restore_unset(value: Any, payload: bytes, field: Field) -> None:
    """Make the fields of a decoded value unset that were unset when it was sent."""
    for at in positions(value, [marks.parse_unset(payload)], field, WHEN_READING):
        given, data = getattr(at.value, "__pydantic_fields_set__", None), at.container[at.key]
        if given and type(data) is dict:
            for field in fields_of(at.value.__class__):
                if field.name in given and (_key_of(field, data) or "").endswith(marks.UNSET_SUFFIX):
                    given.discard(field.name)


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
