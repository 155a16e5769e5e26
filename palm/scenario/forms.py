"""Converts YAML nodes to typed values. A `Form` object parses one value, and a dataclass describes a whole YAML mapping
(a "block").

Each field of a dataclass that describes a YAML mapping is annotated with a `FieldKey`, which gives the field's YAML key
and the parser for its value. The function `parse_block` parses a YAML mapping into an instance of the dataclass and
rejects unknown keys. The JSON Schema of scenario files is generated from the same field annotations.
"""

from __future__ import annotations

import re
from dataclasses import MISSING, Field, dataclass, fields
from functools import cache
from types import MappingProxyType
from typing import (
    Annotated,
    Any,
    Callable,
    ClassVar,
    Generic,
    Iterable,
    Mapping,
    Protocol,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
)

from palm.core.text.names import is_name
from palm.errors import did_you_mean
from palm.scenario import units
from palm.scenario.yaml_strict import Node, Text, YamlList, YamlMapping

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class DataclassType(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]


D = TypeVar("D", bound=DataclassType)


@dataclass(frozen=True, slots=True)
class Form(Generic[T_co]):
    """A parser for one kind of value in a scenario file.

    The function `read` converts a YAML node to the value. For invalid input, `read` raises a ScenarioError that
    includes the description in `expected`.
    """

    expected: str
    read: Callable[[Node], T_co]
    schema: Callable[[], Mapping[str, Any]] = dict
    """A function that returns the JSON Schema that best describes the values this parser accepts. The default is an
    empty JSON Schema, which accepts any value.
    """


@dataclass(frozen=True, slots=True)
class FieldKey:
    """`Annotated` metadata with a field's YAML key and its parser. Fields without this metadata are not read from the
    file.
    """

    name: str
    form: Form[Any]  # the field's annotation gives the value's type


# -- scalars ----------------------------------------------------------------------------------------------------------


def scalar(expected: str, value: Callable[[str], T], kinds: Iterable[str] = ("str",), *, pattern: str = "") -> Form[T]:
    """Return a parser for a YAML scalar.

    The function `value` converts the scalar's text, and raises ValueError with a hint if the text is invalid. The
    regular expression `pattern` describes valid text in the generated JSON Schema.
    """
    allowed = frozenset(kinds)

    def read(node: Node) -> T:
        if not isinstance(node, Text):
            node.refuse(expected)
        if node.kind == "null":
            node.refuse(expected)
        try:
            read_value = value(node.value)
        except ValueError as error:
            node.refuse(expected, f" ({error})" if str(error) else "")
        if node.kind not in allowed:
            node.refuse(expected, "; without quotes" if node.kind == "str" else "; quote it")
        return read_value

    types = {"int": "integer", "float": "number", "bool": "boolean"}
    of = sorted({types.get(kind, "string") for kind in allowed})
    shape: dict[str, Any] = {"type": of[0] if len(of) == 1 else of, "description": expected}
    return Form(expected, read, lambda: {**shape, "pattern": pattern} if pattern else shape)


def whole(least: int, most: int) -> Form[int]:
    """Return a parser for an integer from `least` to `most` inclusive. Underscores, as in `20_000`, are allowed."""
    expected = f"a whole number from {least} to {most}"

    def value(text: str) -> int:
        if re.fullmatch(r"0|-?[1-9]\d{0,18}|[1-9]\d{0,2}(_\d{3}){1,6}", text) is None:
            raise ValueError
        if not least <= int(text) <= most:
            raise ValueError
        return int(text)

    form = scalar(expected, value, ("int",))
    return Form(expected, form.read, lambda: {"type": "integer", "minimum": least, "maximum": most})


def one_of(what: str, known: Iterable[str]) -> Form[str]:
    """Return a parser for one of the `known` words. The error for any other word suggests the closest match."""
    known = tuple(known)

    def value(text: str) -> str:
        if text in known:
            return text
        raise ValueError(did_you_mean(text, known).strip(" ()") or f"there are {', '.join(known)}")

    return Form(what, scalar(what, value).read, lambda: {"enum": list(known), "description": what})


