"""JSON payloads for pydantic models and for values with pydantic constraints.

A value does not always survive pydantic's JSON. Secrets are masked, a field can be written and read under different
aliases, unset fields become set, and a union is decoded as the first member that fits. The codec restores what it can
with marks, and refuses the rest. pydantic is imported only if a type hint uses it.

A field with two aliases is sent under both. A `defaultdict` arrives with the factory that its hint implies.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode, urlsafe_b64decode
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, lru_cache
from itertools import pairwise, starmap
from math import isfinite
from typing import Annotated, Any, get_origin

import msgspec

from palm.payloads import marks
from palm.payloads.flat_types import compile_checks, flat_fields
from palm.payloads.pydantic.defaults import Defaults
from palm.payloads.pydantic.fields import (
    Position,
    add_marks,
    fields_of,
    is_set,
    is_validated_again,
    positions,
    restore_unset,
    restore_validated,
    root_field,
)
from palm.payloads.pydantic.key_marks import KeyMarks
from palm.payloads.pydantic.reordering import in_order, without_order
from palm.payloads.pydantic.traits import Traits, traits_of
from palm.payloads.values import BadPayload, Role, ValueCodec, check_finite, is_typed_dict, nested_hints, time_class

MAX_PROBLEMS = 10
"""The number of invalid fields that one error lists."""

_MASK = "**********"
_TIMES = {"datetime", "timedelta"}
_NOT_FLOATS = {str, int, bool, type(None)}
_LIBRARIES = ("pydantic", "annotated_types")
_NANOSECOND_KEY = re.compile(rb'\.[0-9]{7}[^",]{0,30}"\s*:')
_LONG_NUMBER = re.compile(rb"[\d.]{16}|\.\d*0[\s,}\]]")
"""Matches in a payload that has a number whose digits a float may not keep."""

_FLAT_CHECK = """
def generated(record):
    try:
        {extractions}
    except KeyError:
        return False
    return {checks}
"""


def wants_pydantic(hint: Any, *, anywhere: bool = False) -> bool:
    """Whether the type hint contains a pydantic model or a pydantic constraint such as `Field(ge=1)`, which msgspec
    would ignore. The fields of a TypedDict or NamedTuple count only with `anywhere`, because they do not decide the
    encoding.
    """
    return any(map(_belongs_to_pydantic, nested_hints(hint, into_records=anywhere)))


def is_model(value: object) -> bool:
    return hasattr(type(value), "__pydantic_core_schema__")


def holds_model(hint: Any) -> bool:
    """Whether a type that only pydantic can decode is anywhere in the hint."""
    return any(isinstance(part, type) and _belongs_to_pydantic(part) for part in nested_hints(hint, into_records=True))


def has_validators(hint: Any) -> bool:
    return traits_of(_adapter(hint).core_schema).has_validators


def strictness_check(hint: Any) -> Callable[[bytes], bool] | None:
    """Return a function that says whether JSON has a float in the place of a strict integer, or None if nothing in the
    hint is strict. It asks pydantic, which alone knows how the settings of fields and of nested models combine.
    """
    if not wants_pydantic(hint, anywhere=True):
        return None
    adapter = _adapter(hint)
    if not traits_of(adapter.core_schema).has_strict_parts:
        return None

    def has_refused_float(payload: bytes) -> bool:
        try:
            adapter.validator.validate_json(payload)
        except Exception as error:  # users' validators can raise anything
            problems = error.errors() if isinstance(error, ValueError) and hasattr(error, "errors") else []
            return any(problem["type"] == "int_type" and type(problem["input"]) is float for problem in problems)
        return False

    return has_refused_float


class ValidationError(ValueError):
    """pydantic's error without the values that it quotes. Callers see this name as the `kind` of a `HandlerFailed`."""


