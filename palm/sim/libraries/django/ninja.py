"""django-ninja, whose test client calls a view without passing through Django's handler."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any

PRIVATE_NAMES = {
    "ninja.operation:Operation.run": "it calls the view, whatever the client",
    "ninja.operation:AsyncOperation.run": "likewise",
}


def wrap_views(around: Callable[[str, str, Any], AbstractContextManager[list[Any]]], module: Any) -> None:
    """Run each view inside `around(method, route, view)`, and append the response to the list that this yields."""
    real, real_async = module.Operation.run, module.AsyncOperation.run

    @wraps(real)
    def run(operation: Any, /, request: Any, **parameters: Any) -> Any:
        __tracebackhide__ = True
        with around(operation.methods[0], operation.path, operation.view_func) as responses:
            responses.append(real(operation, request, **parameters))
        return responses[0]

    @wraps(real_async)
    async def run_async(operation: Any, /, request: Any, **parameters: Any) -> Any:
        __tracebackhide__ = True
        with around(operation.methods[0], operation.path, operation.view_func) as responses:
            responses.append(await real_async(operation, request, **parameters))
        return responses[0]

    module.Operation.run, module.AsyncOperation.run = run, run_async
