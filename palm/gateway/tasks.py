"""The HTTP routes for background tasks and their cron schedules."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from http import HTTPStatus
from typing import Any, Mapping, Sequence
from urllib.parse import quote

from aiohttp import web

from palm.core.route import Route, Stage, parse_route, parse_stage
from palm.errors import BadRequest, DependencyFailed, NoSuchTask, PalmError
from palm.gateway import request_params
from palm.gateway.body import defer_continue, read_payload
from palm.gateway.concealment import task_for
from palm.gateway.drain import Drain
from palm.gateway.guard import granted_scopes
from palm.gateway.memory import MemoryBudget
from palm.gateway.problems import RequestRejected, details
from palm.gateway.redaction import visible_to
from palm.gateway.remote import RemoteClient
from palm.gateway.request_params import query_parameters
from palm.gateway.response import send_result
from palm.gateway.task_access import TaskAccess
from palm.gateway.tokens import Scope, require_route, require_scope
from palm.messaging.json_results import as_json
from palm.messaging.options import check_seconds
from palm.messaging.replay_refused import ReplayRefused
from palm.tasks import explanations, workers
from palm.tasks.insertion import TaskIdInUse
from palm.tasks.records import TaskInfo
from palm.tasks.replay_notices import parent_notices, refusal_notices
from palm.tasks.requests import check_id
from palm.tasks.resuming import ReplayOutcome
from palm.tasks.run_now import run_retries_now
from palm.tasks.schedules import Schedules
from palm.tasks.table import TaskTable

MAX_INLINE_BYTES = 64 * 1024
"""Results up to this size are included in the response of `GET /tasks/ID`."""

MAX_LISTED = 1_000
MAX_PREVIEW_BYTES = 10_000

REGISTRY_TIMEOUT_S = 3.0
"""How long the dashboard's Replay button waits to learn whether a function is `at_most_once`."""

NEW_ID_ADVICE = "use a new id or Idempotency-Key"


