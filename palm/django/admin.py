"""The page in Django's admin that finds, shows, replays and cancels tasks, and lists workers and schedules.

It reads the journal without importing any task, so it also shows those whose functions have been removed.
"""

from __future__ import annotations

import json
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, Iterator, NamedTuple
from urllib.parse import urlencode

from django.contrib import admin, messages
from django.contrib.admin.utils import quote, unquote
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import Http404, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path, reverse

from palm.django.backend import Backend, journal_identity, palm_backends
from palm.django.listing import PAGE_TASKS, STATE_OF, ListedTask, Page, read_page, read_workers
from palm.django.models import Task
from palm.django.results import task_error, to_datetime
from palm.errors import (
    BadRequest,
    DependencyFailed,
    HandlerFailed,
    JournalError,
    NoSuchTask,
    PalmError,
    format_exception_line,
)
from palm.tasks import explanations, workers
from palm.tasks.key_search import NO_NUMBER
from palm.tasks.names import is_django_route, task_name
from palm.tasks.records import SCHEDULE_KEY
from palm.tasks.replay_notices import parent_notices, refusal_notices
from palm.tasks.requests import check_id
from palm.tasks.schedules import Schedules
from palm.tasks.stored_tasks import StoredTask
from palm.tasks.table import TaskTable
from palm.wire.metadata import decode_progress

MAX_TEXT_LENGTH = 100_000
"""The length to which arguments and results are cut. A payload can have many megabytes."""

_DONE = {"replay": "Replayed", "cancel": "Cancelled"}


