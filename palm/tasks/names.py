"""The dotted names of Django's tasks, such as `shop.tasks.charge`.

The tasks of one Django queue share a route, such as `django.run`, and each names its function in its payload. Every
release can therefore run them. The journal keeps that name in a column, by which operators list and pause them.
"""

from __future__ import annotations

import json

IS_DJANGO = "SUBSTR(server, 1, 6) = 'django'"
"""The SQL condition of the indexes that only Django's tasks pay for. A query must repeat it to use them."""

MAX_NAME_LENGTH = 300


def is_django_server(server: str) -> bool:
    return server.startswith("django")


def is_django_route(route: str) -> bool:
    return is_django_server(route) and route.partition(".")[2] == "run"


def is_dotted_name(text: object) -> bool:
    """Whether the text can be the import path of a task. A migration's module name begins with a digit."""
    if not isinstance(text, str) or len(text) > MAX_NAME_LENGTH:
        return False
    return "." in text and all(part and f"_{part}".replace("-", "_").isidentifier() for part in text.split("."))


def task_name(route: str, payload: bytes) -> str:
    """Return the dotted name of a Django task, or its route if its payload has none. It is "" for any other task."""
    if not is_django_route(route):
        return ""
    try:
        name = json.loads(payload)["task"]
    except (ValueError, LookupError, TypeError, RecursionError):
        return route
    return str(name) if is_dotted_name(name) else route
