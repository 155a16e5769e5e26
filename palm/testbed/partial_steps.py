"""Describes the steps that a real run has performed only in part. They count as effective, and the verdict stands."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from palm.scenario import actions
from palm.scenario.actions.links import Reset, Throttle
from palm.scenario.actions.processes import Drift, Freeze, JumpClock, StarveCpu
from palm.scenario.actions.registry import DropWriteReplies
from palm.scenario.actions.services import ServiceDown
from palm.scenario.run.steps import Script
from palm.scenario.scenario import Scenario
from palm.scenario.service_links import services_in
from palm.testbed.collector import Collector
from palm.testbed.instances import InstanceSlot


def describe_partial_steps(scenario: Scenario, script: Script[InstanceSlot], collector: Collector) -> list[str]:
    performed, targets, affected = script.intervals(), script.target_names(), script.affected_counts()
    return [
        f"step {step.id}: {step.action_name} {omission}"
        for step in scenario.script
        if step.id in performed and (affected[step.id] or not isinstance(step.action, ServiceDown))
        for omission in _omissions(step.action, targets.get(step.id, ()), scenario, collector)
    ]


def _omissions(
    action: actions.Action, targets: Sequence[str], scenario: Scenario, collector: Collector
) -> Iterator[str]:
    if isinstance(action, actions.LinkFault | Reset) and services_in(action.link):
        return  # it does the same in both worlds
    parents = sorted(collector.parent_instances.intersection(targets))
    if isinstance(action, JumpClock | Drift):
        yield "changed only PALM's own clocks, and not those that your code reads: test those with --world sim"
    if isinstance(action, Freeze | StarveCpu) and parents:
        yield f"did not affect the child processes of {', '.join(parents)}"
    if isinstance(action, Throttle):
        yield "limited each process separately, and not their sum"
    if isinstance(action, actions.NetworkFault | DropWriteReplies) and collector.calling_servers:
        yield f"did not affect PALM's calls from the functions of {', '.join(sorted(collector.calling_servers))}"
    if isinstance(action, ServiceDown) and _resets_connections(action, scenario):
        yield "reset new connections instead of refusing them"


def _resets_connections(outage: ServiceDown, scenario: Scenario) -> bool:
    """Whether the service's port stays open, because attempts to connect could not be counted otherwise."""
    world = scenario.world
    databases = [(name, service.url) for name, service in world.services.items() if service.database is not None]
    has_programs = any(server.run.command for server in world.servers.values())
    return has_programs or any(outage.service in names for names in databases)
