"""Describes the gateway's routes in OpenAPI 3.1, completely enough for client generators."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, get_args

from palm.core.release import RELEASE
from palm.gateway.request_params import AFFINITY, PRIORITY, TIMEOUT
from palm.tasks.requests import When
from palm.tasks.states import PUBLIC_STATES

Json = dict[str, Any]

_DESCRIPTION = "A query parameter that its route does not list gets status 400, except at /healthz and /readyz."

_RESUME = "Whether to resume at the failed stage, or else start from the first"

_STRING = {"type": "string"}
_BYTES = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_TEXT = {"text/plain": {"schema": _STRING}}
_OBJECT = {"application/json": {"schema": {"type": "object"}}}
_OBJECTS = {"application/json": {"schema": {"type": "array", "items": {"type": "object"}}}}
# List only one media type. With a second one, openapi-python-client generates a function that cannot be called.
_MESSAGES = {
    "application/json": {
        "schema": {"type": "array", "items": {}, "description": "With any other media type, each line is a message"}
    }
}
# Client generators do not support JSON lines. They fall back to the text type, and return the body as a string.
_RESULTS = {"application/x-ndjson": {"schema": {"$ref": "#/components/schemas/Result"}}} | _TEXT
_PROBLEM = {"$ref": "#/components/schemas/Problem"}
_NUMBER = {"type": "number"}
_TIME = {"type": ["number", "null"]}
_TASK = {"$ref": "#/components/schemas/Task"}
_ACCEPTED = {"application/json": {"schema": {"$ref": "#/components/schemas/Accepted"}}}

_SCHEMAS = {
    "Problem": {
        "type": "object",
        "description": "An error, as problem details (RFC 9457)",
        "required": ["type", "title", "status", "detail"],
        "properties": {
            "type": _STRING,
            "title": _STRING,
            "status": {"type": "integer"},
            "detail": _STRING,
            "error": _STRING | {"description": "The name of PALM's exception, such as HandlerFailed"},
            "definite": {"type": "boolean", "description": "If false, the function may have run"},
            "kind": _STRING | {"description": "For HandlerFailed: the name of the class that the function raised"},
            "text": _STRING | {"description": "For HandlerFailed: the message of that exception"},
            "message_id": _STRING
            | {"description": "For HandlerFailed, if the token may not see that message: the id to find it in the log"},
            "details": {
                "description": "Present only if the function raised an ApplicationError, which has chosen the 4xx "
                "status: that error's data, or null"
            },
        },
    },
    "Accepted": {
        "type": "object",
        "description": "A task that is in the journal",
        "required": ["id", "url"],
        "properties": {
            "id": _STRING,
            "url": _STRING | {"description": "The path of the task's status"},
            "warning": _STRING | {"description": "How an existing task differs, or what a replay has left failed"},
        },
    },
    "Task": {
        "type": "object",
        "description": "The status of a background task. Times are in seconds since the Unix epoch",
        "required": ["id", "state", "route"],
        "properties": {
            "id": _STRING,
            "state": _STRING | {"enum": list(PUBLIC_STATES)},
            "route": _STRING,
            "stage": {"type": ["string", "null"], "description": "The stage at which it waits, runs or has failed"},
            "name": _STRING | {"description": "The dotted name of a Django task, or empty"},
            **{name: {"type": "integer"} for name in ("priority", "attempts")},
            **{f"{name}_at": _TIME for name in ("enqueued", "due", "started", "finished", "expires")},
            "error": {"oneOf": [_PROBLEM, {"type": "null"}]},
            "key": {"type": ["string", "null"]},
            "limit": {"type": ["integer", "null"]},
            "key_rate": {"type": ["string", "null"]},
            "ordered": {"type": "boolean"},
            "progress": {"description": "The last value that the task's function has reported, or null"},
            "start_by": _TIME,
            "is_blocked": {"type": "boolean", "description": "Whether it waits for other tasks or for its key"},
            "tries": {
                "type": "array",
                "items": {"type": "object"},
                "description": "Each try's times, instance and error",
            },
            "detail": _STRING | {"description": "Why an unfinished task has no result yet"},
            "results": {"type": "array", "items": {"$ref": "#/components/schemas/Result"}},
            "result_sizes": {
                "type": "array",
                "items": {"type": "integer"},
                "description": "Replaces results if they are large: the size of each in bytes",
            },
        },
    },
    "Result": {
        "type": "object",
        "description": "One line of a streamed response: a result or an error",
        "properties": {
            "message": {
                "type": ["integer", "null"],
                "description": "The index of the message or of a reduction's result, from 0. Null for a failed result",
            },
            "text": _STRING,
            "base64": _STRING | {"description": "Replaces text if the result is not UTF-8"},
            "error": _PROBLEM,
        },
    },
}


def openapi(functions: Iterable[str], signatures: Mapping[str, Json]) -> Json:
    """Return the OpenAPI document.

    The names in `functions` become example values of the `route` parameter. Each function that has a schema in
    `signatures` is also described under its own URL path in the document.
    """
    schemas = _SCHEMAS | {
        name: schema for function in signatures.values() for name, schema in function["schemas"].items()
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "PALM gateway", "version": RELEASE, "description": _DESCRIPTION},
        "paths": _call_paths(sorted(functions), signatures) | _task_paths() | _operator_paths() | _monitoring_paths(),
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "security": [{}, {"token": []}],
    }


def _call_paths(functions: list[str], signatures: Mapping[str, Json]) -> Json:
    call = [
        _parameter(
            "path",
            "route",
            "server.function, or several stages separated by commas",
            _STRING | {"examples": functions},
        ),
        _parameter("header", TIMEOUT, "Seconds to wait for each result", {"type": "number"}),
        _parameter("header", PRIORITY, "From -100 to 100; higher runs first", {"type": "integer"}),
        _parameter("header", "traceparent", "The trace that functions and logs see (W3C Trace Context)", _STRING),
    ]
    job = [
        *call,
        _parameter("query", "ordered", "Return results in message order", {"type": "boolean", "default": False}),
        _parameter("query", "duplex", "Send results while the body is still being received", {"type": "boolean"}),
    ]
    call.append(_parameter("header", AFFINITY, "Calls with the same key prefer the same instance", _STRING))
    paths: Json = {}
    for route, function in signatures.items():
        action, result = ("stream", _RESULTS) if function["streams"] else ("call", function["result"])
        operation = _operation(f"{action}.{route}", f"Call {route}", result, call[1:], function["payload"])
        if function.get("description"):
            operation["description"] = function["description"]
        if function["optional"]:
            operation["responses"]["204"] = {"description": "The function returned None"}
        paths[f"/{action}/{route}"] = {"post": operation}
    return paths | {
        "/call/{route}": {"post": _operation("call", "Call a function with one message", _BYTES, call, _BYTES)},
        "/job/{route}": {
            "post": _operation("job", "Send many messages and stream the results", _RESULTS, job, _MESSAGES)
        },
        "/stream/{route}": {
            "post": _operation("stream", "Receive results as a function yields them", _RESULTS, call, _BYTES)
        },
        "/stream": {"get": _operation("websocket", "Open the WebSocket that client libraries use", None, status="101")},
    }


def _task_paths() -> Json:
    status = {"application/json": {"schema": _TASK}}
    task = [_parameter("path", "id", "The task's id", _STRING)]
    waiting = [*task, _parameter("query", "wait", "Seconds to wait for the task to finish", _NUMBER)]
    name = [_parameter("path", "name", "The schedule's name", _STRING)]
    route = "server.function, or several stages separated by commas"
    shared = [
        _parameter("query", "keep", "Seconds to keep a task after it has finished", _NUMBER),
        _parameter("header", PRIORITY, "From -100 to 100; higher runs first", {"type": "integer"}),
    ]
    outcomes = {"type": "string", "enum": list(get_args(When))}
    enqueue = [
        _parameter("path", "route", route, _STRING),
        _parameter("query", "id", "The task's id; the same id enqueues once", _STRING),
        _parameter("query", "delay", "Seconds to wait before the task starts", _NUMBER),
        _parameter("query", "at", "The time before which the task does not start", _STRING | {"format": "date-time"}),
        _parameter("query", "expires", "Seconds, or a time, by which the task must start", _STRING),
        _parameter("query", "key", "Tasks with the same key run one at a time, in order", _STRING),
        _parameter("query", "limit", "How many tasks with the key may run at once", {"type": "integer"}),
        _parameter("query", "key_rate", "The key's rate, such as 10/s, instead of a function's own key_rate", _STRING),
        _switch("ordered", "Whether the task keeps its key's slot while it waits for a retry, a snooze or a delay"),
        _parameter("query", "unique", "Return a waiting task with this value, route and payload instead", _STRING),
        _parameter("query", "after", "The ids of tasks that must be done first", {"type": "array", "items": _STRING}),
        _parameter("query", "when", "The outcome of `after` on which the task runs", outcomes),
        *shared,
    ]
    schedule = [
        *name,
        _parameter("query", "cron", "A cron expression, such as 0 3 * * *", _STRING) | {"required": True},
        _parameter("query", "route", route, _STRING) | {"required": True},
        _parameter("query", "timezone", "A time zone, such as Europe/Madrid; UTC by default", _STRING),
        _parameter("query", "overlap", "Whether to fire while the last task is unfinished", {"type": "boolean"}),
        *shared,
    ]
    target = [_parameter("query", "target", "A server or server.function; all tasks by default", _STRING)]
    state = _parameter("query", "state", "waiting, running, done or failed", _STRING)
    failed = _parameter("query", "state", "The state of the tasks", _STRING | {"enum": ["failed"]}) | {"required": True}
    filters = [
        _parameter("query", "server", "The first server of the route", _STRING),
        _parameter("query", "function", "The server.function at which a task waits, runs or has failed", _STRING),
        _parameter("query", "key", "The key with which the tasks were enqueued", _STRING),
    ]
    listing = [
        state,
        *filters,
        _parameter("query", "id", "A task's id, instead of the filters other than key", _STRING),
        _parameter("query", "limit", "The maximum number of tasks", {"type": "integer", "default": 100}),
    ]
    switches = [_switch("resume", _RESUME), _switch("safe", "Whether to refuse a replay that is unsafe")]
    replay = [*task, *switches]
    tasks = {"application/json": {"schema": {"type": "array", "items": _TASK}}}
    result = _operation("get_task_result", "Read a task's result, or get its error", _BYTES, waiting)
    result["responses"]["202"] = {"description": "The task has not finished", "content": _ACCEPTED}
    result["responses"]["204"] = {"description": "The function returned None"}
    return {
        "/enqueue/{route}": {"post": _operation("enqueue", "Add a background task", _ACCEPTED, enqueue, _BYTES, "202")},
        "/tasks": {"get": _operation("list_tasks", "List tasks, newest first", tasks, listing)},
        "/tasks/pause": {"post": _operation("pause_tasks", "Stop starting tasks", _OBJECT, target)},
        "/tasks/resume": {"post": _operation("resume_tasks", "Start paused tasks again", _OBJECT, target)},
        "/tasks/cancel": {
            "post": _operation(
                "cancel_tasks", "Cancel the tasks that match, except compensations", _OBJECT, [state, *filters]
            )
        },
        "/tasks/replay": {
            "post": _operation("replay_tasks", "Replay the failed tasks that match", _OBJECT, [*filters, *switches])
        },
        "/tasks/run-now": {
            "post": _operation("run_tasks_now", "End the backoff of the retries that match", _OBJECT, filters)
        },
        "/tasks/delete": {
            "post": _operation("delete_tasks", "Delete the failed tasks that match", _OBJECT, [failed, *filters])
        },
        "/tasks/{id}": {
            "get": _operation("get_task", "Read a task's status", status, waiting),
            "delete": _operation("delete_task", "Cancel and delete a task", None, task, status="204"),
        },
        "/tasks/{id}/result": {"get": result},
        "/tasks/{id}/cancel": {"post": _operation("cancel_task", "Cancel a task", status, task)},
        "/tasks/{id}/replay": {
            "post": _operation(
                "replay_task", "Resume a failed task, unless that is unsafe", _ACCEPTED, replay, status="202"
            )
        },
        "/schedules": {"get": _operation("list_schedules", "List the cron schedules", _OBJECTS)},
        "/schedules/{name}": {
            "put": _operation("put_schedule", "Create or replace a cron schedule", _OBJECT, schedule, _BYTES),
            "delete": _operation("delete_schedule", "Delete a cron schedule", None, name, status="204"),
        },
    }


def _operator_paths() -> Json:
    letter = [_parameter("path", "id", "The id that `palm dlq` shows", {"type": "integer"})]
    replay = [*letter, _switch("resume", _RESUME)]
    instance = [_parameter("path", "id", "The id that GET /instances shows", _STRING)]
    job = [
        _parameter("path", "client", "The part of the job's id before the slash", _STRING),
        _parameter("path", "number", "The part of the job's id after the slash", {"type": "integer"}),
    ]
    return {
        "/instances/{id}/logs": {"get": _operation("get_logs", "Read an instance's recent log", _OBJECTS, instance)},
        "/instances/{id}/drain": {"post": _operation("drain_instance", "Drain an instance", _OBJECT, instance)},
        "/jobs/{client}/{number}/cancel": {"post": _operation("cancel_job", "Cancel a job", _OBJECT, job)},
        "/dead-letters/{id}": {
            "get": _operation("get_dead_letter", "Read a dead letter", _OBJECT, letter),
            "delete": _operation("purge_dead_letter", "Delete a dead letter", None, letter, status="204"),
        },
        "/dead-letters/{id}/replay": {
            "post": _operation("replay_dead_letter", "Resend a dead letter, and delete it on success", _OBJECT, replay)
        },
    }


def _monitoring_paths() -> Json:
    events = {"text/event-stream": {"schema": _STRING}}
    return {
        "/instances": {"get": _operation("list_instances", "List the live instances and their state", _OBJECTS)},
        "/jobs": {"get": _operation("list_jobs", "List the running jobs", _OBJECTS)},
        "/events": {"get": _operation("events", "Stream the dashboard's data as server-sent events", events)},
        "/metrics": {"get": _operation("metrics", "Get metrics in the Prometheus format", _TEXT)},
        "/healthz": {"get": _operation("health", "Check that the gateway is running", _TEXT)},
        "/readyz": {"get": _operation("ready", "Check that the gateway has found its cluster", _TEXT)},
    }


def _switch(name: str, description: str) -> Json:
    return _parameter("query", name, description, {"type": "boolean", "default": True})


def _parameter(location: str, name: str, description: str, schema: Json) -> Json:
    return {"name": name, "in": location, "required": location == "path", "description": description, "schema": schema}


def _operation(
    name: str,
    summary: str,
    response: Json | None,
    parameters: Sequence[Json] = (),
    body: Json | None = None,
    status: str = "200",
) -> Json:
    operation = {
        "operationId": name,
        "summary": summary,
        "parameters": list(parameters),
        "responses": {
            status: {"description": "Success"} | ({} if response is None else {"content": response}),
            "default": {"description": "Error", "content": {"application/problem+json": {"schema": _PROBLEM}}},
        },
    }
    return operation if body is None else operation | {"requestBody": {"required": True, "content": body}}