def _name(text: str) -> str:
    if not is_name(text):
        raise ValueError("1 to 128 of ASCII letters, digits, '_' and '-'")
    return text


def _text(text: str) -> str:
    if not text.strip():
        raise ValueError("it is empty")
    return text


def _flag(text: str) -> bool:
    if text not in ("true", "false"):
        raise ValueError
    return text == "true"


_NAMES = "^[A-Za-z0-9_-]{1,128}$"
NAME = scalar("a name", _name, pattern=_NAMES)
TEXT = scalar("text", _text, pattern=r"\S")
FLAG = scalar("true or false", _flag, ("bool",))
DURATION = scalar("a time such as 12s, 1500ms or 400us", units.duration_ns, pattern=units.DURATION_PATTERN)
SHIFT = scalar("a time forward or back such as 1h or -90s", units.shift_ns, pattern=units.SHIFT_PATTERN)
SIZE = scalar("a size such as 100B or 64KiB", units.size_bytes, pattern=units.SIZE_PATTERN)
RATE = scalar("a rate such as 500/s", units.rate, pattern=units.RATE_PATTERN)
BANDWIDTH = scalar("a bandwidth such as 10MiB/s", units.bytes_per_s, pattern=units.BANDWIDTH_PATTERN)
CHANCE = scalar("a chance such as 0.5%", units.chance, ("str", "int", "float"), pattern=units.CHANCE_PATTERN)

# -- lists and mappings -----------------------------------------------------------------------------------------------


def list_of(form: Form[T], least: int = 0) -> Form[tuple[T, ...]]:
    expected = f"a list, each item {form.expected}"

    def read(node: Node) -> tuple[T, ...]:
        if not isinstance(node, YamlList):
            node.refuse(expected, ": put it in [brackets]" if isinstance(node, Text) else "")
        if len(node.items) < least:
            node.refuse(f"at least {least} of these: {form.expected}")
        return tuple(form.read(item) for item in node.items)

    return Form(expected, read, lambda: {"type": "array", "items": dict(form.schema()), "minItems": least})


def map_of(form: Form[T], least: int = 0) -> Form[Mapping[str, T]]:
    """Return a parser for a mapping with arbitrary keys and values of one type. The parsed mapping is read-only and
    keeps the order of the file.
    """
    expected = f"a mapping from names to {form.expected}"

    def read(node: Node) -> Mapping[str, T]:
        if not isinstance(node, YamlMapping):
            node.refuse(expected)
        for name, value in node.entries.items():
            if not is_name(name):
                value.place.refuse(
                    f"the key is not a name: {NAME.expected} is 1 to 128 of ASCII letters, digits, '_' and '-'"
                )
        if len(node.entries) < least:
            node.refuse(expected)
        return MappingProxyType({name: form.read(value) for name, value in node.entries.items()})

    def schema() -> Mapping[str, Any]:
        names = {"propertyNames": {"pattern": _NAMES}}
        return {"type": "object", "additionalProperties": dict(form.schema()), "minProperties": least, **names}

    return Form(expected, read, schema)


def choice(what: str, known: Mapping[str, Form[T]], *, bare: str = "") -> Form[T]:
    """Return a parser for a YAML mapping with a single key, such as `{fixed: 1ms}`.

    The key selects one of the parsers in `known`, which then parses the key's value. The optional argument `bare` names
    a default key that may be omitted: with `bare="fixed"`, the text `1ms` means `{fixed: 1ms}`.
    """
    names = ", ".join(known)
    expected = (
        f"{what}: one of {names}" if not bare else f"{what}: {known[bare].expected}, or a mapping of one of {names}"
    )

    def read(node: Node) -> T:
        if bare and isinstance(node, Text):
            return known[bare].read(node)
        if not isinstance(node, YamlMapping) or len(node.entries) != 1:
            node.refuse(expected)
        [(name, value)] = node.entries.items()
        if name in known:
            return known[name].read(value)
        value.place.refuse(f"expected {what}: one of {names}, found {name!r:.200}{did_you_mean(name, known)}")

    def schema() -> Mapping[str, Any]:
        properties = {name: dict(form.schema()) for name, form in known.items()}
        one: dict[str, Any] = {"type": "object", "properties": properties, "additionalProperties": False}
        one |= {"minProperties": 1, "maxProperties": 1}
        return {"anyOf": [dict(known[bare].schema()), one]} if bare else one

    return Form(expected, read, schema)