class TaskRoutes:
    """The HTTP handlers of `POST /enqueue/ROUTE` and of the paths under `/tasks` and `/schedules`."""

    def __init__(self, client: RemoteClient, memory: MemoryBudget, drain: Drain) -> None:
        self._client = client
        self._memory = memory
        self._drain = drain
        self._access = TaskAccess(client)

    def routes(self) -> list[tuple[Scope, web.RouteDef]]:
        """Return each HTTP route with the token scope that it requires.

        The handlers under `/tasks/ID` check the scope themselves, because the required scope depends on the task.
        """
        return [
            (Scope.CALL, web.post("/enqueue/{route}", self._enqueue, expect_handler=defer_continue)),
            (Scope.READ, web.get("/tasks", self._list)),
            (Scope.READ, web.get("/task", self._page)),
            (Scope.OPERATE, web.post("/task/replay", self._replay_for_button)),
            (Scope.OPERATE, web.post("/tasks/pause", self._pause)),
            (Scope.OPERATE, web.post("/tasks/resume", self._resume)),
            (Scope.OPERATE, web.post("/tasks/cancel", self._cancel_all)),
            (Scope.OPERATE, web.post("/tasks/replay", self._replay_all)),
            (Scope.OPERATE, web.post("/tasks/run-now", self._run_all_now)),
            (Scope.OPERATE, web.post("/tasks/delete", self._delete_all)),
            (Scope.NONE, web.get("/tasks/{id:[^/]+}", self._status)),
            (Scope.NONE, web.delete("/tasks/{id:[^/]+}", self._delete)),
            (Scope.NONE, web.get("/tasks/{id:[^/]+}/result", self._result)),
            (Scope.NONE, web.post("/tasks/{id:[^/]+}/cancel", self._cancel)),
            (Scope.NONE, web.post("/tasks/{id:[^/]+}/replay", self._replay)),
            (Scope.READ, web.get("/schedules", self._schedules)),
            (Scope.CALL, web.put("/schedules/{name:[^/]+}", self._schedule, expect_handler=defer_continue)),
            (Scope.NONE, web.delete("/schedules/{name:[^/]+}", self._unschedule)),
        ]

    @query_parameters(
        "id", "delay", "at", "expires", "key", "limit", "key_rate", "ordered", "unique", "after", "when", "keep"
    )
    async def _enqueue(self, request: web.Request) -> web.Response:
        route, options = request_params.route(request), _task_options(request)
        id = request.query.get("id", request.headers.get("Idempotency-Key"))
        options |= {"delay": _seconds(request, "delay"), "at": _time(request, "at")}
        read_expires = _time if ":" in request.query.get("expires", "") else _seconds
        options |= {"expires": read_expires(request, "expires"), "key": request.query.get("key")}
        options |= {"unique": request.query.get("unique"), "limit": _whole_number(request, "limit")}
        _refuse_repeated(request, "key_rate", "when")
        options |= {"key_rate": request.query.get("key_rate"), "ordered": request_params.switch(request, "ordered")}
        options |= {"after": request.query.getall("after", []), "when": request.query.get("when", "done")}
        for parent in options["after"]:
            await self._require_task(request, check_id(parent))
        options |= {
            "trace": request_params.trace(request),
            "headers": self._client.forwarded.select_http(request.headers),
        }
        with self._memory.reservation() as reservation:
            with self._drain.interruptible():
                await self._access.require(parse_route(route))
                payload = await read_payload(request, reservation)
            try:
                task = await self._client.enqueue(route, payload, id=id, **options)
            except TaskIdInUse:  # its text names the other route, which the token may have no right to know
                text = f"the id {id!r:.200} belongs to a task for another route: {NEW_ID_ADVICE}"
                raise RequestRejected(HTTPStatus.UNPROCESSABLE_ENTITY, text) from None
            warning = await self._check_repeat(task.id, payload, options) if id == task.id else ""
        return _accepted(request, {"id": task.id}, warning)

    async def _check_repeat(self, id: str, payload: bytes, options: Mapping[str, Any]) -> str:
        """Return a warning if the task with a request's id has another payload or other forwarded headers."""
        try:
            stored = await self._client.use_tasks(lambda table: table.request(id))
        except NoSuchTask:  # it has already expired
            return ""
        warnings = []
        if stored.payload != payload:
            warnings.append(
                f"ignored this payload, because the id {id!a:.200} belongs to a task with another: {NEW_ID_ADVICE}"
            )
        headers = {**stored.headers, **(options["headers"] or {})}  # a client need not repeat the headers
        if names := self._client.forwarded.differing(headers, stored.headers):
            warnings.append(
                f"the task {id!a:.200} exists with another value of {', '.join(names)}, and keeps it: "
                "make that value part of the id"
            )
        return "; ".join(warnings)

    @query_parameters("id", "state", "server", "function", "key", "limit")
    async def _list(self, request: web.Request) -> web.Response:
        _refuse_repeated(request, "state", "server", "function", "id")
        state, limit = request.query.get("state"), request.query.get("limit", "100")
        if not re.fullmatch(r"[1-9][0-9]{0,3}", limit) or int(limit) > MAX_LISTED:
            raise BadRequest(f"limit is {limit!r:.80}; it must be a number from 1 to {MAX_LISTED}")
        server, function, tasks = request.query.get("server"), request.query.get("function", ""), []
        key = _key(request)
        if "id" not in request.query:
            tasks = await self._client.use_tasks(
                lambda table: table.latest(state, server, int(limit), function, key=key)
            )
        else:
            with suppress(NoSuchTask):
                info = await self._client.task(request.query["id"]).info()
                tasks = [info] if key in (None, info.key) else []
        scopes = granted_scopes(request)
        return web.json_response(visible_to(request, [as_dict(task_for(scopes, info)) for info in tasks]))

    @query_parameters("id")
    async def _page(self, request: web.Request) -> web.Response:
        id, scopes = check_id(request.query.get("id", "")), granted_scopes(request)
        page = await self._client.use_tasks(lambda table: _read_page(table, id, scopes))
        return web.json_response(visible_to(request, page))

    @query_parameters("target")
    async def _pause(self, request: web.Request) -> web.Response:
        await self._client.use_tasks(lambda table: table.pause(*_query(request, "target")))
        return web.json_response({"paused": await self._client.use_tasks(TaskTable.paused)})

    @query_parameters("target")
    async def _resume(self, request: web.Request) -> web.Response:
        await self._client.use_tasks(lambda table: table.resume(*_query(request, "target")))
        return web.json_response({"paused": await self._client.use_tasks(TaskTable.paused)})

    @query_parameters("state", "server", "function", "key")
    async def _cancel_all(self, request: web.Request) -> web.Response:
        [state] = _query(request, "state")
        server, function, key = _bulk_filters(request, "cancel", "state")
        outcome = await self._client.use_tasks(lambda table: table.cancel_all(state or None, server, function, key=key))
        return web.json_response(outcome._asdict())

    @query_parameters("server", "function", "key", "resume", "safe")
    async def _replay_all(self, request: web.Request) -> web.Response:
        resume, safe = request_params.switch(request, "resume"), request_params.switch(request, "safe")
        server, function, key = _bulk_filters(request, "replay")
        table = self._table_for(request)
        numbers = await self._client.use_tasks(lambda _: table.failed_numbers(server, function, key=key))
        routes = await self._allowed_routes(numbers)
        outcome = await self._client.use_tasks(
            lambda _: table.replay_numbers(numbers, routes, resume=resume, safe=safe)
        )
        return web.json_response(outcome.as_dict())

    @query_parameters("server", "function", "key")
    async def _run_all_now(self, request: web.Request) -> web.Response:
        server, function, key = _bulk_filters(request, "run")
        count = await self._client.use_tasks(lambda table: run_retries_now(table, server, function, None, key=key))
        return web.json_response({"made_due": count})

    @query_parameters("state", "server", "function", "key")
    async def _delete_all(self, request: web.Request) -> web.Response:
        if _query(request, "state") != ["failed"]:
            raise BadRequest("only failed tasks can be deleted in bulk: give state=failed")
        server, function, key = _bulk_filters(request, "delete")
        outcome = await self._client.use_tasks(lambda table: table.delete_failed(server, function, key=key))
        return web.json_response(outcome._asdict())

    @query_parameters("wait")
    async def _status(self, request: web.Request) -> web.Response:
        info, results = await self._wait(request)
        status = as_dict(info) | {"url": _url(request, info.id)}
        if info.finished_at is None:
            names_journal = Scope.OPERATE in granted_scopes(request)
            status["detail"] = await self._client.explain_task(info, names_journal=names_journal)
        elif info.error is None and sum(map(len, results)) <= MAX_INLINE_BYTES:
            status["results"] = list(map(as_json, results))
        elif info.error is None:
            status["result_sizes"] = list(map(len, results))
        return web.json_response(status)

    @query_parameters("wait")
    async def _result(self, request: web.Request) -> web.StreamResponse:
        with self._memory.reservation() as reservation:
            info, results = await self._wait(request)
            if info.finished_at is None:
                return _accepted(request, as_dict(info))
            if info.error is not None:
                raise RequestRejected(HTTPStatus.GONE, str(info.error)) if info.is_cancelled else info.error
            if not results:
                return web.Response(status=204)
            return await send_result(request, b"\n".join(results), reservation)

    async def _cancel(self, request: web.Request) -> web.Response:
        info = await self._find(request)
        task = self._client.task(info.id)
        if not (await task.cancel() or info.is_cancelled):
            raise RequestRejected(HTTPStatus.CONFLICT, f"task {info.id!r} has already finished")
        return web.json_response(as_dict(task_for(granted_scopes(request), await task.info())))

    @query_parameters("resume", "safe")
    async def _replay(self, request: web.Request) -> web.Response:
        resume, safe = request_params.switch(request, "resume"), request_params.switch(request, "safe")
        id = (await self._find(request)).id
        table = self._table_for(request)
        outcome = await self._queue_again(table, id, resume=resume, safe=safe)
        notices = [*parent_notices(table, outcome, [id]), *refusal_notices(outcome, [id])]
        return _accepted(request, {"id": id} | _warning(notices))

    @query_parameters("id", "confirmed")
    async def _replay_for_button(self, request: web.Request) -> web.Response:
        """Replay a task for the dashboard. If that has risks which the operator has not confirmed, only list them."""
        id, table = check_id(request.query.get("id", "")), self._table_for(request)
        refusal = await self._client.use_tasks(lambda _: table.refusal_to_replay(id))
        if request.query.get("confirmed") != "true" and (risks := await self._risks_of_replay(id, refusal)):
            return web.json_response({"risks": risks})
        resume, safe = (refusal.resume, refusal.safe) if refusal else (True, True)
        outcome = await self._queue_again(table, id, resume=resume, safe=safe)
        if notices := parent_notices(table, outcome, [id]):
            raise RequestRejected(HTTPStatus.CONFLICT, notices[0])
        return web.json_response({"risks": []} | _warning(refusal_notices(outcome, [id])))

    async def _risks_of_replay(self, id: str, refusal: ReplayRefused | None) -> list[str]:
        """Return the refusal, and a caution for any at-most-once stage, because a click is easier than a command."""
        info, risks = await self._client.task(id).info(), [str(refusal)] if refusal else []
        if not (info.error and info.stage) or (refusal and "at_most_once" in refusal.reason):
            return risks
        is_once = getattr(info.error, "_is_at_most_once", False) or await self._is_at_most_once(parse_stage(info.stage))
        return ["it is at_most_once, so first check that its failed run had no effect"] * is_once + risks

    async def _is_at_most_once(self, stage: Stage) -> bool:
        """Ask the registry, because the journal has that option only in errors of the function's own workers."""
        with suppress(PalmError, TimeoutError):  # tasks need only the journal
            instances = await asyncio.wait_for(self._client.instances(), REGISTRY_TIMEOUT_S)
            return any(stage.function in one.once for one in instances if one.server == stage.server)
        return False

    def _table_for(self, request: web.Request) -> TaskTable:
        """Return a table whose suggested commands find the gateway's journal, if the token may know where that is."""
        table, options = self._client.task_table, self._client.dead_letters.command_options
        names_journal = "journal" in options and Scope.OPERATE in granted_scopes(request)
        return TaskTable(table.journal, table.namespace, names_journal=names_journal)

    async def _queue_again(self, table: TaskTable, id: str, *, resume: bool, safe: bool) -> ReplayOutcome:
        routes = await self._allowed_routes(await self._client.use_tasks(lambda _: table.look_up(id, "number")))
        try:
            return await self._client.use_tasks(lambda _: table.replay(id, routes, resume=resume, safe=safe))
        except BadRequest as error:
            raise RequestRejected(HTTPStatus.CONFLICT, str(error)) from error

    async def _allowed_routes(self, numbers: Sequence[int]) -> set[Route]:
        """Return the routes that a replay of these tasks would run. Raises Forbidden if one may not be called."""
        routes = await self._client.use_tasks(lambda table: table.routes_of_replay(numbers))
        for route in sorted(routes):
            await self._access.require(route)
        return routes

    async def _delete(self, request: web.Request) -> web.Response:
        await self._client.task((await self._find(request)).id).delete()
        return web.Response(status=204)

    async def _schedules(self, request: web.Request) -> web.Response:
        return web.json_response(list(map(asdict, await self._client.schedules())))

    @query_parameters("cron", "route", "timezone", "overlap", "keep")
    async def _schedule(self, request: web.Request) -> web.Response:
        if not {"cron", "route"} <= request.query.keys():
            raise BadRequest("a schedule needs the query parameters cron and route")
        route = [stage.strip() for stage in request.query["route"].split(",")]
        require_route(granted_scopes(request), route)
        options = _task_options(request)
        options["headers"] = self._client.forwarded.select_http(request.headers)
        options["overlap"] = request_params.switch(request, "overlap")
        options["timezone"] = request.query.get("timezone", "UTC")
        name = request.match_info["name"]
        await self._require_schedule(request, name)  # which this one replaces
        with self._memory.reservation() as reservation:
            with self._drain.interruptible():
                await self._access.require(parse_route(route))
                payload = await read_payload(request, reservation)
            schedule = await self._client.every(request.query["cron"], route, payload, name=name, **options)
        return web.json_response(asdict(schedule))

    async def _unschedule(self, request: web.Request) -> web.Response:
        _require_call_or_operate(request)
        name = request.match_info["name"]
        await self._require_schedule(request, name)
        if not await self._client.unschedule(name):
            raise RequestRejected(HTTPStatus.NOT_FOUND, f"there is no schedule {name!r}; GET /schedules lists them")
        return web.Response(status=204)

    async def _find(self, request: web.Request) -> TaskInfo:
        """Return the task whose id is in the request's path.

        Raises Forbidden unless the token has operator rights or may call the task's functions.
        """
        _require_call_or_operate(request)
        info = await self._client.task(request.match_info["id"]).info()
        await self._require_task(request, info.id)
        return info

    async def _require_task(self, request: web.Request, id: str) -> None:
        if Scope.OPERATE not in granted_scopes(request):
            await self._require_route(request, await self._client.use_tasks(lambda table: table.route(id)))

    async def _require_route(self, request: web.Request, route: Route) -> None:
        if Scope.OPERATE not in granted_scopes(request):
            require_route(granted_scopes(request), list(map(str, route)))
            await self._access.refuse_if_excluded(route)

    async def _require_schedule(self, request: web.Request, name: str) -> None:
        if Scope.OPERATE not in granted_scopes(request):
            route = await self._client.use_tasks(lambda table: Schedules(table.journal, table.namespace).route(name))
            if route is not None:
                await self._access.refuse_if_excluded(route)

    async def _wait(self, request: web.Request) -> tuple[TaskInfo, list[bytes]]:
        """Wait for the requested task to finish, and return the task and its results. The `wait` query parameter gives
        the maximum number of seconds to wait.
        """
        wait_s = check_seconds("wait", _seconds(request, "wait") or None)
        _require_call_or_operate(request)
        id = check_id(request.match_info["id"])
        with self._drain.interruptible():
            stored = await self._client.wait_for_task(id, 0)
            await self._require_route(request, stored.route)
            if wait_s and stored.info.finished_at is None:
                stored = await self._client.wait_for_task(id, wait_s)
                await self._require_route(request, stored.route)  # the id may have been reused
        return task_for(granted_scopes(request), stored.info), stored.results


