"""The dotted names of Django's tasks, such as `shop.tasks.charge`.

The tasks of one Django queue share a route, such as `django.run`, and each names its function in its payload. The
journal keeps that name in a column, by which operators list and pause them.
"""

from __future__ import annotations

from palm.journal.task_names import IS_DJANGO, is_dotted_name, name_in_payload

__all__ = ["IS_DJANGO", "is_django_route", "is_django_server", "is_dotted_name", "task_name"]


def is_django_server(server: str) -> bool:
    return server.startswith("django")


def is_django_route(route: str) -> bool:
    return is_django_server(route) and route.partition(".")[2] == "run"


def task_name(route: str, payload: bytes) -> str:
    """Return the dotted name of a Django task, or its route if its payload has none. It is "" for any other task."""
    if not is_django_route(route):
        return ""
    return name_in_payload(payload) or route
