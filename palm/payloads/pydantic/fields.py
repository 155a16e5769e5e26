"""Pairs the parts of a pydantic value with the parts of its JSON, to write and to apply marks (see `marks`).

`fields_of` describes a class, and `positions` walks a value and its JSON together. The sender uses them in `add_marks`,
and the receiver in `restore_unset` and `restore_validated`.
"""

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
_UNTYPED = (Any, object, dict, list, tuple, set)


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
    """A part of a value, whose JSON is `container[key]`.

    Attributes:
        path: Its location for error messages, such as `$.items[0]`.
        field: The nearest field that contains it.
        owner: The object that has that field.
        is_field: Whether it is the field's whole value.
        may_have_moved: Whether it is in a set, or in a list that its field's validator may reorder.
        is_exposed: Whether it is at any depth below a field that `Reorders`.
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
    validators = list(validators)
    is_untyped = False
    has_union = False
    for part in nested_hints(hint, into_classes=False):
        class_name = type(part).__name__  # pydantic is optional, so its classes are recognized by name
        if class_name.endswith("Validator"):
            validators.append(part)
        if class_name.endswith("Serializer"):
            has_serializer = True
        if any(part is untyped for untyped in _UNTYPED):
            is_untyped = True
        if not has_union and "Union" in class_name:
            has_union = len(set(get_args(part)) - {type(None)}) > 1
    mark = _validated_mark(validators)
    is_custom = bool(mark or has_serializer or is_untyped)
    return Field("", "", [], mark, has_serializer, is_custom, has_union, hint, has_validator=bool(mark))


def _validated_mark(validators: list[Any]) -> bytes:
    """Return a mark that depends on the validators' names, so that a receiver with other validators runs its own."""
    if not validators:
        return b""
    names = []
    for validator in validators:
        function = getattr(validator, "func", None)
        names.append(getattr(function, "__qualname__", ""))
    return marks.with_checksum(marks.VALIDATED, names)


@lru_cache(maxsize=256)
def fields_of(kind: Any) -> list[Field]:
    """Describe the fields of a model or dataclass. Any other class has none."""
    declared = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None)
    if not declared:
        if not is_dataclass(kind):
            return []
        return [_named(root_field(field.type), field.name, field.name, []) for field in fields(kind)]
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    written_as = {name: info.serialization_alias or name for name, info in declared.items()}
    described = []
    for name, info in declared.items():
        field = _unnamed_field(name, info, kind.__pydantic_decorators__, config)
        # Under the key of another field, pydantic would find the value of that field.
        other_keys = set(written_as.values()) - {written_as[name]}
        read_as = [key for key in _validation_keys(name, info, config) if key not in other_keys]
        described.append(_named(field, name, written_as[name], read_as))
    return described


def _unnamed_field(name: str, info: Any, decorators: Any, config: Any) -> Field:
    """Describe a model's field by its hint, and by the model's validators and serializers that apply to it."""
    validators = _for_field(name, [*decorators.field_validators.values(), *decorators.validators.values()])
    # A model validator that sets an optional field usually computes it, and is meant to do so each time.
    if info.is_required():
        validators += decorators.model_validators.values()
    field_serializers = _for_field(name, decorators.field_serializers.values())
    has_serializer = bool(decorators.model_serializers or field_serializers or config.get("json_encoders"))
    field = root_field(info.rebuild_annotation(), validators, has_serializer=has_serializer)
    if decorators.model_validators:
        return msgspec.structs.replace(field, has_validator=True)
    return field


def _validation_keys(name: str, info: Any, config: Any) -> list[str]:
    """Return the keys under which pydantic looks for a field. An alias that is a path is not a key."""
    alias = name
    if config.get("validate_by_alias", True) and info.validation_alias:
        alias = info.validation_alias
    keys = [choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)]
    if not keys and (config.get("populate_by_name") or config.get("validate_by_name")):
        return [name]
    return keys


def _named(field: Field, name: str, written_as: str, read_as: list[str]) -> Field:
    keys: list[str] = []
    for key in dict.fromkeys([written_as, *read_as]):
        keys += (key, key + marks.UNSET_SUFFIX)
    return msgspec.structs.replace(field, name=name, written_as=written_as, read_as=read_as, keys=tuple(keys))


