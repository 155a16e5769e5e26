"""The test client and the routing of Starlette, and therefore of FastAPI."""

from __future__ import annotations

import re
from typing import Any

from palm.sim.libraries.web import Wrap, wrap_transport

PRIVATE_NAMES = {"starlette.testclient:_TestClientTransport": "it calls the application, with all its middleware"}


def wrap_test_client(wrap: Wrap, testclient: Any) -> None:
    wrap_transport(wrap, testclient._TestClientTransport, "handle_request")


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
