"""Writes and reads the marks on the keys of pydantic models by editing their JSON as text.

This is several times as fast as parsing the JSON. A quote inside a JSON string is always escaped, so `,"name":` can
only be a key. The keys in the text are paired, in order, with the fields that a walk over the value finds. If the two
lists differ, or the value needs other marks too, the caller uses the general functions in `fields`.
"""

from __future__ import annotations

import re
from collections import deque
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin

import msgspec

from palm.payloads import marks
from palm.payloads.pydantic.fields import PLAIN, WHEN_READING, WHEN_WRITING, Field, Reorders, fields_of
from palm.payloads.values import exact_time, nested_hints

_UNSET = marks.UNSET + b":"


class _Run(msgspec.Struct):
    """Consecutive fields of a model, of which only the last may have parts that the walk must visit.

    Attributes:
        keys: The keys that may get a mark, in quotes.
        fields: For each of these keys, the field's name and the text that follows the key if the field is set.
        last: The field to visit, if any.
    """

    keys: list[bytes] = []
    fields: list[tuple[str, bytes]] = []
    last: Field | None = None


_Found = list[tuple[_Run, set[str]]]
"""Runs of keys in the order of the JSON, each with the set fields of its model."""


class _NeedsParsing(Exception):
    """The value has a part that its JSON may not show exactly, or not in the order of the walk."""


class KeyMarks:
    """The keys of a type that has no secrets, ambiguous unions, bytes or one-way aliases."""

    def __init__(self, root: Field, *, marks_validated: bool) -> None:
        self._root = root
        models = _models_in(root.hint)
        markable = {
            field.written_as
            for model in models
            for field in fields_of(model)
            if field.validated_mark or not model.model_fields[field.name].is_required()
        }
        self._runs = {model: _runs_of(model, markable, marks_validated) for model in models}
        self._keys = {
            model: [(key, *field) for run in runs for key, field in zip(run.keys, run.fields, strict=True)]
            for model, runs in self._runs.items()
        }
        names = b"|".join(re.escape(msgspec.json.encode(name)[1:]) for name in sorted(markable)) or b"(?!)"
        self._key = re.compile(rb'("(?<=[,{]")(?:%b))([ \t]*:)' % names)

    def add(self, value: Any, raw: bytes) -> bytes | None:
        """Return the value's JSON with its marks, or None if that needs the general functions."""
        if (paired := self._pair(value, raw, WHEN_WRITING)) is None:
            return None
        pieces, found = paired
        pieces[2::3] = [if_set if name in given else _UNSET for run, given in found for name, if_set in run.fields]
        return b"".join(pieces)

    def has_model(self, model: Any) -> bool:
        """Whether `add_to_flat` knows the keys of this class. With a quote in one, it could find another inside it."""
        return model in self._keys and all(field.written_as.isidentifier() for field in fields_of(model))

    def add_to_flat(self, model: Any, raw: bytes) -> bytes:
        """Like `add`, for a model whose fields are flat and exact, so that its JSON has no keys but its own."""
        for key, name, if_set in self._keys[type(model)]:
            ending = if_set if name in model.__pydantic_fields_set__ else _UNSET
            if ending != b":":
                raw = raw.replace(key + b":", key + ending, 1)
        return raw

    def restore_unset(self, value: Any, payload: bytes) -> bool:
        """Make the marked fields of a decoded value unset, or return False if that needs the general functions."""
        if (paired := self._pair(value, payload, WHEN_READING)) is None:
            return False
        pieces, found = paired
        endings = iter(pieces[2::3])
        for run, given in found:
            for name, _ in run.fields:
                if next(endings) == _UNSET:
                    given.discard(name)
        return True

    def _pair(self, value: Any, text: bytes, reorders: Reorders) -> tuple[list[bytes], _Found] | None:
        """Split the text into a repeating sequence of other text, a key, and the key's mark with the colon."""
        found: _Found = []
        try:
            self._walk(value, found, reorders, reorders(self._root))
        except (_NeedsParsing, ValueError):  # the general functions know the path for the error's message
            return None
        pieces = self._key.split(text)
        return (pieces, found) if pieces[1::3] == [key for run, _ in found for key in run.keys] else None

    def _walk(self, value: Any, found: _Found, reorders: Reorders, may_reorder: bool) -> None:
        if (runs := self._runs.get(type(value))) is not None:
            for run in runs:
                found.append((run, value.__pydantic_fields_set__))
                if (field := run.last) is not None and type(item := getattr(value, field.name, None)) not in PLAIN:
                    count = len(found)
                    self._walk(item, found, reorders, may_reorder or reorders(field))
                    if len(found) > count and field.has_serializer:  # it may reorder the keys too
                        raise _NeedsParsing
        elif isinstance(value, (list, tuple, dict, deque, set, frozenset)):
            count = len(found)
            for item in value.values() if isinstance(value, dict) else value:
                if type(item) not in PLAIN:
                    self._walk(item, found, reorders, may_reorder)
            if len(found) > count and (may_reorder or isinstance(value, (set, frozenset))):
                raise _NeedsParsing
        elif isinstance(value, bytes) or exact_time(value) is not None or fields_of(value.__class__):
            raise _NeedsParsing


def _runs_of(model: Any, markable: set[str], marks_validated: bool) -> list[_Run]:
    runs = [_Run()]
    for field in fields_of(model):
        if model.model_fields[field.name].exclude:
            continue
        if field.written_as in markable:
            runs[-1].keys.append(msgspec.json.encode(field.written_as))
            runs[-1].fields.append((field.name, (field.validated_mark if marks_validated else b"") + b":"))
        if field.is_custom or not _is_plain(model.model_fields[field.name].annotation):
            runs[-1].last = field
            runs.append(_Run())
    if model.model_config.get("extra") == "allow":
        runs[-1].last = Field("model_extra", "", [])
    return [run for run in runs if run.keys or run.last is not None]


def _is_plain(hint: Any) -> bool:
    """Whether the hint allows only numbers, strings and None, or standard containers of them."""
    if get_origin(hint) in (Union, UnionType, list, set, tuple, dict):
        return all(map(_is_plain, get_args(hint) or [Any]))
    return get_origin(hint) is Literal or isinstance(hint, type) and hint in PLAIN


def _models_in(hint: Any) -> list[Any]:
    """Return the models that a hint names at any depth, except root models and those that may leave out a field."""
    found: list[Any] = []
    hints = [hint]
    for hint in hints:  # the list grows
        for part in nested_hints(hint, into_classes=False):
            if isinstance(part, type) and not getattr(part, "__pydantic_root_model__", True) and part not in found:
                found.append(part)
                hints += [field.hint for field in fields_of(part)]
    return [kind for kind in found if not any(getattr(info, "exclude_if", None) for info in kind.model_fields.values())]
