"""The part of `Simulation` that provides external services: HTTP, Redis and a temporary directory."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

from palm.sim.services.services import Services
from palm.sim.user_code.run_folder import create_run_folder
from palm.testing.fault_controls import FaultControls


class ExternalServices(FaultControls):
    """The methods of `Simulation` that simulate external services, such as HTTP APIs and Redis.

    Server code connects to the simulated services with its usual client libraries, without changes. See
    docs/simulated-services.md.
    """

    @cached_property
    def folder(self) -> Path:
        """A temporary directory for this simulation's SQLite databases and other files.

        The directory starts empty, and is removed when the simulation object is garbage collected.
        """
        return create_run_folder(self)

    def http(self, base_url: str, app: Callable[..., Any]) -> None:
        """Serve a WSGI or ASGI application to the simulated servers.

        Server code can reach the application with httpx, requests, urllib and aiohttp. The application runs in
        simulated time, so it can sleep without slowing down the test.

        Args:
            base_url: The URL that the servers use, such as `https://payments.example`. If the URL has a path, the
                application is mounted at that path.
            app: The application, such as a Flask or FastAPI object.

        Raises:
            BadRequest: When the URL is invalid or already served.
        """
        self._services.add_http(base_url, app)

    def redis(self, url: str = "redis://localhost:6379", **options: Any) -> Any:
        """Start an empty Redis server that the simulated servers can reach with redis-py.

        Calling this method again with the same host and port returns another client of the same server.

        Args:
            url: The URL that the servers use.
            options: Options for the returned client, such as `decode_responses=True`.

        Returns:
            A `redis.Redis` client for setting up data and for assertions. Injected faults do not affect this client.

        Raises:
            BadRequest: When the URL is invalid, or an HTTP service has that address.
        """
        self._services.add_redis(url)
        return self._services.redis_client(url, **options)

    def service_down(self, url: str, seconds: float) -> None:
        """Make a simulated service reset its connections and refuse new ones for a while, without losing its data.

        Args:
            url: The URL of the service.
            seconds: The duration of the outage.

        Raises:
            BadRequest: When there is no such service, or the duration is negative.
        """
        self.inject("service.down", service=url, seconds=seconds)

    def service_slow(self, url: str, seconds: float, *, by: float) -> None:
        """Delay the requests to a simulated service for a while.

        The service still executes a delayed request even if the client has already timed out.

        Args:
            url: The URL of the service.
            seconds: The duration of the fault.
            by: The delay of each request, in seconds.

        Raises:
            BadRequest: When there is no such service, or a duration is negative.
        """
        self.inject("service.slow", service=url, by=by, seconds=seconds)

    def lose_replies(self, url: str, seconds: float) -> None:
        """Drop a service's replies for a while. The service still executes the requests that it receives.

        Args:
            url: The URL of the service.
            seconds: The duration of the fault.

        Raises:
            BadRequest: When there is no such service, or the duration is negative.
        """
        self.inject("service.lose-replies", service=url, seconds=seconds)

    @cached_property
    def _services(self) -> Services:
        return Services(self.cluster.world)
