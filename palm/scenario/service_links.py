"""Link faults that have an external service at one end.

Once a step has been read, such an end starts with `SERVICE_PREFIX`, so that nothing takes it for a host.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from palm.scenario.actions import Action
from palm.scenario.actions.links import Cut, Heal
from palm.scenario.model import Scenario
from palm.scenario.script import Step
from palm.scenario.targets import REGISTRY
from palm.scenario.world import WorldBlock
from palm.sim.rules import SERVICE_PREFIX, Ends

NOTE = (
    "`*` does not include services, and `cut` is the only link fault that affects one: to partition a host from a "
    "service, name the service in a `cut`; to delay its requests, use `service.slow`"
)
HTTP_NOTE = (
    "an HTTP fake closes each connection, so a request that times out while connecting through a cut never arrives, "
    "though in production it may arrive on a pooled connection: to test that repeating a request is safe, cut only "
    "the replies, as in `{service} -> {host}`"
)


def mark_services(scenario: Scenario) -> Scenario:
    """Return the scenario with `SERVICE_PREFIX` at each end of its script's links that names a service."""
    mark = partial(mark_service, scenario.world)
    return replace(scenario, script=tuple(with_link_ends(step, mark) for step in scenario.script))


def mark_service(world: WorldBlock, end: str) -> str:
    """Return one end of a link, with `SERVICE_PREFIX` if it names a service and nothing else."""
    is_taken = end == REGISTRY or end in world.hosts or end in world.servers
    return SERVICE_PREFIX + end if end in world.services and not is_taken else end


def with_link_ends(step: Step, resolve: Callable[[str], str]) -> Step:
    """Return the step with `resolve` applied to both ends of its link, if it has one."""
    action: Any = step.action  # only some actions have a link
    if (link := getattr(action, "link", None)) is None:
        return step
    return replace(step, action=replace(action, link=Ends(resolve(link.src), resolve(link.dst), link.both)))


def services_in(link: Ends) -> list[str]:
    """Return the names of the services at the link's ends."""
    return [end.removeprefix(SERVICE_PREFIX) for end in (link.src, link.dst) if end.startswith(SERVICE_PREFIX)]


def notes_on_services(scenario: Scenario) -> list[str]:
    """Return the notes that concern the steps that the scenario's author has written."""
    written = [step.action for step in scenario.script if not step.random_faults]
    services = scenario.world.services
    notes = [NOTE] if services and any(map(leaves_services_out, written)) else []
    return notes + notes_on_http_cuts(written, [name for name in services if services[name].kind == "HTTP"])


def notes_on_http_cuts(actions: Iterable[Action], http_services: Container[str]) -> list[str]:
    """Return `HTTP_NOTE` for the first action, if any, that cuts the way to one of the named services."""
    for link in (action.link for action in actions if isinstance(action, Cut)):
        for name in services_in(link):
            is_destination = link.dst == SERVICE_PREFIX + name
            if name in http_services and (link.both or is_destination):
                return [HTTP_NOTE.format(service=name, host=link.src if is_destination else link.dst)]
    return []


def leaves_services_out(action: Action) -> bool:
    """Return whether the action may look as if it affected a service, but does not. `NOTE` explains that."""
    link = getattr(action, "link", None)
    if link is None:
        return False
    if services_in(link):
        return not isinstance(action, Cut | Heal)
    return "*" in (link.src, link.dst)
