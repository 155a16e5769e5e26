"""Calls and workloads. Payloads are JSON values, in which `{"$result": [0, "id"]}` refers to an earlier result."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from palm.errors import BadRequest

REFERENCE = "$result"

Path = tuple[str | int, ...]
"""The keys and indexes that lead to a part of a JSON value."""


class Call(NamedTuple):
    """A call of one of the server's functions. `text` is the payload as JSON."""

    function: str
    text: str

    @classmethod
    def of(cls, function: str, payload: Any) -> Call:
        return cls(function, json.dumps(payload, ensure_ascii=False))

    @property
    def payload(self) -> Any:
        return json.loads(self.text)

    def replaced(self, path: Path, value: Any) -> Call:
        """Return this call with one part of its payload replaced."""
        root = [self.payload]
        parent: Any = root
        *steps, last = (0, *path)
        for step in steps:
            parent = parent[step]
        parent[last] = value
        return Call.of(self.function, root[0])

    def resolved(self, results: Sequence[Any]) -> Call:
        """Replace the references with values from `results`. Raises BadRequest if there is no such value."""
        call = self
        for path, leaf in leaves(self.payload):
            if isinstance(leaf, dict):
                value: Any = results
                try:
                    for step in leaf[REFERENCE]:
                        value = value[step]
                except (LookupError, TypeError):
                    raise BadRequest(f"no earlier call returned {json.dumps(leaf)}") from None
                call = call.replaced(path, value)
        return call

    def __str__(self) -> str:
        return f"{self.function} {self.text}"


class Workload(NamedTuple):
    """The calls in `before` run one at a time to create state. Then those in `calls` run concurrently."""

    before: tuple[Call, ...]
    calls: tuple[Call, ...]

    @property
    def functions(self) -> tuple[str, ...]:
        return tuple(sorted({call.function for call in self.calls}))


def leaves(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the scalars and references in a JSON value."""
    if isinstance(value, list) or (isinstance(value, dict) and REFERENCE not in value):
        for key, item in enumerate(value) if isinstance(value, list) else value.items():
            yield from leaves(item, (*path, key))
    else:
        yield path, value


def parse(data: bytes | str) -> Any:
    """Return the value of JSON, and any other data as text."""
    text = data if isinstance(data, str) else data.decode(errors="backslashreplace")
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return text