def pydantic_check(hint: Any, *, strict: bool = True) -> Callable[[Any], Any]:
    """Return a function that validates a Python value against the hint and raises ValueError if it does not match."""
    adapter = _adapter(hint)

    def check(value: Any) -> Any:
        try:
            return adapter.validate_python(value, strict=strict)
        except ValueError as error:
            raise ValidationError(describe_error(error)) from None

    return check


def pydantic_codec(hint: Any, name: str, role: Role) -> ValueCodec:
    codec = _Codec(hint, role)
    return ValueCodec(name, codec.decode, codec.encode_state if role == "state" else codec.encode)


@lru_cache(maxsize=256)
def model_encoder(kind: Any, role: Role) -> Callable[[Any], bytes]:
    """Return the encoder for a pydantic model, or for a dataclass that the receiver will decode with pydantic."""
    return _Codec(kind, role).encode


class _Codec:
    """Encodes and decodes the values of one type hint. The hint is examined on first use, because a model may still
    have unresolved references before then.
    """

    def __init__(self, hint: Any, role: Role) -> None:
        self._hint, self._role = hint, role
        self._adapter = _adapter(hint)
        self._marks_validated = role in ("argument", "result")  # a stored value must stay readable

    @cached_property
    def _traits(self) -> Traits:
        return traits_of(self._adapter.core_schema)

    @cached_property
    def _has_floats(self) -> bool:
        return self._traits.has_validators or not self._traits.kinds.isdisjoint(("float", "any", "computed-field"))

    @cached_property
    def _needs_comparison(self) -> bool:
        """Whether the only way to find out how a value would arrive is to decode it."""
        return bool(self._traits.unions or self._traits.has_bytes_option or self._traits.lost_key_mark)

    @cached_property
    def _needs_marks(self) -> bool:
        traits = self._traits
        has_fields = traits.secrets or traits.has_aliases or traits.has_validators
        return bool(self._needs_comparison or has_fields or traits.kinds & {"bytes", *_TIMES})

    # -- encoding ------------------------------------------------------------------------------------------------------

    @cached_property
    def _key_marks(self) -> KeyMarks | None:
        traits = self._traits
        if self._needs_comparison or traits.secrets or traits.has_aliases or "bytes" in traits.kinds:
            return None
        return KeyMarks(self._root_field, marks_validated=self._marks_validated)

    @cached_property
    def _has_exact_fields(self) -> Callable[[dict[str, Any]], bool] | None:
        """The check for a model's `__dict__`, if its JSON has just its fields, and these are flat."""
        model = self._finished_class
        if self._key_marks is None or not self._key_marks.has_model(model):
            return None
        if len({field.written_as for field in fields_of(model)}) < len(model.model_fields):
            return None
        if self._traits.kinds & {"any", "json", "computed-field"}:
            return None
        if any(field.has_serializer for field in fields_of(model)) or model.__pydantic_decorators__.model_serializers:
            return None
        fields = flat_fields({name: info.annotation for name, info in model.model_fields.items()})
        return compile_checks(_FLAT_CHECK, fields, {}, read="record[{!r}]") if fields else None

    def encode(self, value: Any) -> bytes:
        if type(value) is not self._finished_class:
            value = self._checked(value)
        elif self._has_exact_fields is not None and self._has_exact_fields(value.__dict__):
            assert self._key_marks is not None, "a flat model has no other marks"
            return self._key_marks.add_to_flat(value, self._to_json(value))
        traits, raw = self._traits, self._to_json(value)
        if self._has_floats and raw.find(b"null") >= 0 and not self._has_only_finite_fields(value):
            check_finite(self._nan_serializer.to_python(value, mode="json", by_alias=True, warnings=False))
        if traits.may_repeat_keys:
            try:
                _check_keys(raw.decode())
            except ValueError:  # a computed field may replace the extra that it became on an earlier arrival
                _check_keys(self._to_json(value, round_trip=True).decode())
        if traits.may_be_unreadable and self._read(raw) is None:
            # Without computed fields, and with `Json` fields as text. If neither form is readable, a receiver with
            # this hint gives the reason, and one in another language may accept the first.
            other = self._marked(value, self._to_json(value, round_trip=True))
            if self._read(other) is not None:
                return other
        if not self._needs_marks and ("default" not in traits.kinds or not self._has_unset_fields(value, raw)):
            return raw
        return self._key_marks and self._key_marks.add(value, raw) or self._marked(value, raw)

    def _has_unset_fields(self, value: Any, raw: bytes) -> bool:
        if type(value) is self._finished_class and len(value.__pydantic_fields_set__) < len(value.__dict__):
            return True  # without writing the JSON a second time
        return self._to_json(value, exclude_unset=True) != raw

    def encode_state(self, value: Any) -> bytes:
        """Encode a value that will be read back with this hint, again and again. Raises BadPayload if it cannot be
        read, or if a validator would change an exact number or a string each time. Floats and lists are not checked,
        because harmless validators keep changing their rounding and order.
        """
        payload = self.encode(value)
        received = self.decode(payload)
        if self._traits.has_validators and (written := self._to_json(received)) != marks.remove_marks(payload):
            self.decode(self._marked(received, written, (int, Decimal, str)))
        return payload

    @cached_property
    def _nan_serializer(self) -> Any:
        """A serializer that keeps NaN and infinity in untyped fields, where the adapter's own has None instead."""
        from pydantic_core import SchemaSerializer

        return SchemaSerializer(self._adapter.core_schema, {"ser_json_inf_nan": "constants"})

    def _has_only_finite_fields(self, value: Any) -> bool:
        if type(value) is not self._finished_class or self._key_marks is None or "computed-field" in self._traits.kinds:
            return False
        items = [*value.__dict__.values(), *(value.model_extra or {}).values()]
        return all(type(item) in _NOT_FLOATS or type(item) is float and isfinite(item) for item in items)

    @cached_property
    def _finished_class(self) -> Any:
        """The hint, if it is a model whose instances pydantic does not validate again."""
        config = getattr(self._hint, "model_config", None)
        return None if config is None or config.get("revalidate_instances") == "always" else self._hint

    @cached_property
    def _check(self) -> Callable[[Any], Any]:
        return pydantic_check(self._hint)

    @cached_property
    def _classes(self) -> set[Any]:
        parts = [get_origin(part) or part for part in nested_hints(self._hint, into_classes=False)]
        return {part for part in parts if isinstance(part, type) or part is Annotated}

    def _checked(self, value: Any) -> Any:
        """Validate a value, unless that would run its validators twice: the server validates an argument, and pydantic
        would run the model validators of a finished model again.
        """
        if not self._traits.has_validators:
            return self._check(value)
        if self._role != "argument":
            return value if Annotated not in self._classes and self._is_finished(value) else self._check(value)
        if type(value) is not dict and self._classes.isdisjoint(type(value).__mro__):
            self._check(value)  # reports the wrong type
        return value

    def _is_finished(self, value: Any) -> bool:
        if type(value) in (list, tuple, dict):
            items = value.values() if type(value) is dict else value
            return type(value) in self._classes and all(map(self._is_finished, items))
        return (value is None or is_model(value)) and not self._classes.isdisjoint(type(value).__mro__)

    def _to_json(self, value: Any, *, round_trip: bool = False, exclude_unset: bool = False) -> bytes:
        try:
            # A warning would quote the value. An argument may also be unchecked, such as a dict for a model.
            raw: bytes = self._adapter.serializer.to_json(
                value, by_alias=True, warnings=False, round_trip=round_trip, exclude_unset=exclude_unset
            )
            return raw
        except ValueError as error:
            if "utf-8" not in str(error):
                raise
        if isinstance(value, bytes):  # a parameter with a constraint, which has no model to set options on
            return b'"%b"%b' % (b64encode(value), marks.BASE64)
        path = _path_of_binary(self._adapter.dump_python(value, warnings=False), "$")
        raise ValueError(
            f"pydantic writes bytes as text, but those at {path} are not UTF-8: give the model the options "
            'ser_json_bytes="base64" and val_json_bytes="base64"'
        )

    def _marked(self, value: Any, raw: bytes, validated: tuple[type, ...] = ()) -> bytes:
        try:
            payload = add_marks(value, raw, self._root_field, (object,) if self._marks_validated else validated)
        except msgspec.DecodeError:  # the model writes NaN as a constant, which only pydantic reads
            return raw
        if not self._needs_comparison and raw.find(_MASK.encode()) < 0:
            return payload
        found = positions(value, [marks.parse_marked(raw)], self._root_field)
        problem = next(filter(None, map(_masked_secret, found)), "")
        pairs = self._read_back(payload, found) if self._needs_comparison and not problem else []
        problem = problem or next(filter(None, starmap(_changed_member, pairs)), "")
        if problem and self._role != "result":
            raise ValueError(problem)
        if any(starmap(_loses_a_key, pairs)):
            # A receiver with another type may be able to read the key, so the decision is left to it. Inside the
            # brackets, the mark stays with a value that is one of several arguments.
            payload = payload[:1] + self._traits.lost_key_mark + payload[1:]
        return payload.rstrip() + marks.LOSSY if problem else payload

    @cached_property
    def _root_field(self) -> Any:
        return root_field(self._hint)

    def _read(self, payload: bytes) -> Any:
        with suppress(BadPayload):
            return self.decode(payload.replace(marks.VALIDATED, b" "))

    def _read_back(self, payload: bytes, found: list[Position]) -> list[tuple[Position, Position]]:
        """Pair the parts of a value that should not change with what a receiver with this hint would get."""
        parts = positions(self._read(payload), [marks.parse_marked(payload)], self._root_field)
        received = {part.path: part for part in parts}
        return [
            (sent, received[sent.path])
            for sent in found
            if sent.path in received
            and is_set(sent)
            and not (sent.may_have_moved or sent.field.validated_mark or sent.field.has_serializer)
        ]

    # -- decoding ------------------------------------------------------------------------------------------------------

    def decode(self, payload: bytes) -> Any:
        try:
            return self._decode_marked(payload) if marks.TAB in payload else self._decode_unmarked(payload)
        except (ValueError, RecursionError) as error:
            raise BadPayload(describe_error(error)) from None

    @cached_property
    def _decode_unmarked(self) -> Callable[[bytes], Any]:
        """pydantic's own decoder, unless the hint has values that it may shorten."""
        has_decimals, may_have_time_keys = "decimal" in self._traits.kinds, self._traits.may_have_time_keys
        validate = self._adapter.validator.validate_json

        def decode(payload: bytes) -> Any:
            if has_decimals and _LONG_NUMBER.search(payload) or may_have_time_keys and _NANOSECOND_KEY.search(payload):
                return self._decode_marked(payload)
            return validate(payload)

        return decode if has_decimals or may_have_time_keys else validate

    def _decode_marked(self, payload: bytes) -> Any:
        traits = self._traits
        if (names := traits.secrets + traits.unions) and marks.is_lossy(payload):
            raise BadPayload(
                f"JSON has masked a secret or lost the member of a union in {list(names)}: add a field_serializer "
                "that returns get_secret_value(), use a discriminated union, or receive the value as a dict"
            )
        if traits.lost_key_mark and traits.lost_key_mark in payload:
            raise BadPayload(
                "pydantic cannot read a key back from its own JSON: give the keys of a dict one simple type, such as "
                "str, int or IntEnum, and let a field with an AliasPath or two aliases be read as it is written, for "
                "example with populate_by_name=True"
            )
        rest = self._omit_defaults(payload) if payload.find(marks.UNSET) >= 0 and not traits.unions else payload
        has_long_numbers = "decimal" in traits.kinds and _LONG_NUMBER.search(rest)
        if has_long_numbers or marks.has_bytes(rest):
            value = self._validate_resolved(rest)
        else:
            value = self._adapter.validator.validate_json(rest)
        if traits.may_have_time_keys and _NANOSECOND_KEY.search(rest):
            self._check_time_keys(value, rest)
        is_restored = rest.find(marks.UNSET) < 0 or self._key_marks and self._key_marks.restore_unset(value, payload)
        if not is_restored:
            restore_unset(value, payload, self._root_field)
        if traits.has_validators and rest.find(marks.VALIDATED) >= 0:
            self._undo_second_validation(value, payload)
        return value

    def _omit_defaults(self, payload: bytes) -> bytes:
        try:
            data = marks.parse_suffixed(payload)
        except msgspec.DecodeError:  # pydantic reports invalid JSON, and reads NaN as a constant
            return payload
        for defaults in self._defaults:
            defaults.omit(data)
        return marks.write_suffixed(data)

    @cached_property
    def _defaults(self) -> list[Defaults]:
        return list(map(Defaults.of, self._json_schemas))

    def _check_time_keys(self, value: Any, payload: bytes) -> None:
        if any(map(_has_lost_times, positions(value, [marks.parse_marked(payload)], self._root_field))):
            raise BadPayload("a dict has lost items, and pydantic drops the nanoseconds of keys: declare them as str")

    def _validate_resolved(self, payload: bytes) -> Any:
        root = [marks.parse_marked(payload)]
        if self._resolve_marks(root):  # JSON cannot hold the bytes
            root = [marks.parse_marked(payload, keep_digits=False)]
            self._resolve_marks(root)
            data = msgspec.to_builtins(root[0], builtin_types=(bytes,), enc_hook=str)
            return self._adapter.validate_python(data, strict=False)
        return self._adapter.validate_json(marks.write_marked(root[0]))

    def _undo_second_validation(self, value: Any, payload: bytes) -> None:
        """Restore or refuse the fields that a validator has changed, although the sender had already run it."""
        written = self._to_json(value)
        if written == marks.remove_marks(payload):
            return
        found = filter(is_validated_again, positions(value, [marks.parse_marked(payload)], self._root_field))
        sent, once = self._json_by_path(value, payload), self._json_by_path(value, written)
        changed = [item for item in found if item.path in once and once[item.path] != sent.get(item.path)]
        if self._role == "result":
            for item in changed:
                restore_validated(item)
        # A server cannot trust the sender, so it keeps what its validators return. A time may be set on arrival.
        elif changed := [item for item in changed if not time_class(item.value.__class__)]:
            self._check_validated_once(changed, written, sent, once)

    def _check_validated_once(
        self, changed: list[Position], written: bytes, sent: dict[str, Any], once: dict[str, Any]
    ) -> None:
        """Raise BadPayload if a validator changes its own output for one of these fields. `written` is the JSON of the
        validated value. `sent` and `once` have the parts of the JSON by path, before and after validation.

        A validator that keeps changing only the order of a list, as `list(set(tags))` can, has approved the items and
        requires no order. The list then gets the order in which it was sent.
        """
        # A value that was assigned after the sender's validation changes once, and then stays the same.
        again = self._read(written)
        twice = {} if again is None else self._json_by_path(again, self._to_json(again))
        for item in changed:
            path = item.path
            if twice.get(path) == once[path]:
                continue
            if without_order(twice.get(path)) != without_order(once[path]):
                raise BadPayload(
                    f"the field at {path} has been through its validator, which would change it again: send a dict "
                    "with the original input, or make the validator leave its own output unchanged"
                )
            if without_order(sent[path]) == without_order(once[path]):
                object.__setattr__(item.owner, item.field.name, in_order(item.value, once[path], sent[path]))

    def _json_by_path(self, value: Any, raw: bytes) -> dict[str, Any]:
        found = positions(value, [marks.parse_marked(raw, keep_digits=False)], self._root_field)
        for position in found:  # equal sets can be written in different orders
            if isinstance(position.value, set | frozenset) and isinstance(position.container[position.key], list):
                position.container[position.key].sort(key=repr)
        return {position.path: position.container[position.key] for position in found}

    def _resolve_marks(self, root: list[Any]) -> bool:
        """Convert each value of a parsed payload to the form that pydantic expects. Returns True if one is bytes."""
        has_bytes, traits = False, self._traits
        raw_formats = {"binary", "base64url"} if traits.has_bytes_option else {"binary"}
        for schema in self._json_schemas:
            for container, key, members in marks.typed_positions(root, schema):
                data, formats = container[key], {member.get("format") for member in members}
                mark = marks.mark_of(data)
                if mark in (marks.BASE64, marks.UTF8) and formats & raw_formats:
                    has_bytes = True
                    container[key] = urlsafe_b64decode(data) if mark == marks.BASE64 else data.encode()
                elif mark == marks.UTF8 and formats & {"base64", "base64url"}:
                    container[key] = b64encode(data.encode()).decode()
                elif (
                    type(data) is dict
                    and marks.BASE64 in map(marks.mark_of, data)
                    and any(member.get("propertyNames", {}).get("format") in raw_formats for member in members)
                ):
                    has_bytes = True
                    for name in list(data):
                        data[urlsafe_b64decode(name)] = data.pop(name)
                elif type(data) is msgspec.Raw and "decimal" in formats:
                    container[key] = bytes(data).decode()  # pydantic would read the number as a float first
        return has_bytes

    @cached_property
    def _json_schemas(self) -> list[marks.Json]:
        """The JSON schemas of the hint, with aliases and, if that differs, with field names."""
        from pydantic.json_schema import GenerateJsonSchema

        class Generator(GenerateJsonSchema):
            def emit_warning(self, kind: Any, detail: str) -> None:
                pass

            def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> marks.Json:
                return {}

            def get_default_value(self, schema: Any) -> Any:
                factory = schema.get("default_factory")
                return factory() if factory in (list, dict, set) else super().get_default_value(schema)

            def decimal_schema(self, schema: Any) -> marks.Json:
                return {"format": "decimal"}

        try:
            first, second = (
                self._adapter.json_schema(by_alias=way, schema_generator=Generator) for way in (True, False)
            )
        except Exception:  # users' schema hooks can raise anything, and the type is usable without a schema
            return [{}]
        return [first] if first == second else [first, second]


