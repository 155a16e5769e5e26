"""Removes the unset fields that have the receiver's default from a parsed payload.

The receiver fills them in again, so they stay unset, and its validators see what they saw in the sender's process.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

import msgspec

from palm.payloads import marks


class Defaults:
    """The defaults for one position in a payload, according to the parts of a JSON schema that may apply there."""

    def __init__(self, members: list[marks.Json], definitions: marks.Json, known: dict[Any, Defaults]) -> None:
        """`known` has the instances for the whole schema. Sharing them keeps a recursive type finite."""
        self._members, self._definitions, self._known = members, definitions, known

    @classmethod
    def of(cls, schema: marks.Json) -> Defaults:
        definitions = schema.get("$defs", {})
        return cls(list(marks.schema_members([schema], definitions)), definitions, {})

    def omit(self, data: Any) -> None:
        """Remove fields from a result of `marks.parse_suffixed`, at any depth."""
        if type(data) is dict:
            defaults = self._defaults
            for key, item in data.copy().items():
                kind = type(item)
                if (
                    key in defaults
                    and kind is type(default := defaults[key])
                    and (item == default or kind in (str, list) and _unmarked(item) == default)
                ):
                    del data[key]
                elif kind is dict or kind is list:
                    (self._properties.get(marks.without_suffix(key)) or self._properties[None]).omit(item)
        elif type(data) is list and not marks.has_only_numbers(data):
            *fixed, others = self._items
            for defaults_of_item, item in zip(fixed, data, strict=False):
                defaults_of_item.omit(item)
            for item in data[len(fixed) :]:
                others.omit(item)

    @cached_property
    def _defaults(self) -> dict[str, Any]:
        """The defaults by marked key. An object with keys is never omitted, because its own fields may be set. Nor is a
        literal in a union, because it may be the tag.
        """
        is_union = any("oneOf" in member for member in self._members)
        found = {}
        for name, position in self._properties.items():
            defaults = [member["default"] for member in position._members if "default" in member]
            is_tag = is_union and any("const" in member or "enum" in member for member in position._members)
            has_keys = any(type(default) is dict and default for default in defaults)
            if name is not None and len(defaults) == 1 and not has_keys and not is_tag:
                found[name + marks.UNSET_SUFFIX] = marks.parse_suffixed(msgspec.json.encode(defaults[0]))
        return found

    @cached_property
    def _properties(self) -> dict[str | None, Defaults]:
        """The position of each declared key. None stands for all other keys."""
        names = [None, *(name for member in self._members for name in member.get("properties", ()))]
        return {name: self._at([marks.property_schema(member, name) for member in self._members]) for name in names}

    @cached_property
    def _items(self) -> list[Defaults]:
        """The position of each fixed item of a tuple, followed by that of all other items."""
        fixed = max((len(member.get("prefixItems", ())) for member in self._members), default=0)
        return [self._at([marks.item_schema(member, index) for member in self._members]) for index in range(fixed + 1)]

    def _at(self, schemas: list[Any]) -> Defaults:
        members = {id(member): member for member in marks.schema_members(schemas, self._definitions)}
        return self._known.setdefault(frozenset(members), Defaults([*members.values()], self._definitions, self._known))


def _unmarked(data: Any) -> Any:
    return marks.parse_suffixed(marks.remove_marks(marks.write_suffixed(data)))