def as_dict(info: TaskInfo) -> dict[str, Any]:
    """Return a task as JSON. If the task has an error, the error has the same format as the gateway's HTTP error
    responses.
    """
    return info.as_dict(details)


def _read_page(table: TaskTable, id: str, scopes: Scope) -> dict[str, Any]:
    """Return what the dashboard shows of one task. An operator also gets the start of its payload and results."""
    stored = table.read(id)
    info = task_for(scopes, stored.info)
    page = as_dict(info) | {"is_cancelled": info.is_cancelled}
    if info.finished_at is None:
        page["detail"] = _explain(table, info, scopes)
    if info.state == "running" and stored.dispatcher:
        page["worker"] = workers.worker_names(table).get(stored.dispatcher, stored.dispatcher)
    if isinstance(info.error, DependencyFailed):
        page["failed_parent"] = info.error.task_id
    if Scope.OPERATE in scopes:
        page["payload"] = _preview(table.payload(id))
        page["result"] = _preview(b"\n".join(stored.results))
        page["traceback"] = getattr(info.error, "remote_traceback", "")
    return page


def _explain(table: TaskTable, info: TaskInfo, scopes: Scope) -> str:
    return explanations.explain(table, info, names_journal=Scope.OPERATE in scopes)


def _preview(data: bytes) -> str:
    text = data[:MAX_PREVIEW_BYTES].decode(errors="backslashreplace")
    return f"{text} … ({len(data):,} bytes)" if len(data) > MAX_PREVIEW_BYTES else text


