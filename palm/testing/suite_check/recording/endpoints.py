"""Finds out which endpoint the current request belongs to: its route, its view and its GraphQL mutations.

Only a few requests are replayed for each endpoint, so two endpoints under one name would hide each other.
"""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

from palm.sim.libraries import flask, graphql
from palm.sim.libraries.django import web as django
from palm.sim.user_code.patching.imports import Hook
from palm.testing.suite_check.recording.recorder import Recorder


class Endpoints:
    """The hooks in the routers. The first match counts, because a later one belongs to a nested request."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._writes_before_mutation: int | None = None
        self.hooks: dict[str, Hook] = {
            "django.core.handlers.base": partial(django.watch_matches, self._on_django_match),
            "werkzeug.routing": partial(flask.watch_routes, self._on_route),
            "flask": partial(flask.watch_views, self._on_view),
            "graphql": partial(graphql.watch_mutations, self._on_mutation_field),
        }

    def _on_django_match(self, match: Any) -> None:
        self._on_view(match.func)
        if (request := self._recorder.current) is not None and not request.route:
            with self._recorder.guarded(request):
                request.route = django.route_of(match)

    def _on_route(self, route: str) -> None:
        if (request := self._recorder.current) is not None and not request.route:
            request.route = route

    def _on_view(self, view: Any) -> None:
        if (request := self._recorder.current) is not None and not request.view:
            with self._recorder.guarded(request):
                request.view = view_name(view)

    def _on_mutation_field(self, name: str, depth: int, has_arguments: bool) -> None:
        request = self._recorder.current
        if request is None or name == "__typename":
            return
        if depth == 1:
            request.mutations.append(name)
            self._writes_before_mutation = None if has_arguments else len(request.writes)
        elif depth == 2 and request.mutations and len(request.writes) == self._writes_before_mutation:
            # A field without arguments or writes only groups the real mutations, as in `mutation { cart { add } }`.
            request.mutations[-1] += f".{name}"


def view_name(view: Any) -> str:
    """Return a name such as `shop.take:12`, which is the same for each application that a factory creates."""
    if view is None:
        return ""
    view = getattr(view, "view_class", None) or getattr(view, "cls", view)  # the latter for REST framework's view sets
    if isinstance(view, partial):
        view = view.func
    if inspect.isroutine(view):
        view = inspect.unwrap(view)
    if inspect.isfunction(view) or inspect.ismethod(view):
        return f"{view.__module__}.{view.__name__}:{view.__code__.co_firstlineno}"
    kind = view if isinstance(view, type) else type(view)
    return f"{kind.__module__}.{kind.__name__}"
