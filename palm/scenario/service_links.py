"""Link faults that have an external service at one end.

Once a step has been read, such an end starts with `SERVICE_PREFIX`, so that nothing takes it for a host.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from palm.scenario.actions import Action
from palm.scenario.actions.links import Cut, Heal
from palm.scenario.script import Step
from palm.sim.rules import SERVICE_PREFIX, Ends

NOTE = (
    "`*` does not include services, and `cut` is the only link fault that affects one: to partition a host from a "
    "service, name the service in a `cut`; to delay its requests, use `service.slow`"
)


def with_link_ends(step: Step, resolve: Callable[[str], str]) -> Step:
    """Return the step with `resolve` applied to both ends of its link, if it has one."""
    action: Any = step.action  # only some actions have a link
    if (link := getattr(action, "link", None)) is None:
        return step
    return replace(step, action=replace(action, link=Ends(resolve(link.src), resolve(link.dst), link.both)))


def services_in(link: Ends) -> list[str]:
    """Return the names of the services at the link's ends."""
    return [end.removeprefix(SERVICE_PREFIX) for end in (link.src, link.dst) if end.startswith(SERVICE_PREFIX)]


def leaves_services_out(action: Action) -> bool:
    """Return whether the action may look as if it affected a service, but does not. `NOTE` explains that."""
    link = getattr(action, "link", None)
    if link is None:
        return False
    if services_in(link):
        return not isinstance(action, Cut | Heal)
    return "*" in (link.src, link.dst)
