"""Converts YAML nodes to typed values. A `Parser` parses one value, and a dataclass describes a whole YAML
mapping (a "block").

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
    Any,
    Callable,
    ClassVar,
    Generic,
    Iterable,
    Mapping,
    Protocol,
    TypeVar,
    get_args,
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
class Parser(Generic[T_co]):
    """A parser for one kind of value in a scenario file.

    The function `read` converts a YAML node to a Python value. For invalid input, `read` raises a ScenarioError whose
    message includes `expected`, a description of the valid input.
    """

    expected: str
    read: Callable[[Node], T_co]
    schema: Callable[[], Mapping[str, Any]] = dict
    """A function that returns the JSON Schema that best describes the values this parser accepts. The default is an
    empty JSON Schema, which accepts any value.
    """


@dataclass(frozen=True, slots=True)
class FieldKey:
    """Metadata that gives the YAML key and the parser for a dataclass field. The metadata is attached to the field's
    type with `Annotated`. Fields without this metadata are not read from the file.
    """

    name: str
    parser: Parser[Any]  # the field's annotation gives the value's type


# -- scalars ----------------------------------------------------------------------------------------------------------


def scalar(
    expected: str, convert: Callable[[str], T], kinds: Iterable[str] = ("str",), *, pattern: str = ""
) -> Parser[T]:
    """Return a parser for a YAML scalar.

    The function `convert` converts the scalar's text, and raises ValueError with a hint if the text is invalid. The
    regular expression `pattern` describes valid text in the generated JSON Schema.
    """
    allowed = frozenset(kinds)

    def read(node: Node) -> T:
        if not isinstance(node, Text) or node.kind == "null":
            node.reject(expected)
        try:
            read_value = convert(node.value)
        except ValueError as error:
            node.reject(expected, f" ({error})" if str(error) else "")
        if node.kind not in allowed:
            node.reject(expected, "; remove the quotes" if node.kind == "str" else "; quote it")
        return read_value

    types = {"int": "integer", "float": "number", "bool": "boolean"}
    json_types = sorted({types.get(kind, "string") for kind in allowed})
    json_schema: dict[str, Any] = {
        "type": json_types[0] if len(json_types) == 1 else json_types,
        "description": expected,
    }
    return Parser(expected, read, lambda: {**json_schema, "pattern": pattern} if pattern else json_schema)


def integer(minimum: int, maximum: int) -> Parser[int]:
    """Return a parser for an integer from `minimum` to `maximum` inclusive. Underscores, as in `20_000`, are
    allowed."""
    expected = f"a whole number from {minimum} to {maximum}"

    def value(text: str) -> int:
        if not (re.fullmatch(r"0|-?[1-9]\d{0,18}|[1-9]\d{0,2}(_\d{3}){1,6}", text) and minimum <= int(text) <= maximum):
            raise ValueError
        return int(text)

    parser = scalar(expected, value, ("int",))
    return Parser(expected, parser.read, lambda: {"type": "integer", "minimum": minimum, "maximum": maximum})


def one_of(description: str, known: Iterable[str]) -> Parser[str]:
    """Return a parser for one of the `known` words. The error for any other word suggests the closest match."""
    known = tuple(known)

    def value(text: str) -> str:
        if text in known:
            return text
        raise ValueError(did_you_mean(text, known).strip(" ()") or f"choose from {', '.join(known)}")

    return Parser(
        description, scalar(description, value).read, lambda: {"enum": list(known), "description": description}
    )


def exact_version(version: str, other_version_hint: str) -> Parser[str]:
    """Return a parser for a file's format, such as `scenario/1`. The hint is for a file with another number."""

    def read(node: Node) -> str:
        found = node.value if isinstance(node, Text) else ""
        if found != version:
            is_other_version = found.startswith(version.partition("/")[0] + "/")
            node.reject(version, f" ({other_version_hint})" if is_other_version else did_you_mean(found, [version]))
        return version

    return Parser(version, read, lambda: {"const": version})


def text_if(is_valid: Callable[[str], object], hint: str) -> Callable[[str], str]:
    """Return a `convert` function for `scalar` that keeps valid text unchanged, and rejects other text with `hint`."""

    def convert(text: str) -> str:
        if not is_valid(text):
            raise ValueError(hint)
        return text

    return convert


