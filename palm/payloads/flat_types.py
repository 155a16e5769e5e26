"""The types whose values can be checked without a round trip through JSON, and decoded without running user code.

Such a type is *flat*: a scalar, an enum, a literal, or a list of one of these, each with or without None. The codecs
and the workers of direct jobs generate code from the checks here, as a dataclass generates its methods, because a loop
over a record's fields takes twice as long. A value that fails its check may still be valid, so it goes through JSON.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from operator import countOf
from types import GenericAlias, NoneType, UnionType
from typing import Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

from palm.core.limits import MAX_JSON_RATIO
from palm.payloads.values import time_class

JSON_CLASSES = (bool, int, float, str)


class _Scalar(NamedTuple):
    """Python expressions about a value `{0}` that has exactly the hinted class.

    Attributes:
        is_exact: Whether it would come back unchanged from JSON.
        is_writable: Whether encoding it would succeed, and give fewer than `{max_chars}` characters.
    """

    is_exact: str = ""
    is_writable: str = ""


_SCALARS = {
    "builtins.bool": _Scalar(),
    "builtins.int": _Scalar(is_writable="{0}.bit_length() < 64"),
    "builtins.float": _Scalar("isfinite({0})"),
    "builtins.str": _Scalar(is_writable="len({0}) < {max_chars} and ({0}.isascii() or is_unicode({0}))"),
    "datetime.date": _Scalar(),
    "datetime.datetime": _Scalar("({0}.tzinfo is None or has_plain_offset({0}))"),
    "datetime.time": _Scalar("{0}.tzinfo is None"),
    "datetime.timedelta": _Scalar("-365 < {0}.days < 365"),  # pydantic writes a longer one in years
    "decimal.Decimal": _Scalar("{0}.is_finite()", "{0}.__sizeof__() < {max_chars} // 3"),  # under 3 digits a byte
    "uuid.UUID": _Scalar(),
}
"""The classes are named, because this layer may not import modules that read the clock."""

_ZONE_MODULES = frozenset({"datetime", "zoneinfo", "pydantic_core._pydantic_core"})

MAX_CHECKED_ITEMS = 32
"""For a longer list, the round trip in C is as fast as a check in Python. `is_vector` is faster than both."""

_VALUE_BYTES = 48
"""More than a value without a length takes in JSON, with its punctuation."""


class FlatType(NamedTuple):
    """A flat type.

    Attributes:
        cls: The class of its values other than None.
        item: The type of a list's items.
        choices: The values of a literal.
    """

    cls: type
    is_optional: bool
    item: FlatType | None = None
    choices: tuple[Any, ...] = ()

    @property
    def hint(self) -> Any:
        """A hint that msgspec decodes without a hook."""
        hint: Any = self.cls
        if self.item is not None:
            hint = GenericAlias(list, self.item.hint)
        elif self.choices:
            hint = Literal[self.choices]
        return hint | None if self.is_optional else hint

    @property
    def scalar_class(self) -> type:
        return (self.item or self).cls


Fields = dict[str, FlatType]


def flat_type(hint: Any) -> FlatType | None:
    """Return None if the hint is not flat."""
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    others = [member for member in members if member is not NoneType]
    if len(others) != 1:
        return None
    [member] = others
    is_optional = len(members) > 1
    arguments = get_args(member)
    if get_origin(member) is list and len(arguments) == 1:
        item = flat_type(arguments[0])
        return FlatType(list, is_optional, item) if item and not item.item else None
    if get_origin(member) is Literal and _are_plain_choices(arguments):
        return FlatType(type(arguments[0]), is_optional, choices=arguments)
    if not isinstance(member, type):
        return None
    if name_of(member) in _SCALARS:
        # The simulator's `date` and `datetime` have the names of the real classes, and create instances of those.
        return FlatType(time_class(member) or member, is_optional)
    return FlatType(member, is_optional) if _is_plain_enum(member) else None


def is_vector(value: Any) -> bool:
    """Whether this is a long list of finite floats, such as an embedding, which would come back unchanged from JSON."""
    if type(value) is not list or len(value) <= MAX_CHECKED_ITEMS or type(value[0]) is not float:
        return False
    if countOf(map(type, value), float) != len(value):
        return False
    return math.isfinite(sum(value))  # any NaN or infinity reaches the sum


def flat_fields(hints: Mapping[str, Any]) -> Fields:
    """Return the type of each field, or nothing unless all are flat."""
    found = Fields()
    for name, hint in hints.items():
        field = flat_type(hint)
        if field is None or name.startswith("_"):
            return {}
        found[name] = field
    return found


def dataclass_fields(hint: Any) -> Fields:
    """Return the fields of a dataclass that has only flat ones and no `__post_init__`, and none for any other hint."""
    if not (isinstance(hint, type) and is_dataclass(hint)) or hasattr(hint, "__post_init__"):
        return {}
    hints = get_type_hints(hint, include_extras=True)
    return flat_fields({field.name: hints[field.name] for field in fields(hint)})


def compile_checks(
    template: str,
    record_fields: Fields,
    scope: dict[str, Any],
    *,
    max_bytes: int | None = None,
    read: str = "record.{}",
    **parts: str,
) -> Any:
    """Return the function `generated` that a template defines, with `scope` as its globals.

    Besides `parts`, the template can use `{extractions}`, which are statements that `read` each field, `{checks}`,
    which is true if the values are valid and exact, `{values}`, which lists them, and `{release}`, a statement that
    drops the references to them.

    Pass `max_bytes` to keep the values instead of encoding them. The checks then ensure that they can be encoded later
    within that size, and lists are copied.
    """
    scope = scope | {"isfinite": math.isfinite, "has_plain_offset": _has_plain_offset, "is_unicode": _is_unicode}
    extractions = []
    checks = []
    values = []
    max_chars = None
    if max_bytes is not None and record_fields:
        free_bytes = max_bytes - sum(_VALUE_BYTES + len(name.encode()) for name in record_fields)
        max_chars = free_bytes // (MAX_JSON_RATIO * len(record_fields))
        if free_bytes <= 0:  # no record fits
            checks.append("False")
    for index, (name, field) in enumerate(record_fields.items()):
        variable = f"field_{index}"  # the field's own name could hide one that the template uses
        extractions.append(f"{variable} = {read.format(name)}")
        checks.append(_check_of(field, variable, max_chars, scope))
        must_copy = field.item and max_bytes is not None
        values.append(f"None if {variable} is None else {variable}.copy()" if must_copy else variable)
    source = fill_template(
        template,
        extractions="\n".join(extractions) or "pass",
        checks=_conjunction(checks or ["False"]),
        values=", ".join(values) or "None",
        release=" = ".join([*(f"field_{index}" for index in range(len(record_fields))), "None"]),
        **parts,
    )
    exec(source, scope)
    return scope["generated"]


def fill_template(template: str, **parts: str) -> str:
    """Like `str.format`, but all lines of a part get the indentation of the line on which it begins."""
    lines = []
    for line in template.splitlines():
        indentation = line.removesuffix(line.lstrip())
        lines.append(line.format(**parts).replace("\n", f"\n{indentation}"))
    return "\n".join(lines)


def _conjunction(conditions: list[str]) -> str:
    """Return an expression that is true if all conditions are, with each on a line of its own."""
    return "(\n    " + "\n    and ".join(conditions) + "\n)"


_ITEMS_SOURCE = """
def {variable}_has_valid_items(items):
    for {variable}_item in items:
        if not {check}:
            return False
    return True