def _for_field(name: str, decorators: Iterable[Any]) -> list[Any]:
    return [decorator for decorator in decorators if {name, "*"} & set(decorator.info.fields)]


def positions(value: Any, root: list[Any], field: Field, reorders: Reorders | None = None) -> list[Position]:
    """Return the value and all of its parts that can be found in its parsed JSON, `root[0]`. Each part comes after the
    one that contains it.

    `reorders` is given to write or apply marks. Parts that can have no mark are then left out, and items that may have
    been reordered are matched with their JSON by content.
    """
    skipped = PLAIN if reorders else ()
    found = [Position(value, root, 0, "$", field)]
    # The list grows while it is read. This is one loop, because a call for each part would slow down every message.
    for parent in found:
        value = parent.value
        kind = value.__class__
        if kind in PLAIN:
            continue
        data = parent.container[parent.key]
        field = parent.field
        owner = parent.owner
        has_moved = parent.may_have_moved
        is_exposed = False
        if reorders is not None:
            is_exposed = parent.is_exposed or reorders(field) or isinstance(value, set | frozenset)

        if getattr(kind, "__pydantic_root_model__", False):  # it has the same JSON as its only field
            field = fields_of(kind)[0]
            found.append(
                Position(
                    value.root, parent.container, parent.key, parent.path, field, None, False, has_moved, is_exposed
                )
            )
        elif type(data) is list and isinstance(value, _COLLECTIONS):
            if marks.has_only_numbers(data):  # such as an embedding, which is long and has no marks
                continue
            has_moved = has_moved or bool(field.validated_mark) or isinstance(value, set | frozenset)
            for item, index in _pair_items(value, data, by_content=is_exposed):
                if type(item) not in skipped:
                    path = f"{parent.path}[{index}]"
                    found.append(Position(item, data, index, path, field, owner, False, has_moved, is_exposed))
        elif type(data) is dict and isinstance(value, dict):
            has_moved = has_moved or bool(field.validated_mark)
            # A TypedDict reorders its keys and drops unknown ones. Keys that JSON has converted keep their order.
            has_same_keys = all(type(key) is str and key in data for key in value)
            keys = list(value if has_same_keys else data)
            parts = [data[key] for key in keys]
            for item, index in _pair_items(value.values(), parts, by_content=is_exposed and not has_same_keys):
                if type(item) not in skipped:
                    path = f"{parent.path}.{keys[index]}"
                    found.append(Position(item, data, keys[index], path, field, owner, False, has_moved, is_exposed))
        elif type(data) is dict:  # a model or dataclass
            for field in fields_of(kind):
                item = getattr(value, field.name, None)
                if type(item) not in skipped and (key := _key_of(field, data)) is not None:
                    path = f"{parent.path}.{field.name}"
                    found.append(Position(item, data, key, path, field, value, True, has_moved, is_exposed))
            extras = getattr(value, "__pydantic_extra__", None) or {}
            for key, item in extras.items():
                if key in data:
                    field = Field(key, key, [], is_custom=True)
                    path = f"{parent.path}.{key}"
                    found.append(Position(item, data, key, path, field, value, False, has_moved, is_exposed))
    return found


def _pair_items(items: Collection[Any], parts: list[Any], *, by_content: bool) -> Iterable[tuple[Any, int]]:
    """Pair the items of a collection with the indices of their JSON."""
    if by_content and max(len(items), len(parts)) > 1 and not PLAIN.issuperset(map(type, items)):
        return match_items(list(items), parts)
    if len(items) != len(parts):  # user code has added or dropped items, so their positions mean nothing
        return ()
    return zip(items, range(len(parts)), strict=True)


def _key_of(field: Field, data: dict[str, Any]) -> str | None:
    for key in field.keys:
        if key in data:
            return key
    return None