def describe_error(error: Exception) -> str:
    """Return the fields and reasons of a validation error. pydantic's own text would quote the input."""
    if not hasattr(error, "errors"):
        return str(error)
    problems = []
    for item in error.errors()[:MAX_PROBLEMS]:
        # pydantic puts "[key]" after a dict key that is itself the invalid value.
        steps = [step for step, following in pairwise([*item["loc"], None]) if following != "[key]"]
        path = "".join(f"[{step}]" if isinstance(step, int) else f".{step:.80}" for step in steps)
        reason = item["msg"]
        if item["type"] == "union_tag_invalid":
            reason = "{discriminator} should be one of {expected_tags}".format_map(item["ctx"])
        elif item["loc"][-1:] == ("[key]",) and item["type"] in ("enum", "literal_error", "tuple_type", "model_type"):
            reason += ", but a key in JSON is always a string: use keys such as str, int or IntEnum"
        elif item["type"] in ("uuid_parsing", "bytes_invalid_encoding", "base64_decode"):
            reason = re.split("[,:]", reason)[0]
        elif isinstance(text := item["input"], str) and len(text) > 2 and "expected" not in item.get("ctx", {}):
            reason = reason.replace(text, "...") if text in str(item.get("ctx")) else reason
        problems.append(f"{reason} - at `${path}`")
    return "; ".join(problems)