def _parse_flag(text: str) -> bool:
    if text not in ("true", "false"):
        raise ValueError
    return text == "true"


_NAME_PATTERN = "^[A-Za-z0-9_-]{1,128}$"
NAME = scalar("a name", text_if(is_name, "use 1 to 128 ASCII letters, digits, '_' or '-'"), pattern=_NAME_PATTERN)
TEXT = scalar("text", text_if(str.strip, "it is empty"), pattern=r"\S")
FLAG = scalar("true or false", _parse_flag, ("bool",))
DURATION = scalar("a time such as 12s, 1500ms or 400us", units.duration_ns, pattern=units.DURATION_PATTERN)
SIGNED_DURATION = scalar("a positive or negative time such as 1h or -90s", units.shift_ns, pattern=units.SHIFT_PATTERN)
SIZE = scalar("a size such as 100B or 64KiB", units.size_bytes, pattern=units.SIZE_PATTERN)
RATE = scalar("a rate such as 500/s", units.rate, pattern=units.RATE_PATTERN)
BANDWIDTH = scalar("a bandwidth such as 10MiB/s", units.bytes_per_s, pattern=units.BANDWIDTH_PATTERN)
PROBABILITY = scalar(
    "a probability such as 0.5%", units.probability, ("str", "int", "float"), pattern=units.PROBABILITY_PATTERN
)

# -- lists and mappings -----------------------------------------------------------------------------------------------


def list_of(parser: Parser[T], min_items: int = 0) -> Parser[tuple[T, ...]]:
    expected = f"a list in which each item is {parser.expected}"

    def read(node: Node) -> tuple[T, ...]:
        if not isinstance(node, YamlList):
            node.reject(expected, ": put it in [brackets]" if isinstance(node, Text) else "")
        if len(node.items) < min_items:
            node.reject(f"at least {min_items} of these: {parser.expected}")
        return tuple(parser.read(item) for item in node.items)

    return Parser(expected, read, lambda: {"type": "array", "items": dict(parser.schema()), "minItems": min_items})


def map_of(parser: Parser[T], min_items: int = 0) -> Parser[Mapping[str, T]]:
    """Return a parser for a mapping with arbitrary keys and values of one type. The parsed mapping is read-only and
    keeps the order of the file.
    """
    expected = f"a mapping from names to {parser.expected}"

    def read(node: Node) -> Mapping[str, T]:
        if not isinstance(node, YamlMapping):
            node.reject(expected)
        for name, value in node.entries.items():
            if not is_name(name):
                value.position.reject(
                    f"the key is not a name: {NAME.expected} is 1 to 128 ASCII letters, digits, '_' or '-'"
                )
        if len(node.entries) < min_items:
            node.reject(expected)
        return MappingProxyType({name: parser.read(value) for name, value in node.entries.items()})

    def schema() -> Mapping[str, Any]:
        names = {"propertyNames": {"pattern": _NAME_PATTERN}}
        return {"type": "object", "additionalProperties": dict(parser.schema()), "minProperties": min_items, **names}

    return Parser(expected, read, schema)


def choice(description: str, known: Mapping[str, Parser[T]], *, bare: str = "") -> Parser[T]:
    """Return a parser for a YAML mapping with a single key, such as `{fixed: 1ms}`.

    The key selects one of the parsers in `known`, which then parses the key's value. The optional argument `bare` names
    a default key that may be omitted: with `bare="fixed"`, the text `1ms` means `{fixed: 1ms}`.
    """
    names = ", ".join(known)
    expected = (
        f"{description}: one of {names}"
        if not bare
        else f"{description}: {known[bare].expected}, or a mapping of one of {names}"
    )

    def read(node: Node) -> T:
        if bare and isinstance(node, Text):
            return known[bare].read(node)
        if not isinstance(node, YamlMapping) or len(node.entries) != 1:
            node.reject(expected)
        [(name, value)] = node.entries.items()
        if name in known:
            return known[name].read(value)
        value.position.reject(f"expected {description}: one of {names}, found {name!r:.200}{did_you_mean(name, known)}")

    def schema() -> Mapping[str, Any]:
        properties = {name: dict(parser.schema()) for name, parser in known.items()}
        mapping: dict[str, Any] = {"type": "object", "properties": properties, "additionalProperties": False}
        mapping |= {"minProperties": 1, "maxProperties": 1}
        return {"anyOf": [dict(known[bare].schema()), mapping]} if bare else mapping

    return Parser(expected, read, schema)