def is_set(position: Position) -> bool:
    """Whether the field was given a value, and does not merely have its default."""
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
    # Mark the parts before their containers, whose keys may be renamed.
    for position in reversed(positions(value, root, field, WHEN_WRITING)):
        part = position.value
        container = position.container
        key = position.key
        data = container[key]
        if type(data) is dict:
            if not getattr(part, "__pydantic_root_model__", False):  # its field has a position with the same JSON
                container[key] = _with_marked_keys(part, data, validated)
        elif type(data) is not str:
            continue
        elif isinstance(part, bytes):  # the text shows which encoding pydantic has chosen
            if data and data.encode() == part:
                container[key] = marks.with_suffix(data, marks.UTF8)
            elif data and data.encode() in (b64encode(part), urlsafe_b64encode(part)):
                container[key] = marks.with_suffix(data, marks.BASE64)
        elif not position.field.has_serializer:
            container[key] = exact_time(part, f" at {position.path}") or data
    return marks.write_suffixed(root[0])


def _with_marked_keys(owner: Any, data: dict[str, Any], validated: tuple[type, ...]) -> dict[str, Any]:
    """Return an object's JSON with a mark on the key of each field that is unset, or has been validated."""
    given = getattr(owner, "__pydantic_fields_set__", None)
    renamed = {}
    for field in fields_of(owner.__class__):
        has_aliases = len(field.keys) > 2  # each key is listed with and without the suffix for unset
        keys = _readable_keys(owner, field, data) if has_aliases else (field.written_as,)
        if given is not None and field.name not in given:
            for key in keys:
                renamed[key] = key + marks.UNSET_SUFFIX
        elif field.validated_mark and isinstance(getattr(owner, field.name, None), validated):
            for key in keys:
                renamed[key] = marks.with_suffix(key, field.validated_mark)
    if not renamed:
        return data
    new_keys = map(renamed.get, data, data)  # each key is its own default
    return dict(zip(new_keys, data.values(), strict=True))


def _readable_keys(owner: Any, field: Field, data: dict[str, Any]) -> tuple[str, ...]:
    """Make sure that a field is also under the alias that pydantic reads, and return the field's keys."""
    key = _key_of(field, data)
    if key is None:
        return ()
    if key in field.read_as or field.read_as[0] in data:
        return (key,)
    alias = field.read_as[0]
    if getattr(owner, "model_config", {}).get("extra") in (None, "ignore"):
        data[alias] = data[key]
    else:  # the model would reject the written key, or keep it as an extra field
        data[alias] = data.pop(key)
    return key, alias


def restore_unset(value: Any, payload: bytes, field: Field) -> None:
    """Make the fields of a decoded value unset that were unset when it was sent."""
    for position in positions(value, [marks.parse_unset(payload)], field, WHEN_READING):
        given = getattr(position.value, "__pydantic_fields_set__", None)
        data = position.container[position.key]
        if not given or type(data) is not dict:
            continue
        for field in fields_of(position.value.__class__):
            if field.name in given and (_key_of(field, data) or "").endswith(marks.UNSET_SUFFIX):
                given.discard(field.name)


def restore_validated(position: Position) -> None:
    """Give a field that has been validated twice the value with which it was sent, if its JSON shows that value."""
    kind = type(position.value)
    data = position.container[position.key]
    if data is None or position.field.has_serializer or not hasattr(position.owner, "__dict__"):
        return
    with suppress(TypeError, ValueError, ArithmeticError):  # it holds a model, or the validator has changed the type
        if kind not in _SCALARS:
            hint = position.field.hint if isinstance(data, list | dict) else kind
            sent = msgspec.convert(_unmarked(data), hint, str_keys=True)  # msgspec ignores pydantic's validators
        elif type(data) is msgspec.Raw:  # a number, with its exact digits
            sent = kind(bytes(data).decode())
        else:
            sent = kind(str(data))
        if type(sent) is kind:
            vars(position.owner)[position.field.name] = sent  # an assignment could be refused, or validated again


def _unmarked(data: Any) -> Any:
    """Convert parsed JSON to built-in types, with bytes for the strings that are marked as bytes."""
    if isinstance(data, list):
        return list(map(_unmarked, data))
    if isinstance(data, dict):
        return {str(key): _unmarked(item) for key, item in data.items()}
    mark = marks.mark_of(data)
    if mark == marks.BASE64:
        return urlsafe_b64decode(data)
    if mark == marks.UTF8:
        return data.encode()
    if mark:
        return str(data)
    if type(data) is msgspec.Raw:
        return msgspec.json.decode(data)
    return data