@admin.register(Task)
class TaskAdmin(admin.ModelAdmin):  # type: ignore[misc]  # Django ships no types
    """The list of tasks, and a page for each. Both need `view_task`, and each action needs its own permission too."""

    def has_change_permission(self, request: Any, obj: Any = None) -> bool:
        return False

    has_add_permission = has_delete_permission = has_change_permission

    def get_urls(self) -> list[Any]:
        view = self.admin_site.admin_view
        return [
            path("", view(self.changelist_view), name="palm_task_changelist"),
            path("<path:object_id>/change/", view(self.change_view), name="palm_task_change"),
        ]

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        context, journals = self._context(request), _journals()
        chosen = {key: request.GET.get(key, "") for key in ("backend", "state", "name", "q")}
        backend = journals.get(chosen["backend"] or next(iter(journals), ""))
        if request.method == "POST":
            return self._act(request, request.POST.getlist("task")[:PAGE_TASKS])
        before, page = request.GET.get("before", ""), Page([], [], None)
        number = int(before) if before.isdecimal() and len(before) < 19 else NO_NUMBER
        try:
            if backend is not None:
                with _savepoint(backend):
                    table = backend._table()
                    page = read_page(table, chosen["name"], chosen["state"], number, chosen["q"].strip())
                    context |= self._tables(table, page)
        except JournalError as error:
            self.message_user(request, str(error), messages.ERROR)
        filters = {"state": ["", *dict.fromkeys(STATE_OF.values())], "name": ["", *page.names]}
        if backend is not None and len(journals) > 1:
            filters, chosen["backend"] = {"backend": list(journals), **filters}, backend.alias
        context |= {
            "title": "Tasks",
            "cl": {  # the attributes of `ChangeList` that Django's template reads
                "opts": self.opts,
                "has_filters": True,
                "filter_specs": [_Filter(key, values, chosen) for key, values in filters.items()],
            },
            "search": chosen["q"],
            "kept": {key: value for key, value in chosen.items() if value and key != "q"},
            "newest": before and _query(chosen),
            "older": page.next_before and _query(chosen | {"before": page.next_before}),
        }
        return TemplateResponse(request, "admin/palm/task/tasks.html", context)

    def _tables(self, table: TaskTable, page: Page) -> dict[str, Any]:
        """Return the rows of the list's tables: tasks, workers and schedules."""
        names = workers.worker_names(table)
        worker_rows = [
            worker._asdict() | {"name": names.get(worker.id, worker.id), "seen": to_datetime(worker.seen_at)}
            for worker in read_workers(table)
        ]
        schedules = [
            {"schedule": schedule, "next": to_datetime(schedule.next_at), "url": _query({"name": schedule.task_name})}
            for schedule in Schedules(table.journal, table.namespace).all()
            if is_django_route(schedule.route)
        ]
        tasks = [self._row(table, task, names) for task in page.tasks]
        return {"tasks": tasks, "workers": worker_rows, "schedules": schedules}

    def _row(self, table: TaskTable, task: ListedTask, worker_names: dict[Any, str]) -> dict[str, Any]:
        row = task._asdict() | _times(task.enqueued_at, task.started_at, task.finished_at)
        row["url"] = self._url("change", quote(task.id))
        row["arguments"] = _arguments(task.payload)
        row["progress"] = _progress(decode_progress(task.progress))
        if task.key is not None and task.key.startswith(SCHEDULE_KEY):
            row["key"] = None
        if task.error is not None:
            row |= {"error": _summary(task.error), "cause": self._cause(table, task.error)}
        if task.state == "running":
            row["worker"] = worker_names.get(task.dispatcher, task.dispatcher)
        if task.state == "waiting":
            row["due"] = to_datetime(task.not_before if task.is_blocked > 0 else task.due_at)
        return row

    def _cause(self, table: TaskTable, error: PalmError | None) -> dict[str, str] | None:
        """Return the id and page of the task because of which another has failed, if the admin can show it."""
        if isinstance(error, DependencyFailed):
            with suppress(NoSuchTask):
                if is_django_route(str(table.route(error.task_id)[0])):
                    return {"id": error.task_id, "url": self._url("change", quote(error.task_id))}
        return None

    def change_view(self, request: Any, object_id: str, form_url: str = "", extra_context: Any = None) -> Any:
        context, id = self._context(request), unquote(object_id)
        if request.method == "POST":
            return self._act(request, [id])
        try:
            backend, stored = _find(id)
            table, info = backend._table(), stored.info
            payload = table.payload(id)
            why = info.finished_at is None and explanations.explain(table, info)
            cause, worker_names = self._cause(table, info.error), workers.worker_names(table)
        except NoSuchTask as error:
            raise Http404(str(error)) from error
        except JournalError as error:
            self.message_user(request, str(error), messages.ERROR)
            return HttpResponseRedirect(self._url("changelist"))
        call = _parse(payload)
        call = call if isinstance(call, dict) else {"args": call}
        context |= _times(info.enqueued_at, info.started_at, info.finished_at) | {
            "title": task_name(info.route, payload),
            "original": Task(id=id),
            "has_view_permission": True,
            "task": info,
            "state": "cancelled" if info.is_cancelled else info.state,
            "has_stages": info.stage != info.route,
            "why": why and _text(why),
            "due": to_datetime(info.due_at),
            "start_by": to_datetime(info.start_by),
            "worker": info.state == "running" and worker_names.get(stored.dispatcher or "", stored.dispatcher),
            "progress": _progress(info.progress),
            "cause": cause,
            "same_key": info.key and self._url("changelist") + _query({"backend": backend.alias, "q": info.key}),
            "queue": _text(str(call.get("queue_name", ""))),
            "args": _json(call.get("args", [])),
            "kwargs": _json(call.get("kwargs", {})),
            "result": stored.results and _json(_parse(stored.results[0])),
            "traceback": info.error and _text(task_error(info.error).traceback),
            "tries": [
                _times(None, task_try.started_at, task_try.at)
                | {"worker": worker_names.get(task_try.instance, task_try.instance)}
                | {"error": task_try.error and _summary(task_try.error)}
                | {"traceback": task_try.error and _text(task_error(task_try.error).traceback)}
                for task_try in info.tries
            ],
        }
        return TemplateResponse(request, "admin/palm/task/task.html", context)

    def _context(self, request: Any) -> dict[str, Any]:
        """Return what both templates need. Raises PermissionDenied unless the user may see tasks."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        request.current_app = self.admin_site.name
        allowed = {f"can_{action}": request.user.has_perm(f"palm.{action}_task") for action in _DONE}
        return {**self.admin_site.each_context(request), "opts": self.opts, **allowed}

    def _act(self, request: Any, ids: list[str]) -> Any:
        """Replay or cancel tasks, and send the user back to the same page."""
        action = request.POST.get("action")
        if action not in _DONE or not request.user.has_perm(f"palm.{action}_task"):
            raise PermissionDenied
        ids_of: dict[Backend, list[str]] = {}
        for id in dict.fromkeys(ids):
            with self._showing_errors(request):
                ids_of.setdefault(_find(id)[0], []).append(id)
        done: list[str] = []
        for backend, found in ids_of.items():
            done += (self._replay if action == "replay" else self._cancel)(request, backend, found)
        for id in done:
            self.log_change(request, Task(id=id), f"{_DONE[action]}.")
        count = len(done)
        if count or not ids:
            self.message_user(request, f"{_DONE[action]} {count} task{'s' * (count != 1)}.")
        return HttpResponseRedirect(request.get_full_path())

    def _replay(self, request: Any, backend: Backend, ids: list[str]) -> list[str]:
        """Replay tasks together, so that their order does not matter, and return those that will run."""
        resume, safe = (request.POST.get(name) != "false" for name in ("resume", "safe"))
        with self._showing_errors(request), _savepoint(backend):
            table = backend._table()
            outcome = table.replay_ids(ids, resume=resume, safe=safe)
            notices = [*refusal_notices(outcome, ids), *parent_notices(table, outcome, ids)]
            for notice in *notices, *outcome.not_failed.values():
                self.message_user(request, str(notice), messages.WARNING)
            left = {*outcome.refused, *outcome.with_failed_parent, *outcome.not_failed}
            return [id for id in ids if id not in left]
        return []

    def _cancel(self, request: Any, backend: Backend, ids: list[str]) -> list[str]:
        cancelled = []
        for id in ids:
            with self._showing_errors(request), _savepoint(backend):
                if not backend._table().cancel(id):
                    raise BadRequest(f"task {id!r} has already finished")
                cancelled.append(id)
        return cancelled

    @contextmanager
    def _showing_errors(self, request: Any) -> Iterator[None]:
        try:
            yield
        except PalmError as error:
            self.message_user(request, str(error), messages.WARNING)

    def _url(self, view: str, *arguments: str) -> str:
        return str(reverse(f"admin:palm_task_{view}", args=arguments, current_app=self.admin_site.name))


def _journals() -> dict[str, Backend]:
    """Return the first backend of each journal, by alias."""
    first: dict[object, Backend] = {}
    for backend in palm_backends().values():
        first.setdefault(journal_identity(backend), backend)
    return {backend.alias: backend for backend in first.values()}


def _find(id: str) -> tuple[Backend, StoredTask]:
    """Return a Django task and a backend with its journal. Raises NoSuchTask for the tasks of other servers too."""
    for backend in _journals().values():
        with suppress(NoSuchTask, BadRequest):
            if is_django_route((stored := backend._table().read(check_id(id))).info.route):
                return backend, stored
    raise NoSuchTask(f"there is no task {id!r:.200}: it may have expired")


def _savepoint(backend: Backend) -> Any:
    """Return a block whose errors do not spoil the request's transaction, if the journal shares its connection."""
    return nullcontext() if backend.journal_url else transaction.atomic(backend.database)


