"""Calls and workloads. Payloads are JSON values, in which `{"$result": [0, "id"]}` refers to an earlier result."""

from __future__ import annotations

import json
from functools import reduce
from operator import getitem
from typing import Any, NamedTuple

from palm.errors import BadRequest
from palm.testing.findings.facts import REFERENCE, Path, leaves
from palm.testing.server_check.headers import Headers, Results, describe_header, resolve_header

ONE_INSTANCE = "one-instance/"
"""The start of the replay token of calls that share an instance."""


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


def _with_reversed_lists(value: Any) -> Any:
    if isinstance(value, list):
        return value[::-1] if len(value) > 1 else [_with_reversed_lists(item) for item in value]
    if isinstance(value, dict) and REFERENCE not in value:
        return {key: _with_reversed_lists(item) for key, item in value.items()}
    return value
