"""Truncates the times in a JSON payload to microseconds, as `datetime.fromisoformat` does.

msgspec rounds them, which can move a time such as 23:59:59.999999999 into the next day. It has no hook for times, so
their digits are removed before it reads them. Strings in other positions must keep their digits.
"""

from __future__ import annotations

import re
from functools import reduce
from itertools import chain, repeat
from typing import Any

from msgspec import ValidationError, inspect

NEEDS_TRUNCATION = re.compile(rb'\.[0-9]{6}(?:[5-9][0-9]*+[-+ZzSs"\\]|[0-9]++(?:[-+ZzSs\\][^"]{0,10})?"\s*:)')
"""Matches in every payload that has a time which msgspec would round up, or a key with nanoseconds, which it could
merge with another key. It never matches a JSON number.
"""

_SECONDS_FRACTION = re.compile(r"\.\d++(?=[-+ZzSs]|$)")
_TIMES = (inspect.DateTimeType, inspect.TimeType, inspect.TimeDeltaType, inspect.CustomType)
"""The only custom types are subclasses of times."""


def truncate_times(data: Any, info: Any) -> Any:
    """Return parsed JSON without the digits beyond microseconds, wherever the type `info` expects a time.

    Raises ValidationError if that makes two keys of a dict equal. To detect it, trailing zeros are removed too.
    """
    if isinstance(info, inspect.UnionType | inspect.Metadata):  # a union has at most one member that takes a string
        return reduce(truncate_times, info.types if isinstance(info, inspect.UnionType) else [info.type], data)
    if isinstance(info, _TIMES) and isinstance(data, str) and not hasattr(getattr(info, "cls", None), "nanosecond"):
        return _SECONDS_FRACTION.sub(lambda fraction: fraction[0][:7].rstrip(".0"), data)
    if isinstance(info, inspect.DictType) and type(data) is dict:
        keys = [truncate_times(key, info.key_type) for key in data]
        if len(set(keys)) < len(keys):
            raise ValidationError("two keys of a dict differ only in their nanoseconds: declare the keys as str")
        return {key: truncate_times(item, info.value_type) for key, item in zip(keys, data.values(), strict=True)}
    if isinstance(info, inspect.CollectionType) and type(data) is list:
        return [truncate_times(item, info.item_type) for item in data]
    fields, tag = {field.encode_name: field.type for field in getattr(info, "fields", ())}, getattr(info, "tag", None)
    if isinstance(info, inspect.TupleType | inspect.NamedTupleType) or getattr(info, "array_like", False):
        if type(data) is list and (tag is None or data[:1] == [tag]):
            types = chain([] if tag is None else [None], getattr(info, "item_types", fields.values()), repeat(None))
            return list(map(truncate_times, data, types))
    elif fields and type(data) is dict and (tag is None or data.get(info.tag_field, tag) == tag):
        return {name: truncate_times(item, fields.get(name)) for name, item in data.items()}
    return data
