"""The built-in functions that every server has: `_ping`, `_stats` and `_log_query`.

Clients call the built-in functions like any other function. The built-in functions run on PALM's event loop, so they
answer even while user code is busy.
"""

from __future__ import annotations

import json
import logging
from dataclasses import asdict
from functools import cached_property
from typing import Any, Callable, Mapping, Protocol

from palm.core.parallel.butterfly import ButterflyNode
from palm.core.server.node import ServerNode
from palm.core.text.names import BUILT_IN, SCHEMAS_REQUEST
from palm.ports.host import Host
from palm.runtime.instance_setup import InstanceSettings
from palm.runtime.logs.ring import MAX_LINES, LogRing
from palm.runtime.user_code.declarations.json_schemas import describe_functions, description_of
from palm.runtime.user_code.declarations.signatures import Signature
from palm.runtime.user_code.invoke import Invoker
from palm.runtime.user_code.results.routing import RefusedResult

BuiltIn = Callable[[bytes], bytes]

_QUERY_TYPES = {"last": int, "level": str, "text": str, "trace": str}


class InspectedInstance(Protocol):
    """The parts of a `ServerInstance` that the built-in functions report on."""

    name: str
    host: Host
    settings: InstanceSettings
    invoker: Invoker
    signatures: dict[str, Signature]

    @property
    def functions(self) -> Mapping[str, Callable[..., Any]]: ...

    @property
    def node(self) -> ServerNode | ButterflyNode: ...


class BuiltIns:
    def __init__(self, instance: InspectedInstance, ring: LogRing) -> None:
        self._instance = instance
        self._ring = ring
        self.functions: Mapping[str, BuiltIn] = {
            "_ping": self.ping,
            "_stats": self.stats,
            "_log_query": self.log_query,
        }
        assert self.functions.keys() == BUILT_IN, "BUILT_IN must list every built-in function"

    def ping(self, payload: bytes) -> bytes:
        """Echo the payload. For an empty payload, return the server, instance, host and pid as JSON."""
        return payload or _json(self._identity())

    def stats(self, payload: bytes) -> bytes:
        """Return the state of this instance as JSON. If the payload is `schemas`, return the JSON schemas of the
        server's functions instead.
        """
        if payload == SCHEMAS_REQUEST:
            return self._schemas
        instance = self._instance
        node = instance.node
        now = instance.host.now()
        pong = node.pong(0, now)
        return _json(
            {
                **self._identity(),
                "uptime_s": round(pong.uptime_us / 1e6, 3),
                "draining": pong.draining,
                "in_flight": node.in_flight,
                "busy_in": pong.busy_in,
                "busy_s": round(pong.busy_us / 1e6, 6),
                "counters": asdict(node.counters),
                "transport": asdict(instance.host.transport.counters),
                "functions": instance.invoker.stats(),
                "executor": dict(instance.invoker.executor.state()),
            }
        )

    def log_query(self, payload: bytes) -> bytes:
        """Return the instance's most recent log records as JSON, oldest first.

        The payload is either empty or a JSON object with filters. The filters are `last` (the number of records),
        `level` (the name of the lowest log level), `text` (a substring) and `trace` (a trace id in hexadecimal).
        """
        query = _parse_query(payload)
        level = logging.getLevelNamesMapping().get(str(query.get("level", "NOTSET")).upper())
        if level is None:
            raise _bad_query(f"level is {query['level']!r:.80}; expected a level name such as INFO or WARNING")
        last = query.get("last", 100)
        if not 0 <= last <= MAX_LINES:
            raise _bad_query(f"last is {last}; expected 0 to {MAX_LINES}, the number of records that an instance keeps")
        lines = self._ring.query(last, level, query.get("text", ""), query.get("trace", ""))
        return _json([{**line._asdict(), "level": logging.getLevelName(line.level)} for line in lines])

    @cached_property
    def _schemas(self) -> bytes:
        instance = self._instance
        schemas = describe_functions(instance.name, instance.signatures, instance.settings.traits)
        for name, function in instance.functions.items():
            schemas[name]["description"] = description_of(function)
        return _json({"schemas": schemas})

    def _identity(self) -> dict[str, object]:
        instance = self._instance
        return {
            "server": instance.name,
            "instance": instance.host.transport.peer,
            "host": instance.host.name,
            "pid": instance.settings.pid,
        }


def _parse_query(payload: bytes) -> dict[str, Any]:
    if not payload.strip():
        return {}
    try:
        query = json.loads(payload)
    except (ValueError, RecursionError) as error:
        raise _bad_query(f"the query is not valid JSON: {error}") from error
    if not isinstance(query, dict):
        raise _bad_query("the query is not a JSON object")
    for key, value in query.items():
        expected_type = _QUERY_TYPES.get(key)
        if expected_type is None:
            raise _bad_query(f"there is no key {key!r:.80}; the keys are {', '.join(_QUERY_TYPES)}")
        if type(value) is not expected_type:
            raise _bad_query(f"{key} is {value!r:.80}; expected {expected_type.__name__}")
    return query


def _bad_query(text: str) -> RefusedResult:
    return RefusedResult("BAD_REQUEST", "BadRequest", f"cannot answer: {text}")


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
