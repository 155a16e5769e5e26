"""Defines `WebServer`, which `Simulation.serve_web` returns."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from palm.core.text.names import check_name
from palm.errors import BadRequest
from palm.sim.cluster import Cluster
from palm.sim.services.applications import Application, is_asgi, signature_of
from palm.testing.web.pool import ProcessPool

if TYPE_CHECKING:
    import httpx


class WebServer:
    """The simulated processes of a web application. Get one from `Simulation.serve_web`.

    Attributes:
        instances: The processes, which are named `web[0]`, `web[1]` and so on.
    """

    def __init__(self, pool: ProcessPool) -> None:
        self._pool = pool
        self.instances = pool.sim.cluster.instances[pool.name]

    def client(self, *, raise_server_exceptions: bool = True, **options: Any) -> httpx.Client:
        """Wait until the application has started, and return a client for `http://testserver`.

        Args:
            raise_server_exceptions: Whether an exception that escapes from the application is raised in the test. If
                False, the test gets status 500 instead, and an exception after the response is ignored.
            **options: Arguments for `httpx.Client`, such as `headers` and `follow_redirects`. By default, there is no
                timeout.

        Returns:
            The client. Simulated time advances while a request is in progress.

        Raises:
            StartFailed: If the application's lifespan fails.
        """
        from palm.testing.web.transport import blocking_client

        return blocking_client(self._pool, raise_server_exceptions, options)

    def async_client(self, *, raise_server_exceptions: bool = True, **options: Any) -> httpx.AsyncClient:
        """Return an async client for `http://testserver`, for use under `explore` or in `Simulation.complete`.

        Args:
            raise_server_exceptions: As for `client`.
            **options: Arguments for `httpx.AsyncClient`.

        Returns:
            The client. `async with` waits until the application has started.
        """
        from palm.testing.web.transport import async_client

        return async_client(self._pool, raise_server_exceptions, options)


def check_arguments(cluster: Cluster, app: object, name: str, instances: int) -> None:
    """Raise BadRequest unless these are valid arguments of `serve_web`."""
    if not callable(app) or _takes_no_request(app):
        raise BadRequest(
            f"serve_web needs an ASGI or WSGI application, not {app!r:.80}; if that is a factory, pass its result"
        )
    check_name("server", name)
    if name in cluster.instances:
        raise BadRequest(f"there already is a server named {name!r}: pass another `name` to serve_web")
    if type(instances) is not int or instances < 1:
        raise BadRequest(f"instances must be a whole number of at least 1, not {instances!r}")
    if find_spec("httpx") is None:
        raise BadRequest("serve_web needs httpx: pip install httpx")


def _takes_no_request(app: Application) -> bool:
    try:
        signature_of(app).bind(*[None] * (3 if is_asgi(app) else 2))
    except (TypeError, ValueError):  # the latter if it has no signature
        return True
    return False
