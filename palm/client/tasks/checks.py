"""Refuses tasks that are certain to fail, or to leave a part of their route undone."""

from __future__ import annotations

from typing import Any, Callable, Iterator, Mapping

from palm.client.remote import RemoteMethod, inspect_method
from palm.client.tasks.requests import NewTask
from palm.core.route import Route, Stage, branches_after, stage_after
from palm.errors import BadRequest
from palm.wire.declared import UNDECLARED, DeclaredTypes, StringForm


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


class MethodChecks:
    """Checks tasks against the signatures of the stages that the caller has given as methods.

    Raises BadRequest if the route has a dead end. The dispatcher checks the stages that are given by name.
    """

    def __init__(self, given: Any, route: Route) -> None:
        methods = {Stage(method.server, method.name): method for method in _methods_in(given)}
        self._first = methods.get(route[0])
        if len(route) > 1:
            declared = {stage: method.signature.declared for stage, method in methods.items()}
            if error := dead_end_error(route, lambda stage: declared.get(stage, UNDECLARED)):
                raise error

    def checked(self, task: NewTask) -> NewTask:
        """Return the task. Raises TypeError if the route's first method cannot read its payload."""
        if self._first is not None:
            self._first.check_payload(task.payload, StringForm(task.form))
        return task


def _methods_in(route: Any) -> Iterator[RemoteMethod]:
    if callable(route):
        yield inspect_method(route)
    elif isinstance(route, Mapping | list | tuple):
        for part in route.values() if isinstance(route, Mapping) else route:
            yield from _methods_in(part)
