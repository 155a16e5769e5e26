"""Truncates the times in a JSON payload to microseconds, as `datetime.fromisoformat` does.

msgspec rounds them, which can move a time such as 23:59:59.999999999 into the next day. It has no hook for times, so
their digits are removed before it reads them. Strings in other positions must keep their digits.
"""

from __future__ import annotations

import re
from itertools import chain, repeat
from typing import Any

from msgspec import ValidationError, inspect

NEEDS_TRUNCATION = re.compile(
    rb"""
    \.[0-9]{6}                                      # the microseconds, followed by
    (?: [5-9][0-9]*+ [-+ZzSs"\\]                    # digits that round up, and a zone, a unit or the string's end
      | [0-9]++ (?:[-+ZzSs\\][^"]{0,10})? "\s*:     # or any digits, if the string is a key
    )
    """,
    re.VERBOSE,
)
"""Matches in every payload that has a time which msgspec would round up, or a key with nanoseconds, which it could
merge with another key. It never matches a JSON number.
"""

_SECONDS_FRACTION = re.compile(r"\.\d++(?=[-+ZzSs]|$)")
_TIMES = (inspect.DateTimeType, inspect.TimeType, inspect.TimeDeltaType, inspect.CustomType)
"""The only custom types are subclasses of times."""


def truncate_times(data: Any, info: Any) -> Any:
    """Return parsed JSON without the digits beyond microseconds, wherever the type `info` expects a time.

    `info` is from `msgspec.inspect`, or None if no type expects the data. Data that does not fit its type is returned
    unchanged, for msgspec to reject. Raises ValidationError if two keys of a dict become equal.
    """
    if isinstance(info, inspect.Metadata):
        return truncate_times(data, info.type)
    if isinstance(info, inspect.UnionType):
        for member in info.types:  # at most one member takes any given value, and the others leave it alone
            data = truncate_times(data, member)
        return data
    if isinstance(data, str):
        return _truncate_string(data, info)
    if type(data) is list:
        return _truncate_array(data, info)
    if type(data) is dict:
        return _truncate_object(data, info)
    return data


def _truncate_string(text: str, info: Any) -> str:
    keeps_nanoseconds = hasattr(getattr(info, "cls", None), "nanosecond")  # as pandas' Timestamp does
    if keeps_nanoseconds or not isinstance(info, _TIMES):
        return text
    # Trailing zeros go too, so that two keys for the same time become the same string.
    return _SECONDS_FRACTION.sub(lambda fraction: fraction[0][: len(".123456")].rstrip(".0"), text)


def _truncate_array(items: list[Any], info: Any) -> list[Any]:
    if isinstance(info, inspect.CollectionType):
        return [truncate_times(item, info.item_type) for item in items]
    if isinstance(info, inspect.TupleType):
        types: list[Any] = list(info.item_types)
    elif isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False):
        types = [field.type for field in info.fields]
    else:
        return items
    if (tag := getattr(info, "tag", None)) is not None:
        if items[:1] != [tag]:  # the array is for another member of a union
            return items
        types.insert(0, None)
    return list(map(truncate_times, items, chain(types, repeat(None))))  # the array may have extra items


def _truncate_object(items: dict[Any, Any], info: Any) -> dict[Any, Any]:
    if isinstance(info, inspect.DictType):
        keys = [truncate_times(key, info.key_type) for key in items]
        if len(set(keys)) < len(keys):
            raise ValidationError("two keys of a dict differ only in their nanoseconds: declare the keys as str")
        return {key: truncate_times(item, info.value_type) for key, item in zip(keys, items.values(), strict=True)}
    if isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False):  # its fields are an array
        return items
    tag = getattr(info, "tag", None)
    if tag is not None and items.get(info.tag_field, tag) != tag:  # the object is for another member of a union
        return items
    types = {field.encode_name: field.type for field in getattr(info, "fields", ())}
    if not types:
        return items
    return {name: truncate_times(item, types.get(name)) for name, item in items.items()}
