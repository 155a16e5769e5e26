"""Validates a route against the instances in the registry, before the job's first message is sent.

Each server on the route must have the function that the route names. If the route branches, the branches must start at
a server that can split messages, and end at a server that can join them.
"""

from __future__ import annotations

from palm.core.delivery.joins import branch_mismatch
from palm.core.kinds import KINDS
from palm.core.peers.links import Links
from palm.core.route import Branching, Route
from palm.core.store_data.protocol import FUNCTION as STORE
from palm.core.text.names import BUILT_IN
from palm.errors import BadRequest, NoSuchFunction, PalmError, did_you_mean


def denial_reason(route: Route, links: Links) -> PalmError | None:
    """Check the route against the known server instances. Return an error if those instances cannot run the route, or
    None if the route is valid.
    """
    for stage in route:
        listed = sorted({name for link in links.for_server(stage.server).values() for name in link.instance.functions})
        if stage.function not in listed and stage.function not in BUILT_IN and stage.function != STORE:
            return NoSuchFunction(
                f"server {stage.server!r} has no function {stage.function!r}"
                f"{did_you_mean(stage.function, listed)}; it lists {', '.join(listed) or 'none'}"
            )
    return _branch_error(route, links) if isinstance(route, Branching) else None


def _branch_error(route: Branching, links: Links) -> PalmError | None:
    """Return an error if the route's branches are invalid. Branches must start at a server that can split messages,
    must end at a server that can join messages, and must not conflict with any server's settings. Otherwise return
    None.
    """
    split = {kind.name for kind in KINDS.values() if kind.splits}
    join = {kind.name for kind in KINDS.values() if kind.is_sink or kind.reduces or kind.stateful}
    requirements = [(stage, "SourceServer", split, "branches cannot start after") for stage in route.branches]
    requirements += [(stage, "SinkServer", join, "branches cannot join at") for stage in route.joins]
    for stage, wanted, suitable_kinds, problem in sorted(requirements):
        kinds = {link.instance.kind for link in links.for_server(route[stage].server).values()}
        if not kinds & suitable_kinds:
            return BadRequest(f"{problem} {route[stage]}, which is a {', '.join(sorted(kinds))}: use a {wanted} there")
    for stage in sorted({*route.within, *route.branches}):
        instances = [link.instance for link in links.for_server(route[stage].server).values()]
        text = next(filter(None, (branch_mismatch(route, stage, instance) for instance in instances)), "")
        if text:
            return BadRequest(text)
    return None
