"""Refuses tasks that are certain to fail, or to leave a part of their route undone."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from palm.core.route import Route, Stage, branches_after, stage_after
from palm.errors import BadRequest
from palm.messaging.remote import RemoteMethod, inspect_method
from palm.payloads.declared import UNDECLARED, DeclaredTypes, StringForm
from palm.tasks.records import Queue
from palm.tasks.requests import NewTask, TaskId, new_task


def dead_end_error(route: Route, declared: Callable[[Stage], DeclaredTypes]) -> BadRequest | None:
    """Return an error if a stage that is declared `-> None` is the only input of a later stage."""
    for index, stage in enumerate(route):
        following = stage_after(route, index)
        is_last = following == len(route) or following in getattr(route, "joins", ())
        if declared(stage).is_none and (branches_after(route, index) or not is_last):
            return BadRequest(
                f"{stage} is declared `-> None`, so it has no result to pass on and {route[index + 1]} would never "
                "run: return a value, or enqueue the later stage as a task of its own with after="
            )
    return None


def checked_tasks(
    given: Any, queue: Queue, ids_and_payloads: Iterable[tuple[TaskId | None, object]], max_bytes: int
) -> Iterator[NewTask]:
    """Encode tasks, and check them against the signatures of the stages that the route `given` has as methods.

    Raises BadRequest if the route has a dead end, and TypeError if its first method cannot read a payload. The
    dispatcher checks the stages that are given by name.
    """
    first = None if type(given) is str else _checked_methods(given, queue.route).get(queue.route[0])
    for id, payload in ids_and_payloads:
        task = new_task(id, payload, queue, max_bytes)
        if first is not None:
            first.check_payload(task.payload, StringForm(task.form))
        yield task


def _checked_methods(given: Any, route: Route) -> dict[Stage, RemoteMethod]:
    methods = {Stage(method.server, method.name): method for method in _methods_in(given)}
    if error := dead_end_error(
        route, lambda stage: methods[stage].signature.declared if stage in methods else UNDECLARED
    ):
        raise error
    return methods


def _methods_in(route: Any) -> Iterator[RemoteMethod]:
    if callable(route):
        yield inspect_method(route)
    elif isinstance(route, Mapping | list | tuple):
        for part in route.values() if isinstance(route, Mapping) else route:
            yield from _methods_in(part)