def _has_lost_times(position: Position) -> bool:
    """Whether this is a dict with times as keys, and has fewer items than its JSON."""
    value, data = position.value, position.container[position.key]
    return (
        isinstance(value, dict)
        and type(data) is dict
        and len(value) < len(data)
        and any(time_class(key.__class__) for key in value)
    )


def _dict_without_conflicts(items: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(merged := dict(items)) < len(items) and (lost := [key for key, item in items if merged[key] != item]):
        raise ValueError(
            f"two keys with different values would become the same string, {lost[0]!r:.80}: use keys of one type in a "
            "dict, and give each field and extra its own name"
        )
    return merged


_check_keys = json.JSONDecoder(
    object_pairs_hook=_dict_without_conflicts, parse_float=str.encode, parse_constant=str.encode
).decode
"""Raises ValueError if an object in a JSON text has two values for one key."""


def _masked_secret(position: Position) -> str:
    if not hasattr(position.value, "get_secret_value") or position.container[position.key] != _MASK:
        return ""
    return (
        f"the secret at {position.path} would arrive as asterisks: to send it, add a field_serializer that returns "
        "get_secret_value(); to leave it out, use Field(exclude=True)"
    )


def _changed_member(position: Position, received: Position) -> str:
    """Describe a part of a value if it would arrive as another member of its union, or as other bytes."""
    sent, other, field = position.value, received.value, position.field
    is_same_kind = isinstance(sent, type(other)) or isinstance(sent, list | tuple) and type(other) in (list, tuple)
    if (
        other is not None
        and not field.is_custom
        and (isinstance(sent, bytes) or field.has_union and not is_same_kind)
        and sent != other
    ):
        return f"the {type(sent).__name__} at {position.path} would arrive as a different {type(other).__name__}"
    return ""


def _loses_a_key(position: Position, received: Position) -> bool:
    """Whether a field would not be found under its alias, or a key of a dict would change its type. Integer keys may
    become strings, and so may all keys under `Any`.
    """
    sent, other, field = position.value, received.value, position.field
    if isinstance(sent, dict) and isinstance(other, dict):
        return len(other) < len(received.container[received.key]) or not (
            field.is_custom or {int, str}.issuperset(map(type, sent.keys() - other))
        )
    return position.is_field and is_model(position.owner) and not field.read_as and bool(sent != other)


def _path_of_binary(data: Any, path: str) -> str:
    if isinstance(data, bytes):
        return "" if data.decode(errors="ignore").encode() == data else path
    items = data.items() if isinstance(data, dict) else enumerate(data) if isinstance(data, list | tuple) else ()
    return next(filter(None, (_path_of_binary(item, f"{path}.{key}") for key, item in items)), "")


def _adapter(hint: Any) -> Any:
    try:
        from pydantic import TypeAdapter
    except ImportError as error:
        raise TypeError("annotated_types constraints need pydantic: install it, or use msgspec.Meta") from error
    for part in nested_hints(hint, into_records=True):
        if is_typed_dict(part) and type(part).__module__ == "typing":
            _teach_typed_dict(part)
    return TypeAdapter(hint)


def _teach_typed_dict(kind: Any) -> None:
    """Make pydantic accept a `typing.TypedDict`, which it refuses before Python 3.12."""
    import typing_extensions

    hints = typing_extensions.get_type_hints(kind, include_extras=True)
    twin = typing_extensions.TypedDict(kind.__name__, hints)  # type: ignore[misc]  # made at run time
    twin.__required_keys__, twin.__optional_keys__ = kind.__required_keys__, kind.__optional_keys__
    kind.__get_pydantic_core_schema__ = staticmethod(lambda source, handler: handler.generate_schema(twin))


def _belongs_to_pydantic(item: Any) -> bool:
    if isinstance(item, type):
        names = ("__pydantic_core_schema__", "__get_pydantic_core_schema__")
        return not is_typed_dict(item) and any(hasattr(item, name) for name in names)  # see `_teach_typed_dict`
    return type(item).__module__.partition(".")[0] in _LIBRARIES