class _Filter(NamedTuple):
    """A list in the sidebar, with the interface of Django's list filters. `title` is also its query parameter."""

    title: str
    values: list[str]
    chosen: dict[str, str]
    template: str = "admin/filter.html"

    def choices(self, changelist: object) -> Iterator[dict[str, object]]:
        for value in self.values:
            query, is_selected = _query(self.chosen | {self.title: value}), value == self.chosen[self.title]
            yield {"display": value or "All", "query_string": query, "selected": is_selected}


def _query(parameters: dict[str, Any]) -> str:
    return "?" + urlencode({key: value for key, value in parameters.items() if value})


def _times(enqueued_at: float | None, started_at: float | None, finished_at: float | None) -> dict[str, Any]:
    took = "" if started_at is None or finished_at is None else f"{max(0, finished_at - started_at):,.2f} s"
    times = {"enqueued": enqueued_at, "started": started_at, "finished": finished_at}
    return {name: to_datetime(at) for name, at in times.items()} | {"took": took}


def _summary(error: PalmError) -> str:
    kind, text = (error.kind, error.text) if isinstance(error, HandlerFailed) else (type(error).__name__, str(error))
    return _text(format_exception_line(kind, text))


def _arguments(payload: bytes) -> str:
    """Write the start of a payload as the arguments of a call."""
    call = _parse(payload)
    if isinstance(call, str):  # it was cut
        return _text(call.partition('"args":')[2].lstrip(" ["))
    if not isinstance(call, dict):
        return ""
    args, kwargs = call.get("args", []), call.get("kwargs", {})
    if not (isinstance(args, list) and isinstance(kwargs, dict)):  # a client may have stored anything
        return _json([args, kwargs])
    return ", ".join([*map(_json, args), *(f"{_text(name)}={_json(value)}" for name, value in kwargs.items())])


def _progress(value: Any) -> str:
    return "" if value is None else _json(value)


def _parse(data: bytes) -> Any:
    try:
        return json.loads(data)
    except (ValueError, RecursionError):  # a client may have stored anything
        return data.decode(errors="replace")


def _json(value: Any) -> str:
    return _text(json.dumps(value, ensure_ascii=False))


def _text(text: str) -> str:
    """Cut a text, and escape the lone surrogates that UTF-8 cannot encode."""
    cut = text[:MAX_TEXT_LENGTH] + " …" * (len(text) > MAX_TEXT_LENGTH)
    return cut.encode(errors="backslashreplace").decode()
