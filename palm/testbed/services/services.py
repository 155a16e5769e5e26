"""Starts the services of one real run, and builds the environment variables that lead to them."""

from __future__ import annotations

import os
import shutil
import ssl
from contextlib import AsyncExitStack, closing
from email.message import EmailMessage
from functools import cached_property
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import getproxies

from palm.errors import ScenarioError
from palm.scenario.actions import AvailabilityFault
from palm.scenario.actions.links import Cut
from palm.scenario.actions.services import ServiceSlow
from palm.scenario.postgres_urls import replace_urls
from palm.scenario.primitives import ActionResult
from palm.scenario.scenario import Scenario
from palm.scenario.service_addresses import fill_placeholders, redirect
from palm.scenario.service_links import services_in
from palm.scenario.services import Address, ServiceBlock
from palm.scenario.targets import covers
from palm.sim.rules import SERVICE_PREFIX, Ends
from palm.sim.services.service import LOOPBACK
from palm.testbed.etcd import Ports
from palm.testbed.services import redis
from palm.testbed.services.faults import ServiceProxy

_PACKAGES = {"HTTP": ("uvicorn",), "mail": ("aiosmtpd", "trustme")}
_IMPLICIT_TLS_PORT = 465  # RFC 8314
_CERTIFICATES = "SSL_CERT_FILE"


def check_installed(scenario: Scenario) -> None:
    """Raise ScenarioError with everything that the HTTP, Redis and mail services need and that is not installed."""
    kinds = {service.kind for service in scenario.world.services.values()}
    missing = sorted(package for kind in kinds for package in _PACKAGES.get(kind, ()) if find_spec(package) is None)
    needs = [f"`pip install {' '.join(missing)}`"] if missing else []
    if "Redis" in kinds and shutil.which(redis.PROGRAM) is None:
        needs.append(f"{redis.PROGRAM} on the PATH (`apt-get install redis-server`)")
    if needs:
        raise ScenarioError(f"{scenario.file}: world.services: a run on real processes needs {' and '.join(needs)}")