# -- blocks -----------------------------------------------------------------------------------------------------------


def keys_of(block: type[DataclassType]) -> Mapping[str, tuple[Field[Any], FieldKey]]:
    """Return the YAML keys of the dataclass `block`, in the order of its fields."""
    return _keys_of(block)


@cache
def _keys_of(
    block: Any,
) -> Mapping[str, tuple[Field[Any], FieldKey]]:  # mypy does not know that dataclasses hash as types
    hints = get_type_hints(block, include_extras=True)
    keys: dict[str, tuple[Field[Any], FieldKey]] = {}
    for one in fields(block):
        hint = hints[one.name]
        notes = get_args(hint)[1:] if get_origin(hint) is Annotated else ()
        for note in notes:
            if isinstance(note, FieldKey):
                keys[note.name] = (one, note)
    return MappingProxyType(keys)


def required_of(block: type[DataclassType]) -> tuple[str, ...]:
    return tuple(
        name for name, (one, _) in keys_of(block).items() if one.default is MISSING and one.default_factory is MISSING
    )


def parse_block(node: Node, block: type[D], *, what: str, beside: Iterable[str] = ()) -> D:
    """Parse a YAML mapping into an instance of the dataclass `block`.

    Unknown keys are rejected, except for those listed in the argument `beside`, which are ignored. If the dataclass has
    a field named `line`, that field is set to the line number at which the mapping starts.
    """
    if not isinstance(node, YamlMapping):
        node.refuse(f"a mapping with {', '.join([*beside, *keys_of(block)])}")
    known = keys_of(block)
    everything = [*beside, *known]
    for name, value in node.entries.items():
        if name not in everything:
            hint = did_you_mean(name, everything) or f"; its keys are {', '.join(everything)}"
            value.place.refuse(f"{what} has no key {name!r:.200}{hint}")
    for name in required_of(block):
        if name not in node.entries:
            node.place.refuse(f"{what} needs the key {name!r}: {known[name][1].form.expected}")
    values = {one.name: key.form.read(node.entries[name]) for name, (one, key) in known.items() if name in node.entries}
    if "line" in block.__dataclass_fields__:
        values["line"] = node.place.line
    return block(**values)


def exactly_one(*keys: str) -> Mapping[str, Any]:
    """Return a JSON Schema rule that requires a mapping to have exactly one of the given keys."""
    return {"oneOf": [{"required": [key]} for key in keys]}


def block_of(
    block: type[D],
    what: str,
    *,
    check: Callable[[D, Node], None] | None = None,
    rules: Mapping[str, Any] = MappingProxyType({}),
) -> Form[D]:
    """Return a parser that converts a YAML mapping to an instance of the dataclass `block`.

    The optional function `check` is called on the parsed instance to reject contradictory values. The argument `rules`
    holds extra JSON Schema keywords that describe which combinations of values are valid.
    """

    def read(node: Node) -> D:
        value = parse_block(node, block, what=what)
        if check is not None:
            check(value, node)
        return value

    return Form(what, read, lambda: {**schema_of(block), **rules})


def schema_of(block: type[DataclassType], *beside: type[DataclassType]) -> Mapping[str, Any]:
    """Return the JSON Schema for the dataclass `block`, extended with the YAML keys of any further dataclasses passed
    in `beside`.
    """
    properties: dict[str, Any] = {}
    required: list[str] = []
    for one in (*beside, block):
        required += required_of(one)
        for name, (_, key) in keys_of(one).items():
            properties[name] = {"description": key.form.expected, **key.form.schema()}
    shape: dict[str, Any] = {"type": "object", "properties": properties, "additionalProperties": False}
    if required:
        shape["required"] = required
    if block.__doc__ and not block.__doc__.startswith(f"{block.__name__}("):  # skip the generated docstring
        shape["description"] = " ".join(block.__doc__.split())
    return shape
