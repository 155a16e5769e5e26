"""The gateway's addresses as OpenAPI 3.1, with the cluster's present functions as examples."""

from __future__ import annotations

from importlib.metadata import version
from typing import Any, Iterable

from palm.gateway.request_params import TIMEOUT

_BYTES: dict[str, Any] = {"application/octet-stream": {}}
_PROBLEM = {"description": "What went wrong (RFC 9457)", "content": {"application/problem+json": {"schema": {
    "type": "object",
    "required": ["type", "title", "status", "detail"],
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string"},
        "error": {"type": "string", "description": "PALM's name for it, such as HandlerFailed"},
        "definite": {"type": "boolean", "description": "false: it may have happened all the same"},
    },
}}}}  # fmt: skip
_LETTER = {"name": "id", "in": "path", "required": True, "schema": {"type": "integer"}}
_RESULT = {
    "type": "object",
    "description": "One line: a result, or what became of the message instead",
    "properties": {
        "message": {"type": "integer", "description": "its place in the body, from 0"},
        "text": {"type": "string"},
        "base64": {"type": "string", "description": "in place of text, for what is not UTF-8"},
        "error": {"type": "object"},
    },
}


def openapi(functions: Iterable[str]) -> dict[str, Any]:
    route = {
        "name": "route",
        "in": "path",
        "required": True,
        "description": "server.function, or several stages with commas between them",
        "schema": {"type": "string", "examples": sorted(functions)},
    }
    asked = [
        route,
        _header(TIMEOUT, "seconds to wait: for the result, or for each next one of a job", {"type": "number"}),
        _header("traceparent", "the trace that functions and logs see (W3C Trace Context)", {"type": "string"}),
    ]
    ordered = {"name": "ordered", "in": "query", "schema": {"type": "boolean", "default": False}}
    lines = {"text/plain": {}, "application/json": {"schema": {"type": "array"}}}
    streamed = {"application/x-ndjson": {"schema": _RESULT}, "text/plain": {}}
    return {
        "openapi": "3.1.0",
        "info": {"title": "PALM gateway", "version": version("palm-cluster")},
        "paths": {
            "/call/{route}": {"post": _operation("Call a function with one message", _BYTES, asked, _BYTES)},
            "/job/{route}": {"post": _operation("Stream messages", streamed, [*asked, ordered], lines)},
            "/stream/{route}": {
                "post": _operation(
                    "The results of one message, while its function yields them", streamed, asked, _BYTES
                )
            },
            "/stream": {"get": _operation("A WebSocket for clients in other languages", {})},
            "/instances": {"get": _operation("Who lives, and how each stands", {"application/json": {}})},
            "/dead-letters/{id}": {
                "get": _operation("A dead letter of this machine", {"application/json": {}}, [_LETTER]),
                "delete": _operation("Remove it", {}, [_LETTER], status="204"),
            },
            "/dead-letters/{id}/replay": {
                "post": _operation(
                    "Send it again, and remove it if it is delivered", {"application/json": {}}, [_LETTER]
                )
            },
            "/events": {"get": _operation("What the page shows, again and again", {"text/event-stream": {}})},
            "/metrics": {"get": _operation("The same for Prometheus, with functions", {"text/plain": {}})},
            "/healthz": {"get": _operation("Whether the gateway runs", {"text/plain": {}})},
            "/readyz": {"get": _operation("Whether it has found its cluster", {"text/plain": {}})},
        },
        "components": {"securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "security": [{}, {"token": []}],
    }


def _header(name: str, description: str, schema: dict[str, Any]) -> dict[str, Any]:
    return {"name": name, "in": "header", "description": description, "schema": schema}


def _operation(
    summary: str,
    gives: dict[str, Any],
    parameters: list[Any] | None = None,
    takes: dict[str, Any] | None = None,
    status: str = "200",
) -> dict[str, Any]:
    operation = {
        "summary": summary,
        "parameters": parameters or [],
        "responses": {status: {"description": "OK", "content": gives}, "default": _PROBLEM},
    }
    return operation if takes is None else operation | {"requestBody": {"required": True, "content": takes}}