def _require_call_or_operate(request: web.Request) -> None:
    if Scope.OPERATE not in granted_scopes(request):
        require_scope(granted_scopes(request), Scope.CALL, f"{request.method} {request.path:.200}")


def _accepted(request: web.Request, task: dict[str, Any], warning: str = "") -> web.Response:
    url = _url(request, task["id"])
    body, headers = task | {"url": url}, {"Location": url}
    if warning:
        body, headers = {"warning": warning} | body, headers | {"Palm-Warning": warning}
    return web.json_response(body, status=202, headers=headers)


def _warning(notices: list[str]) -> dict[str, str]:
    return {"warning": "\n".join(notices)} if notices else {}


def _url(request: web.Request, id: str) -> str:
    """Return the URL path of a task's status, including a proxy's prefix from the `X-Forwarded-Prefix` header."""
    return f"{request_params.path_prefix(request)}/tasks/{quote(id, safe='')}"


def _query(request: web.Request, *names: str) -> list[str]:
    """Return these query parameters, with "" for one that is absent."""
    _refuse_repeated(request, *names)
    return [request.query.get(name, "") for name in names]


def _key(request: web.Request) -> str | None:
    """Return the filter `key`. An empty one is refused, because it must not stand for every tenant."""
    [key] = _query(request, "key")
    return check_id(key, "key") if "key" in request.query else None


