"""Matches the items of a collection with their JSON when a validator, a serializer or a set may have reordered them."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import Any

import msgspec

from palm.payloads import marks


def match_items(items: list[Any], parts: list[Any]) -> list[tuple[Any, int]]:
    """Return each item with the index of its JSON in `parts`, which may have marks as suffixes.

    User code may also have dropped items or rewritten fields, so items are identified by the fields that have the same
    values on both sides. Items that these fields do not tell apart keep their order.
    """
    own = [_fields(_json_of(item)) for item in items]
    written = [_fields(marks.write_suffixed(part)) for part in parts]
    fewer, more = sorted((own, written), key=len)
    names = {name for fields in fewer for name in fields}
    unchanged = [name for name in names if _values(fewer, name) <= _values(more, name)]
    if not unchanged and len(items) != len(parts):
        return []
    unmatched: dict[tuple[str | None, ...], deque[int]] = defaultdict(deque)
    for index, fields in enumerate(written):
        unmatched[tuple(map(fields.get, unchanged))].append(index)
    candidates = (unmatched[tuple(map(fields.get, unchanged))] for fields in own)
    return [(item, indices.popleft()) for item, indices in zip(items, candidates, strict=True) if indices]


def _json_of(item: Any) -> bytes:
    from pydantic_core import to_json

    try:
        return to_json(item, serialize_unknown=True, inf_nan_mode="null")
    except ValueError:  # only the user's serializer can write it
        return b"{}"


def _fields(text: bytes) -> dict[str, str]:
    data = msgspec.json.decode(text)
    return {name: without_order(item) for name, item in (data.items() if type(data) is dict else [("", data)])}


def _values(objects: list[dict[str, str]], name: str) -> Counter[str | None]:
    return Counter(fields.get(name) for fields in objects)


def without_order(data: Any) -> str:
    """Return a text that is equal for two parsed JSON values if they differ at most in the order of their lists."""
    if type(data) is dict:
        return f"{{{','.join(sorted(f'{key!r}:{without_order(item)}' for key, item in data.items()))}}}"
    return f"[{','.join(sorted(map(without_order, data)))}]" if type(data) is list else repr(data)


def in_order(value: Any, data: Any, wanted: Any) -> Any:
    """Return a value whose JSON is `data`, with its lists in the order that they have in the JSON `wanted`."""
    if type(value) is dict and type(data) is dict and len(value) == len(data):
        pairs = zip(value.items(), data, strict=True)
        return {key: in_order(item, data[name], wanted[name]) for (key, item), name in pairs}
    if type(value) not in (list, tuple) or type(data) is not list or len(value) != len(data):
        return value
    unused = defaultdict(list)
    for item, part in zip(value, data, strict=True):
        unused[without_order(part)].append((item, part))
    return type(value)(in_order(*unused[without_order(part)].pop(), part) for part in wanted)