class RealServices:
    """The services of one run, which end when `stack` closes.

    PostgreSQL already runs at `database_url`. An HTTP service only gets a port here, for `serve_fakes`.

    Attributes:
        ports: The port on which each service listens, by its name.
        mail: The messages of each mail service, by its name.
    """

    def __init__(self, scenario: Scenario, folder: Path, database_url: str, stack: AsyncExitStack) -> None:
        self.ports: dict[str, int] = {}
        self.mail: dict[str, list[EmailMessage]] = {}
        self._scenario = scenario
        self._declared = scenario.world.services
        self._folder = folder
        self._certificates = folder / "certificates.pem"
        self._files = folder / "files"
        self._database = urlsplit(database_url)
        self._stack = stack
        self._started: dict[Address, int] = {}
        self._inboxes: dict[Address, list[EmailMessage]] = {}
        self._proxies: dict[tuple[int, str | None], ServiceProxy] = {}
        """By the service's port and its clients' host. Only a service that the script names has any: one for each host
        if it is cut, and one under None, for all other clients, if it is down or slow.
        """

    async def start(self) -> None:
        self._files.mkdir()
        for name, service in self._declared.items():
            self.ports[name] = await self._start_service(service)
            if service.kind == "mail":
                self.mail[name] = self._inboxes[service.address]
        for step in self._scenario.script:
            if isinstance(step.action, AvailabilityFault):
                self._add_proxy(self._port_of(step.action), None)
            elif isinstance(step.action, Cut):
                for name, host in product(services_in(step.action.link), self._scenario.world.hosts):
                    self._add_proxy(self.ports[name], host)

    @property
    def database_url(self) -> str:
        """The URL by which user code reaches the database, or "" if there is none."""
        return self._database_url_on(None)

    def variables(self, host: str | None = None) -> dict[str, str]:
        """Return `world.env` with the run's own directory, and the services' addresses for the processes of `host`."""
        variables = {name: self._resolve(value, host) for name, value in self._scenario.world.env.items()}
        if self.mail:
            variables[_CERTIFICATES] = str(self._certificates)
        has_proxy = getproxies() or any(name.lower().endswith("_proxy") for name in variables)
        if self._started and has_proxy:  # requests for the fakes must not leave the machine
            environment = os.environ | variables
            listed = environment.get("no_proxy") or environment.get("NO_PROXY")
            if listed != "*":
                variables["no_proxy"] = variables["NO_PROXY"] = f"{listed},{LOOPBACK}" if listed else LOOPBACK
        return variables

    def inject(self, fault: AvailabilityFault) -> ActionResult:
        proxies = [proxy for (port, _), proxy in self._proxies.items() if port == self._port_of(fault)]
        if isinstance(fault, ServiceSlow):
            return ActionResult.combine(proxy.slow_down(fault.by_ns) for proxy in proxies)
        return ActionResult.combine(proxy.go_down() for proxy in proxies)

    def cut(self, link: Ends) -> ActionResult:
        """Partition the hosts at one end of the link from the service at its other end."""
        [name] = services_in(link)
        service, world, results = SERVICE_PREFIX + name, self._scenario.world, []
        for host in world.hosts:
            proxy = self._proxies[self.ports[name], host]
            if covers(link, Ends(host, service), world.zones):
                results.append(proxy.cut_requests())
            if covers(link, Ends(service, host), world.zones):
                results.append(proxy.cut_replies())
        return ActionResult.combine(results)

    async def _start_service(self, service: ServiceBlock) -> int:
        """Return the service's port. Services with the same declared host and port share a server."""
        if service.database is not None:
            assert self._database.port is not None, "the database has been started"
            return self._database.port
        if service.address in self._started:
            return self._started[service.address]
        port = self._started[service.address] = self._reserve_port()
        if service.kind == "Redis":
            await self._stack.enter_async_context(redis.redis_server(port, self._folder))
        elif service.kind == "mail":
            from palm.testbed.services.mail import mail_server

            server = mail_server(port, self._tls, starts_with_tls=service.address.port == _IMPLICIT_TLS_PORT)
            self._inboxes[service.address] = await self._stack.enter_async_context(server)
        return port

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        from palm.testbed.services.mail import make_tls_context

        return make_tls_context(self._certificates, self._scenario.world.env.get(_CERTIFICATES))

    def _add_proxy(self, port: int, host: str | None) -> None:
        if (port, host) in self._proxies:
            return
        # libpq and servers in other languages do not connect through Python's sockets.
        has_programs = any(server.run.command for server in self._scenario.world.servers.values())
        is_python = port != self._database.port and not has_programs
        proxy = ServiceProxy(self._reserve_port(), port, self._folder, clients_count_attempts=is_python)
        self._proxies[port, host] = proxy
        self._stack.push_async_callback(proxy.aclose)

    def _reserve_port(self) -> int:
        return self._stack.enter_context(closing(Ports(1))).numbers[0]

    def _port_of(self, fault: AvailabilityFault) -> int:
        names_by_url = {service.url: name for name, service in self._declared.items()}
        return self.ports[names_by_url.get(fault.service, fault.service)]

    def _front_of(self, port: int, host: str | None) -> int:
        """Return the port to which a service's clients on the host connect."""
        proxy = self._proxies.get((port, host)) or self._proxies.get((port, None))
        return port if proxy is None else proxy.port

    def _database_url_on(self, host: str | None) -> str:
        if self._database.port is None:
            return ""
        login_and_host = self._database.netloc.rpartition(":")[0]
        return self._database._replace(netloc=f"{login_and_host}:{self._front_of(self._database.port, host)}").geturl()

    def _resolve(self, value: str, host: str | None) -> str:
        value = redirect(value, {address: self._front_of(port, host) for address, port in self._started.items()})
        for name, service in self._declared.items():
            if service.database is None:
                url = redirect(service.url, {service.address: self._front_of(self.ports[name], host)})
            else:
                url = self._database_url_on(host)
                value = replace_urls(value, service.database, url)
            value = fill_placeholders(value, name, service, url)
        return value.replace("{folder}", str(self._files))
