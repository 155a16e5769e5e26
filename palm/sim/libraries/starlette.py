"""The test client and the routing of Starlette, and therefore of FastAPI."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from palm.sim.libraries.web import Wrap, wrap_transport
from palm.sim.libraries.wrappers import running_inside

PRIVATE_NAMES = {
    "starlette.testclient:_TestClientTransport": "it calls the application, with all its middleware",
    "starlette.routing:Router.lifespan": "it runs from an application's startup until its shutdown",
}


def wrap_test_client(wrap: Wrap, testclient: Any) -> None:
    wrap_transport(wrap, testclient._TestClientTransport, "handle_request")


def wrap_lifespans(around: Callable[[], AbstractContextManager[None]], routing: Any) -> None:
    routing.Router.lifespan = running_inside(lambda *args: around(), routing.Router.lifespan)


def route_of(path: str, scope: dict[str, Any]) -> str:
    """Put the names of a path's parameters in place of their values. A route's own pattern lacks its routers' prefixes.

    Returns "" if the framework has left no parameters in the scope, or has converted one beyond recognition.
    """
    if "path_params" not in scope:
        return ""
    # From the right, because the `1` of `/api/1/users/1` is more likely a parameter there.
    for name, value in reversed(scope["path_params"].items()):
        matches = list(re.finditer(rf"(?<![^\W_]){re.escape(str(value))}(?![^\W_])(?![^{{]*}})", path))
        if not matches:
            return ""
        path = f"{path[: matches[-1].start()]}{{{name}}}{path[matches[-1].end() :]}"
    return path
