"""Calls and workloads. Payloads are JSON values, in which `{"$result": [0, "id"]}` refers to an earlier result."""

from __future__ import annotations

import io
import json
import pickletools
import re
from collections.abc import Iterator
from functools import reduce
from operator import getitem
from typing import Any, NamedTuple

from palm.errors import BadRequest
from palm.testing.checker.headers import Headers, Results, describe_header, resolve_header

REFERENCE = "$result"
ONE_INSTANCE = "one-instance/"
"""The start of the replay token of calls that share an instance."""

_PICKLE = re.compile(rb".{0,16}?(?=\x80[\x02-\x05])", re.DOTALL)
"""The bytes before a pickle, in which caches keep an expiry time."""

Path = tuple[str | int, ...]
"""The keys and indexes that lead to a part of a JSON value."""


class Call(NamedTuple):
    """A call of one of the server's functions. `text` is the payload as JSON. `headers` override the common ones."""

    function: str
    text: str
    headers: Headers = ()

    @classmethod
    def of(cls, function: str, payload: Any) -> Call:
        return cls(function, json.dumps(payload, ensure_ascii=False))

    @property
    def payload(self) -> Any:
        return json.loads(self.text)

    def with_payload(self, payload: Any) -> Call:
        return Call.of(self.function, payload)._replace(headers=self.headers)

    def replaced(self, path: Path, value: Any) -> Call:
        """Return this call with one part of its payload replaced."""
        root = [self.payload]
        *steps, last = (0, *path)
        parent: Any = reduce(getitem, steps, root)
        parent[last] = value
        return self.with_payload(root[0])

    def resolved(self, results: Results) -> Call:
        """Replace the references with values from `results`. Raises BadRequest if there is no such value."""
        call = self._replace(headers=tuple((name, resolve_header(value, results)) for name, value in self.headers))
        for path, leaf in leaves(self.payload):
            if isinstance(leaf, dict):
                try:
                    call = call.replaced(path, reduce(getitem, leaf[REFERENCE], results))
                except (LookupError, TypeError):
                    raise BadRequest(f"no earlier call returned {json.dumps(leaf)}") from None
        return call

    def with_reversed_lists(self) -> Call:
        """Reverse the outermost lists that have several items. Lists whose items belong together stay aligned."""
        return self.with_payload(_with_reversed_lists(self.payload))

    def __str__(self) -> str:
        return " ".join([self.function, self.text, *(f"[{describe_header(*header)}]" for header in self.headers)])


class Workload(NamedTuple):
    """The calls in `before` run one at a time to create state. Then those in `calls` run concurrently.

    Each of `calls` has an instance of its own, unless `shares_instance` makes them share one, and its memory.
    """

    before: tuple[Call, ...]
    calls: tuple[Call, ...]
    shares_instance: bool = False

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


def _with_reversed_lists(value: Any) -> Any:
    if isinstance(value, list):
        return value[::-1] if len(value) > 1 else [_with_reversed_lists(item) for item in value]
    if isinstance(value, dict) and REFERENCE not in value:
        return {key: _with_reversed_lists(item) for key, item in value.items()}
    return value


def parse(data: bytes | str) -> Any:
    """Return the value of JSON, the parts of a pickle, and any other data as text."""
    if isinstance(data, bytes) and (parts := _parts_of_pickle(data)):
        return parts
    text = data if isinstance(data, str) else data.decode(errors="backslashreplace")
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return text


def _parts_of_pickle(data: bytes) -> list[Any]:
    """List the values in a pickle without loading it, so that a time among them can be masked alone."""
    if (header := _PICKLE.match(data)) is None:
        return []
    stream = io.BytesIO(data[header.end() :])
    try:
        operations = [
            operation for operation in pickletools.genops(stream) if operation[0].name not in ("FRAME", "MEMOIZE")
        ]
    except ValueError:
        return []
    values = [operation.name if value is None else value for operation, value, _ in operations]
    return [parse(part) if isinstance(part, bytes) else part for part in (header[0].hex(), *values, stream.read())]