def _bulk_filters(request: web.Request, verb: str, *other_names: str) -> tuple[str, str, str | None]:
    """Return `server`, `function` and `key`. Raises BadRequest if neither they nor the other filters are given."""
    names = *other_names, "server", "function", "key"
    if not any(_query(request, *names)):
        raise BadRequest(f"to {verb} tasks in bulk, give {', '.join(names[:-1])} or key")
    server, function = _query(request, "server", "function")
    return server, function, _key(request)


def _refuse_repeated(request: web.Request, *names: str) -> None:
    """Raise BadRequest if a filter has several values, because all but the first would be ignored."""
    for name in names:
        if len(set(request.query.getall(name, ()))) > 1:
            raise BadRequest(f"the query parameter {name} takes one value: send a request for each")


def _task_options(request: web.Request) -> dict[str, Any]:
    """Return the options that tasks and schedules share."""
    if request_params.AFFINITY in request.headers:
        raise BadRequest("a task cannot have affinity, because any instance may claim it: use /call or /stream")
    keep = _seconds(request, "keep")
    return {"priority": request_params.priority(request)} | ({} if keep is None else {"keep": keep})


def _seconds(request: web.Request, name: str) -> float | None:
    text = request.query.get(name)
    try:
        return None if text is None else float(text)
    except ValueError:
        raise BadRequest(f"{name} is {text!r:.80}; it must be a number of seconds") from None


def _whole_number(request: web.Request, name: str) -> int | None:
    text = request.query.get(name)
    if text is not None and not re.fullmatch(r"[0-9]{1,18}", text):
        raise BadRequest(f"{name} is {text!r:.80}; it must be a whole number")
    return None if text is None else int(text)


def _time(request: web.Request, name: str) -> datetime | None:
    text = request.query.get(name)
    try:
        # An unescaped plus sign arrives as a space.
        return None if text is None else datetime.fromisoformat(re.sub(r"(:\d\d(?:\.\d+)?) ", r"\1+", text))
    except ValueError:
        raise BadRequest(f"{name} is {text!r:.80}; it must be a time such as 2030-01-31T08:00:00Z") from None
