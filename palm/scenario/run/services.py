"""Sets up a scenario's environment variables and simulated external services, and injects faults into those
services.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from email.message import EmailMessage
from pathlib import Path

from palm.errors import BadRequest, HarnessError, ScenarioError
from palm.scenario.actions import ServiceFault
from palm.scenario.model import Scenario
from palm.scenario.modules import unload
from palm.scenario.primitives import ActionResult, count_from_now
from palm.scenario.run.postgres import start_postgres
from palm.scenario.service_addresses import fill_placeholders
from palm.scenario.user_code import fake_of
from palm.sim.cluster import Cluster
from palm.sim.rules import SERVICE_PREFIX, Ends
from palm.sim.services.service import find_service
from palm.sim.services.services import Services
from palm.sim.user_code.filesystem.run_folder import create_run_folder
from palm.sim.user_code.patching.patches import set_environment_variables
from palm.sim.world import World


class _Owner:
    """A placeholder object that keeps a run's temporary directory alive. The directory is removed when this object is
    garbage collected.
    """


@contextmanager
def environment(variables: Mapping[str, str]) -> Iterator[Path | None]:
    """Set environment variables for the duration of one scenario run. The placeholder `{folder}` in a value is replaced
    by the path of a new temporary directory, which is yielded. The time zone is UTC unless the scenario sets `TZ`.
    """
    variables = {"TZ": "UTC", **variables}
    owner = _Owner()
    folder = create_run_folder(owner) if any("{folder}" in value for value in variables.values()) else None
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update({name: value.replace("{folder}", str(folder)) for name, value in variables.items()})
    try:
        yield folder
    finally:
        set_environment_variables(before)
        time.tzset()


def start_services(scenario: Scenario, world: World) -> dict[str, list[EmailMessage]]:
    """Start the scenario's simulated services, and return the lists to which its mail services add their messages.

    Raises ScenarioError if one of them cannot start.
    """
    mail: dict[str, list[EmailMessage]] = {}
    if not scenario.world.services:
        return mail
    for name, block in scenario.world.services.items():
        if block.database is None:
            for variable in scenario.world.env:
                os.environ[variable] = fill_placeholders(os.environ[variable], name, block, block.url)
    services = Services(world)
    # The database is first, because the file of a web application may read its URL from the environment.
    for name, block in sorted(scenario.world.services.items(), key=lambda entry: entry[1].database is None):
        try:
            if block.database is not None:
                url = start_postgres(services, name, block, scenario.world.env)
                unload(scenario.modules)  # only the first run calls `setup`, and must equal the later ones
                service = find_service(world.kernel, url)
                service.aliases = {block.url}  # not "postgres", which another service may have as its name
            elif block.kind == "mail":
                mail[name] = services.add_smtp(block.url)
                service = find_service(world.kernel, block.url)
            elif block.run is None:
                service = services.add_redis(block.url)
            else:
                service = services.add_http(block.url, fake_of(scenario, name, block.run))
        except (BadRequest, HarnessError, ScenarioError) as error:
            position = f"{scenario.file or scenario.name}:{block.line}: world.services.{name}"
            raise ScenarioError(f"{position}: {error}") from error
        service.aliases |= {name, SERVICE_PREFIX + name}
    return mail


def fail_service(cluster: Cluster, fault: ServiceFault) -> ActionResult:
    """Inject a fault into a simulated external service, and count the requests and connections that the fault
    affects.
    """
    service = find_service(cluster.world.kernel, fault.service)
    return ActionResult.until_ended(count_from_now(lambda: service.requests), fault.start(service))


def resolve_services(link: Ends, cluster: Cluster) -> Ends:
    """Return the link with the network's own name for each service at its ends, just before a fault begins there."""

    def resolve(end: str) -> str:
        if not end.startswith(SERVICE_PREFIX):
            return end
        service = find_service(cluster.world.kernel, end)
        service.notice_closed()  # a session that ended before a partition must not keep its locks
        return service.link_end

    return Ends(resolve(link.src), resolve(link.dst), link.both)
