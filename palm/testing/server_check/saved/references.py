"""Replaces the ids that a test has taken from earlier results with `$result`, because each run generates other ids.

A test only shows that two values were equal. For a string that is evidence enough, unless the test chose it first.
Small numbers are often equal by coincidence, as in `{"order": 1, "quantity": 1}`, so their names count too.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from typing import Any, NamedTuple

from palm.testing.findings.facts import REFERENCE, Path, leaves
from palm.testing.server_check.arguments import name_of
from palm.testing.server_check.calls import Call
from palm.testing.server_check.headers import Headers

MIN_TOKEN_CHARACTERS = 12
"""A shorter result must be a whole word of a header, because it could occur inside a token by coincidence."""

_ID_WORDS = {"id", "pk", "key", "number", "no", "ref", "code", "token", "version"}
_AMOUNT_WORDS = {"amount", "count", "quantity", "qty", "n", "cent", "price", "total", "limit", "size"}


class _Origin(NamedTuple):
    """A value in the result of an earlier call."""

    call_index: int
    function: str
    path: Path


class ReturnedIds:
    """Follows the calls of one test in their order."""

    def __init__(self) -> None:
        self._origins: dict[int | str, list[_Origin]] = defaultdict(list)
        self._chosen_texts: set[str] = set()
        self._chosen_numbers: set[tuple[str, int]] = set()
        """The numbers that the test has passed without having received them, each with its name."""
        self._headers: dict[tuple[str, str], str] = {}
        """Each header as it was first sent, with its references. Later results can only repeat it."""

    def with_references(self, call: Call) -> Call:
        """Return the test's next call, with a reference in the place of each returned id."""
        for path, value in leaves(call.payload):
            name = name_of(path, "")
            if type(value) not in (int, str):
                continue
            if origin := self._find_origin(name, value):
                call = call.replaced(path, {REFERENCE: [origin.call_index, *origin.path]})
            elif isinstance(value, str):
                self._chosen_texts.add(value)
            elif name:
                self._chosen_numbers.add((name, value))
        return call

    def headers_with_references(self, headers: dict[str, str]) -> Headers:
        """Return the headers of the test's next call. An id may be part of a value, as in `Bearer <token>`."""
        for header in headers.items():
            if header not in self._headers:
                self._headers[header] = self._header_with_references(*header)
        return tuple((name, self._headers[name, value]) for name, value in sorted(headers.items()))

    def add_result(self, call_index: int, function: str, result: Any) -> None:
        for path, value in leaves(result):
            if type(value) in (int, str) and value:
                self._origins[value].append(_Origin(call_index, function, path))

    def _header_with_references(self, name: str, text: str) -> str:
        references = {}
        for value in self._origins:
            if str(value) in text and (origin := self._find_origin(name, value)):
                references[str(value)] = json.dumps({REFERENCE: [origin.call_index, *origin.path]})
        if not references:
            return text
        # A token may contain another result, such as the user's id.
        longest_first = sorted(references, key=len, reverse=True)
        return re.sub("|".join(map(_pattern_in_header, longest_first)), lambda match: references[match[0]], text)

    def _find_origin(self, name: str, value: int | str) -> _Origin | None:
        if value in self._chosen_texts or (name, value) in self._chosen_numbers:
            return None
        origins = self._origins.get(value, [])
        if isinstance(value, str):
            return origins[0] if origins else None  # later results only repeat it
        words = _words_of(name)
        if words & _AMOUNT_WORDS and not words & _ID_WORDS:
            return None
        ids = [origin for origin in origins if _may_be_id(origin, name)]
        # The first customer and the first order both have the id 1.
        return max(ids, key=lambda origin: len((words - _ID_WORDS) & _words_about(origin)), default=None)


def _pattern_in_header(result: str) -> str:
    pattern = re.escape(result)
    return pattern if len(result) >= MIN_TOKEN_CHARACTERS else rf"(?<![\w.+/-]){pattern}(?![\w.+/-])"


def _may_be_id(origin: _Origin, argument: str) -> bool:
    field = name_of(origin.path, "")
    return not field or bool(_words_of(field) & (_ID_WORDS | _words_of(argument)))


def _words_about(origin: _Origin) -> set[str]:
    return _words_of(" ".join(map(str, (origin.function, *origin.path))))


def _words_of(name: str) -> set[str]:
    """Return the words of a name such as `order_ids` or `orderID`, in the singular."""
    return {word.lower().removesuffix("s") for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+", name)}