# -- blocks -----------------------------------------------------------------------------------------------------------


def _keys_of(block: type[DataclassType]) -> Mapping[str, tuple[Field[Any], FieldKey]]:
    hints = get_type_hints(block, include_extras=True)
    return MappingProxyType(
        {
            key.name: (block_field, key)
            for block_field in fields(block)
            for key in get_args(hints[block_field.name])
            if isinstance(key, FieldKey)
        }
    )


keys_of: Callable[[type[DataclassType]], Mapping[str, tuple[Field[Any], FieldKey]]] = cache(_keys_of)
"""Returns the YAML keys of a dataclass, in the order of its fields."""


def required_of(block: type[DataclassType]) -> tuple[str, ...]:
    return tuple(
        name
        for name, (block_field, _) in keys_of(block).items()
        if block_field.default is MISSING and block_field.default_factory is MISSING
    )


def parse_block(node: Node, block: type[D], *, description: str, extra_keys: Iterable[str] = ()) -> D:
    """Parse a YAML mapping into an instance of the dataclass `block`.

    Unknown keys are rejected, except for those listed in the argument `extra_keys`, which are ignored. If the dataclass
    has a field named `line`, that field is set to the line number at which the mapping starts.
    """
    if not isinstance(node, YamlMapping):
        node.reject(f"a mapping with {', '.join([*extra_keys, *keys_of(block)])}")
    known = keys_of(block)
    allowed = [*extra_keys, *known]
    for name, value in node.entries.items():
        if name not in allowed:
            hint = did_you_mean(name, allowed) or f"; its keys are {', '.join(allowed)}"
            value.position.reject(f"{description} has no key {name!r:.200}{hint}")
    for name in required_of(block):
        if name not in node.entries:
            node.position.reject(f"{description} needs the key {name!r}: {known[name][1].parser.expected}")
    values = {
        block_field.name: key.parser.read(node.entries[name])
        for name, (block_field, key) in known.items()
        if name in node.entries
    }
    if "line" in block.__dataclass_fields__:
        values["line"] = node.position.line
    return block(**values)


def exactly_one(*keys: str) -> Mapping[str, Any]:
    """Return a JSON Schema rule that requires a mapping to have exactly one of the given keys."""
    return {"oneOf": [{"required": [key]} for key in keys]}


def block_of(
    block: type[D],
    description: str,
    *,
    check: Callable[[D, Node], None] | None = None,
    rules: Mapping[str, Any] = MappingProxyType({}),
) -> Parser[D]:
    """Return a parser that converts a YAML mapping to an instance of the dataclass `block`.

    The optional function `check` is called on the parsed instance to reject contradictory values. The argument `rules`
    holds extra JSON Schema keywords that describe which combinations of values are valid.
    """

    def read(node: Node) -> D:
        value = parse_block(node, block, description=description)
        if check is not None:
            check(value, node)
        return value

    return Parser(description, read, lambda: {**schema_of(block), **rules})


def schema_of(block: type[DataclassType], *extra_blocks: type[DataclassType]) -> Mapping[str, Any]:
    """Return the JSON Schema for the dataclass `block`, extended with the YAML keys of any further dataclasses passed
    in `extra_blocks`.
    """
    properties: dict[str, Any] = {}
    required: list[str] = []
    for block_type in (*extra_blocks, block):
        required += required_of(block_type)
        for name, (_, key) in keys_of(block_type).items():
            properties[name] = {"description": key.parser.expected, **key.parser.schema()}
    json_schema: dict[str, Any] = {"type": "object", "properties": properties, "additionalProperties": False}
    if required:
        json_schema["required"] = required
    if block.__doc__ and not block.__doc__.startswith(f"{block.__name__}("):  # skip the generated docstring
        json_schema["description"] = " ".join(block.__doc__.split())
    return json_schema


def variant_schemas(
    key: str, blocks: Mapping[str, type[DataclassType]], common: type[DataclassType]
) -> list[dict[str, Any]]:
    """Return the JSON Schemas of a mapping that has the keys of `common`, and of the block that its `key` names."""
    schemas = {name: schema_of(block, common) for name, block in blocks.items()}
    return [
        {**schema, "properties": {**schema["properties"], key: {"const": name}}} for name, schema in schemas.items()
    ]