"""


def _check_of(field: FlatType, variable: str, max_chars: int | None, scope: dict[str, Any]) -> str:
    """Return the expression that checks a variable, and add the names that it needs to `scope`."""
    scope[f"{variable}_class"] = field.cls
    conditions = [f"type({variable}) is {variable}_class"]
    if field.choices:
        scope[f"{variable}_choices"] = frozenset(field.choices)
        conditions.append(f"{variable} in {variable}_choices")
    if field.item is not None:
        conditions += _list_conditions(field.item, variable, max_chars, scope)
    elif issubclass(field.cls, Enum):
        if max_chars is not None:
            conditions.append(str(all(len(str(member.value)) < max_chars for member in field.cls)))
    else:
        scalar = _SCALARS[name_of(field.cls)]
        conditions.append(scalar.is_exact.format(variable))
        if max_chars is not None:
            conditions.append(scalar.is_writable.format(variable, max_chars=max_chars))
    check = " and ".join(filter(None, conditions))
    if field.item and field.item.cls is float and max_chars is None:
        scope["is_vector"] = is_vector
        check += f" or is_vector({variable})"
    if field.cls is float:  # as in `max(0, price)`; a float holds such an integer exactly
        check += f" or type({variable}) is int and {variable}.bit_length() <= 53"
    return f"({check} or {variable} is None)" if field.is_optional else f"({check})"


def _list_conditions(item: FlatType, variable: str, max_chars: int | None, scope: dict[str, Any]) -> list[str]:
    max_items = MAX_CHECKED_ITEMS
    if max_chars is not None:
        max_chars = max_chars // max_items - _VALUE_BYTES
        if max_chars <= 0:
            max_items = 0
    check = _check_of(item, f"{variable}_item", max_chars, scope)
    exec(_ITEMS_SOURCE.format(variable=variable, check=check), scope)
    return [f"len({variable}) <= {max_items}", f"{variable}_has_valid_items({variable})"]


def name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _is_plain_enum(cls: type) -> bool:
    """Whether this is an enum without `_missing_`, which would run for a bad value. `Flag` has one too."""
    if not issubclass(cls, Enum) or any("_missing_" in vars(base) for base in cls.__mro__ if base is not Enum):
        return False
    return _are_plain_choices([member.value for member in cls])


def _are_plain_choices(values: Any) -> bool:
    return set(map(type, values)) in ({str}, {int}) and _is_unicode("".join(map(str, values)))


def _has_plain_offset(moment: Any) -> bool:
    """Whether the time has a standard kind of zone, and an offset of whole minutes, as RFC 3339 requires."""
    if type(moment.tzinfo).__module__ not in _ZONE_MODULES:
        return False
    offset = moment.utcoffset()
    return not (offset.seconds % 60 or offset.microseconds)


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:  # it has a surrogate
        return False
    return True
