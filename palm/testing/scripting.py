"""Lets a Python test use the actions, triggers and checks of scenario files.

A test's keyword arguments are converted to YAML and parsed like a scenario file, so tests and scenario files accept the
same values and get the same error messages.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from palm.core.route import parse_route
from palm.errors import BadRequest, ScenarioError, did_you_mean
from palm.scenario import yaml_strict
from palm.scenario.actions import ClientFault, ServiceFault
from palm.scenario.actions.services import Intercept
from palm.scenario.checks.evaluate import run_check
from palm.scenario.checks.verdict import Verdict
from palm.scenario.document import Tree, to_flow_style, unquote
from palm.scenario.expectations import CHECK, CHECKS
from palm.scenario.jobs import JobBlock, Messages
from palm.scenario.parsers import D, parse_block
from palm.scenario.script import SCRIPT, Step
from palm.scenario.service_links import with_link_ends
from palm.scenario.targets import (
    HalfOf,
    InstanceOf,
    LeaderOf,
    OneOf,
    RegistryMembers,
    ServerOrHost,
    registry_members_of,
)
from palm.sim.cluster import Cluster
from palm.sim.history import History
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends
from palm.sim.rules import SERVICE_PREFIX
from palm.sim.services.service import directory_of, find_service
from palm.testing.recorder import RecordedJob
from palm.testing.yaml_values import as_tree

_CHECKED_IN_PYTHON = {
    "results": "assert on the results themselves",
    "in-order": "assert on the results themselves",
    "per-key-order": "assert on the results themselves",
    "custom": "call your function with sim.history",
    "linearizable": "use palm.testing.linearizable",
    "converged": "assert not sim.cluster.describe_stale_view()",
}


def read_block(shape: type[D], keys: Mapping[str, Any], description: str) -> D:
    """Parse keyword arguments as one block of a scenario file."""
    try:
        return parse_block(yaml_strict.parse(to_flow_style(as_tree(keys)), description), shape, description=description)
    except ScenarioError as error:
        raise BadRequest(str(error)) from None


def read_step(tree: Tree, cluster: Cluster, clients: Collection[str]) -> Step:
    """Parse one action of a scenario's fault script, and check that the servers, hosts and clients that it names
    exist.
    """
    # In a test, unlike in a scenario file, a host can be named after its instance, as in `client -> orders[0]`.
    link = unquote(tree.get("link"))
    try:
        parseable = {**tree, "link": '"a -> b"'} if link else tree
        [step] = SCRIPT.read(yaml_strict.parse(to_flow_style([parseable]), "sim.inject"))
    except ScenarioError as error:
        raise BadRequest(str(error)) from None
    if link:
        action: Any = step.action
        step = replace(step, action=replace(action, link=Ends.parse(link)))
        step = with_link_ends(step, partial(read_link_end, cluster))
    servers, hosts = list(cluster.instances), list(cluster.world.network.hosts)
    for part in (step.action, step.trigger):
        _check_name(
            "server",
            getattr(part, "server", None),
            [*servers, *clients] if isinstance(part, Intercept) else servers,
        )
    if isinstance(step.action, ClientFault):
        _check_name("client", step.action.client, list(clients))
    match getattr(step.action, "target", RegistryMembers()):
        case InstanceOf(server=name) | OneOf(server=name) | LeaderOf(server=name):
            _check_name("server", name, servers)
        case HalfOf(group=name):
            _check_name("server", name, [*servers, "hosts"])
        case ServerOrHost(name=name):
            _check_name("server or host", name, [*servers, *hosts])
    if (ends := getattr(step.action, "link", None)) is not None:
        for end in (ends.src, ends.dst):
            if end != "*" and not end.startswith(("zone:", SERVICE_PREFIX)) and registry_members_of(end) is None:
                _check_name("host", end, hosts)
    if isinstance(step.action, ServiceFault):
        find_service(cluster.world.kernel, step.action.service)
    if isinstance(step.action, Intercept) and step.action.validation_error:
        raise BadRequest(step.action.validation_error)
    if step.action_name in ("secure", "open", "revoke") and not cluster.can_be_secure:
        raise BadRequest(f"{step.action_name!r} needs a simulation that was created with can_be_secure=True")
    return step


def read_link_end(cluster: Cluster, end: str) -> str:
    """Return the network's name for the service that one end of a link names, or else the end as it is.

    Raises:
        BadRequest: The simulation has services, and the end names neither a host nor exactly one of them.
    """
    network, directory = cluster.world.network, directory_of(cluster.world.kernel)
    if directory is None or not directory.services:
        return end
    if (service := directory.hosted_on(end)) is not None:
        return service.link_end
    is_pattern = end == "*" or end.startswith("zone:") or registry_members_of(end) is not None
    if is_pattern or network.has_host(end) or end in cluster.instances:
        return end
    try:
        return find_service(cluster.world.kernel, end).link_end
    except BadRequest as error:
        raise BadRequest(f"no host is named {end!r}{did_you_mean(end, network.hosts)}, and {error}") from None


def _check_name(description: str, name: str | None, known: list[str]) -> None:
    if name is not None and name not in known:
        raise BadRequest(
            f"there is no {description} {name!r}{did_you_mean(name, known) or '; choose from ' + ', '.join(known)}"
        )


def assert_check(name: str, keys: Mapping[str, Any], history: History, jobs: Mapping[str, RecordedJob]) -> None:
    """Run one check of a scenario's `expect` block, and raise AssertionError unless it holds."""
    if name in _CHECKED_IN_PYTHON:
        raise BadRequest(f"the check {name!r} is for scenario files: in a test, {_CHECKED_IN_PYTHON[name]}")
    if name not in CHECKS:
        raise BadRequest(f"{name!r} is not {CHECK.expected}{did_you_mean(name, CHECKS)}")
    check: Any = read_block(CHECKS[name], keys, f"check {name}")
    _check_name("job", getattr(check, "job", None), list(jobs))
    for server in getattr(check, "servers", ()):
        _check_name("server", server, list(history.sizes))
    blocks = {job: _as_block(job, sent) for job, sent in jobs.items()}
    if name == "deadline-honest" and blocks[check.job].deadline_ns is None:
        raise BadRequest(f"the check 'deadline-honest' needs a job with a deadline, and {check.job} has none")
    result = run_check(check, history, history.sizes, blocks)
    if result.verdict is not Verdict.HOLDS:
        raise AssertionError(f"{name} is {result.verdict.value}: {result.why}")


def _as_block(name: str, sent: RecordedJob) -> JobBlock:
    deadline_s = sent.options.get("deadline")
    return JobBlock(
        id=name,
        client="client",
        route=parse_route(sent.route),
        messages=Messages(count=sent.count),
        deadline_ns=None if deadline_s is None else round(deadline_s * NANOSECONDS),
    )
