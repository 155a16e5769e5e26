"""The headers of a call. A value is text in which `{"$result": [0, "token"]}` stands for part of an earlier result."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Mapping, Sequence
from functools import reduce
from operator import getitem
from typing import Any

from palm.errors import BadRequest

MAX_SHOWN_CHARACTERS = 60

Headers = tuple[tuple[str, str], ...]
Results = Sequence[Any] | Mapping[int, Any]
"""The results of the calls that have created a state, by their index."""

_REFERENCE = re.compile(r'\{\s*"\$result"\s*:\s*(\[\s*(\d+)(?:\s*,\s*(?:\d+|"(?:[^"\\]|\\.)*"))*\s*\])\s*\}')


def resolve_header(value: str, results: Results) -> str:
    """Replace the references in a header. Raises BadRequest if `results` has no such value."""

    def look_up(reference: re.Match[str]) -> str:
        try:
            found: object = reduce(getitem, json.loads(reference[1]), results)
        except (LookupError, TypeError, ValueError):
            raise BadRequest(f"no earlier call returned {reference[0]}") from None
        return found if isinstance(found, str) else json.dumps(found)

    return _REFERENCE.sub(look_up, value)


def results_needed_by(value: str) -> int:
    """Return how many calls must have been made before a header can be sent."""
    return max((int(reference[2]) + 1 for reference in _REFERENCE.finditer(value)), default=0)


def describe_header(name: str, value: str) -> str:
    """Shorten a long token. The checksum keeps the calls of two users apart when their results are compared."""
    if len(value) > MAX_SHOWN_CHARACTERS:
        value = f"{value[:16]}...{zlib.crc32(value.encode()):08x}"
    return f"{name}={value}"
