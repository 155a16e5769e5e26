"""Checks whether a scenario can run on real processes.

Some steps of a fault script work only in the simulator. Each simulator-only step is reported with a remedy before any
process starts, and the run's verdict is then inconclusive. No step is skipped silently.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from palm.scenario import actions
from palm.scenario.actions.links import Heal, Reset
from palm.scenario.actions.processes import Crash, MarkFault, Upgrade
from palm.scenario.actions.registry import ChangeLeader, DropWriteReplies, LoseQuorum, RejectPasswords
from palm.scenario.postgres_urls import destinations_in
from palm.scenario.scenario import Scenario
from palm.scenario.script import Step, When
from palm.scenario.service_addresses import is_named_in, keeps_real_address
from palm.scenario.targets import RegistryMembers, registry_members_of
from palm.sim.history import EntryKind
from palm.testbed.environment import JOURNAL

PEER_PROXY_FAULTS = Reset
"""The fault types that are injected through a TCP proxy in front of each peer."""
REGISTRY_PROXY_FAULTS = actions.ConnectionFault | DropWriteReplies
"""The fault types that are injected through a TCP proxy in front of each etcd member."""
SIMULATOR_ONLY_EVENTS = {
    EntryKind.CUT_SHORT.value: "a real disk does not report",
    EntryKind.SUSPENDED.value: "does not happen to real processes",
    EntryKind.RESUMED.value: "does not happen to real processes",
}
"""Maps each kind of event that only the simulator can observe to the reason why a real run cannot observe it."""
QUORUM_MEMBERS = 3
"""The number of etcd members to start if the scenario's fault script changes etcd's leader or breaks its quorum."""
_REAL_ADDRESSES = (
    "addresses in your code or in a .env file are real in this run: only those of world.services are replaced, "
    "and only in world.env"
)


@dataclass(frozen=True, slots=True)
class Requirements:
    """The fault injection mechanisms that a scenario's script needs. Mechanisms that the script does not need are not
    set up, to avoid their overhead.
    """

    proxies_to_peers: bool
    proxies_to_registry: bool
    in_process_faults: bool
    """Whether the script injects faults inside processes, such as clock drift or slower user code."""
    members: int


def requirements_of(scenario: Scenario) -> Requirements:
    script_actions = [step.action for step in scenario.script]
    needs_several = any(_needs_several_members(step) for step in scenario.script)
    members = scenario.world.registry.members
    return Requirements(
        proxies_to_peers=any(isinstance(action, PEER_PROXY_FAULTS) for action in script_actions),
        proxies_to_registry=any(isinstance(action, REGISTRY_PROXY_FAULTS) for action in script_actions),
        in_process_faults=any(isinstance(action, actions.InProcessFault) for action in script_actions),
        members=max(QUORUM_MEMBERS, members) if needs_several else members,
    )


def unsupported_parts(scenario: Scenario) -> list[str]:
    """Return one error message, with the reason and a remedy, for each part of the scenario that cannot run on real
    processes.
    """
    programs = [name for name, server in scenario.world.servers.items() if server.run.command]
    return [
        *_unsupported_blocks(scenario),
        *(
            f"step {step.id}: {step.action_name}: {reason}"
            for step in scenario.script
            if (reason := _unsupported_reason(step, programs))
        ),
    ]


def ignored_settings(scenario: Scenario) -> list[str]:
    """Return a note for each etcd setting in the scenario file that is ignored when the scenario runs on real
    processes.
    """
    registry, members = scenario.world.registry, requirements_of(scenario).members
    notes = []
    if members > registry.members:
        notes.append(f"world.registry.members: {members}, not {registry.members}: the script needs a leader change")
    if registry.watch.progress_ns is not None:
        notes.append("world.registry.watch.progress: a real etcd uses its own interval")
    if registry.watch.progress_overtakes:
        notes.append("world.registry.watch.overtakes: this depends on the installed etcd")
    if registry.auth is not None:
        notes.append("world.registry.auth: the etcd of a real run has no authentication")
    return notes


def real_address_warnings(scenario: Scenario) -> list[str]:
    """Return what the user should know before real processes run their code, which no sandbox then contains."""
    world = scenario.world
    warnings = [_REAL_ADDRESSES]
    declared = {service.address for service in world.services.values() if service.database is None}
    if kept := [name for name, value in world.env.items() if keeps_real_address(value, declared)]:
        warnings.append(
            f"world.env: not replaced, so any address there is real: {', '.join(kept)}; "
            "use a declared service's URL, or {NAME.host} and {NAME.port}"
        )
    return warnings


def _unsupported_blocks(scenario: Scenario) -> Iterator[str]:
    world, remedy = scenario.world, "run the file with --world sim"
    for name, service in world.services.items():
        if service.database is None and not is_named_in(world.env.values(), name, service):
            yield (
                f"world.services: the address of {name} ({service.kind}) is not in world.env, so your servers would "
                f"reach the real service; pass them its URL, or both {{{name}.host}} and {{{name}.port}}; or {remedy}"
            )
    # The simulator keeps a run away from these databases. Real processes would change their data.
    for name, value in world.env.items():
        databases = destinations_in(value)
        if any(database is None or database != world.database for database in databases):
            yield f"world.env: {name} names a database that world.services does not declare; declare it, or {remedy}"
        elif name == JOURNAL and value and not databases and "{folder}" not in value:
            yield f"world.env: {name} must name the database of world.services or a file in {{folder}}; or {remedy}"
    if scenario.programs:
        yield f"programs: only the simulator provides it; {remedy}"


def _unsupported_reason(step: Step, programs: list[str]) -> str | None:
    """Return the reason why a script step cannot run on real processes, or None if it can. `programs` names the servers
    that are written in languages other than Python.
    """
    action = step.action
    if isinstance(action, actions.ClientFault | actions.JournalFault):
        return "only the simulator injects faults into programs and the journal; run the file with --world sim"
    if isinstance(action, actions.SimulatorOnlyAction):
        return "only the simulator sees the requests, commits and writes of user code; run the file with --world sim"
    if isinstance(action, Upgrade) and action.to.command:
        return f"{action.to.class_name} is written in another language; run the file with --world sim"
    if isinstance(action, MarkFault) and programs and (action.server or programs[0]) in programs:
        return (
            f"{programs[0]} is written in another language, so its marks are reported too late to act on; run the "
            "file with --world sim"
        )
    if isinstance(step.trigger, When) and step.trigger.event in SIMULATOR_ONLY_EVENTS:
        return f"it waits for {step.trigger.event}, which {SIMULATOR_ONLY_EVENTS[step.trigger.event]}; use --world sim"
    if isinstance(step.trigger, When) and step.trigger.event == "committing":
        return "a real commit finishes before it is reported; wait for another event, or use --world sim"
    if isinstance(action, actions.LinkFault | Heal | Reset) and action.link is not None:
        ends = [registry_members_of(end) for end in (action.link.src, action.link.dst)]
        if all(ends) or any(end is not None and end.is_single_member for end in ends):
            return (
                "link faults apply to the registry as a whole, not to single members; write `registry`, "
                "or run the file with --world sim"
            )
    if isinstance(action, RejectPasswords):
        return "the etcd of a real run has no authentication; run the file with --world sim, or remove the step"
    if isinstance(action, Crash) and action.memory != "lost":
        return "a killed process cannot keep its memory; use `freeze` instead, or run the file with --world sim"
    return None


def _needs_several_members(step: Step) -> bool:
    target = getattr(step.action, "target", None)
    targets_one_member = isinstance(target, RegistryMembers) and target.is_single_member
    return targets_one_member or isinstance(step.action, LoseQuorum | ChangeLeader)
