"""Validates the names that a scenario uses, and detects scripted faults that can never be injected.

This validation runs after parsing, because it needs the whole file. Each error gives the line on which the invalid name
is used.
"""

from __future__ import annotations

from typing import Collection, NoReturn

from palm.core.route import Branching
from palm.errors import did_you_mean
from palm.scenario.actions import (
    ACTIONS,
    ClientFault,
    LinkFault,
    ProcessAction,
    RegistryAction,
    ServiceFault,
    has_duration,
)
from palm.scenario.actions.clients import JournalLosesCommits, JournalStandbyDown
from palm.scenario.actions.links import Cut, Heal, Reset
from palm.scenario.actions.processes import Cancel, Crash, DiskFull, Freeze, MarkFault, Restart, Revoke, Scale, Upgrade
from palm.scenario.actions.registry import EnableSecureMode, RejectPasswords
from palm.scenario.actions.services import Intercept
from palm.scenario.chaos import Chaos
from palm.scenario.expectations import Bounded, Check, DeadlineHonest, ExpectedEvent, InOrder, PerKeyOrder
from palm.scenario.jobs import JobBlock
from palm.scenario.model import Scenario
from palm.scenario.postgres_urls import parse_destination
from palm.scenario.script import (
    INSTANCE_EVENTS,
    JOB_EVENTS,
    After,
    At,
    Step,
    When,
)
from palm.scenario.service_links import mark_service
from palm.scenario.services import check_together
from palm.scenario.targets import (
    LOCAL,
    REGISTRY,
    HalfOf,
    InstanceOf,
    InZone,
    LeaderOf,
    OneOf,
    RegistryMembers,
    SameAs,
    ServerOrHost,
    Target,
    TriggeringInstance,
    registry_members_of,
)
from palm.scenario.units import format_duration
from palm.scenario.world import ClockBlock
from palm.scenario.yaml_strict import Node, node_at
from palm.sim.network import Ends

MAX_RANDOM_FAULT_NS = 9_000_000_000
"""The maximum duration of a random fault."""
RESERVED = frozenset({REGISTRY, "hosts", "that", "zone", "step"})
"""Keywords that cannot be used as host or server names."""


def check_references(scenario: Scenario, root: Node) -> None:
    """Raise ScenarioError if the scenario uses an undeclared name, or if its script has a step that can never run."""
    names = _Names(scenario)
    names.check_declared(root)
    if scenario.world.services:
        check_together(scenario.world.services, node_at(root, "world", "services"))
        _check_standby_faults(scenario, root)
    if not scenario.load and not scenario.programs:
        root.position.reject("scenario needs the key 'load', with its jobs, or the key 'programs'")
    for index, program in enumerate(scenario.programs):
        names.check_known("host", program.host, names.hosts, node_at(root, "programs", index, "host"))
        if program.id in RESERVED or program.id in names.servers:
            node_at(root, "programs", index, "id").reject("an id that is neither a server nor a reserved word")
    _check_unique("program", [program.id for program in scenario.programs], node_at(root, "programs"))
    for index, link in enumerate(scenario.links):
        if link.between != LOCAL:
            names.check_link(link.between, node_at(root, "links", index, "between"), is_link_setting=True)
    for index, job in enumerate(scenario.load):
        names.check_known("host", job.client, names.hosts, node_at(root, "load", index, "client"))
        names.check_route(job, node_at(root, "load", index, "route"))
        if any(
            job.client_of(job.id) == other.client_of(other.id) and job.cpu != other.cpu
            for other in scenario.load[:index]
        ):
            node_at(root, "load", index, "cpu").reject(f"the same cpu for all jobs of the client at {job.client}")
    for index, workload in enumerate(scenario.stores):
        names.check_known("server", workload.server, names.servers, node_at(root, "stores", index, "server"))
        for key, hosts in (("clients", workload.clients), ("readers", workload.readers)):
            for position, client in enumerate(hosts):
                names.check_known("host", client, names.hosts, node_at(root, "stores", index, key, position))
    _check_unique("store workload", [workload.id for workload in scenario.stores], node_at(root, "stores"))
    _check_unique("job", [job.id for job in scenario.load], node_at(root, "load"))
    _check_unique("step", [step.id for step in scenario.script], node_at(root, "script"))
    for index, step in enumerate(scenario.script):
        names.check_step(step, node_at(root, "script", index))
    if scenario.chaos is not None:
        names.check_chaos(scenario.chaos, scenario.clock, node_at(root, "chaos"))
    _check_step_times(scenario, root)
    names.check_expect(scenario, root)


def _check_standby_faults(scenario: Scenario, root: Node) -> None:
    journal = parse_destination(scenario.world.env.get("PALM_JOURNAL", ""))
    if journal is None or all(service.database != journal for service in scenario.world.services.values()):
        return
    for index, step in enumerate(scenario.script):
        if isinstance(step.action, JournalLosesCommits | JournalStandbyDown):
            node_at(root, "script", index, "do").position.reject(
                "a journal in the simulated PostgreSQL has no standby: remove PALM_JOURNAL from world.env"
            )


def _check_unique(kind: str, ids: list[str], node: Node) -> None:
    for index, block_id in enumerate(ids):
        if block_id in ids[:index]:
            node_at(node, index, "id").reject(f"a unique id for each {kind}")


class _Names:
    """The hosts, servers, jobs and other names that a scenario declares, with methods that validate each use of a
    name.
    """

    def __init__(self, scenario: Scenario) -> None:
        world = scenario.world
        self.world = world
        self.members = world.registry.members
        self.requires_password = world.registry.auth is not None
        self.hosts = world.hosts
        self.servers = world.servers
        self.services = world.services
        self.zones = list(dict.fromkeys(host.zone for host in world.hosts.values() if host.zone is not None))
        self.jobs = {job.id: job for job in scenario.load}
        self.programs = [program.id for program in scenario.programs]
        self.steps = {step.id: step for step in scenario.script}

    def check_known(self, kind: str, name: str, names: Collection[str], node: Node) -> None:
        if name not in names:
            node.reject(f"a {kind} of this scenario", did_you_mean(name, names) or f" (it has {_format_names(names)})")

    def check_declared(self, root: Node) -> None:
        for block, names in (("hosts", self.hosts), ("servers", self.servers)):
            for name in names:
                node = node_at(root, "world", block, name)
                if name in RESERVED:
                    node.position.reject(f"{name!r} is a reserved word in scripts; choose another name")
                if block == "servers" and name in self.hosts:
                    node.position.reject(
                        f"{name!r} is also the name of a host, which is ambiguous in scripts; choose another name"
                    )
        for name, server in self.servers.items():
            node = node_at(root, "world", "servers", name)
            if server.host is not None:
                self.check_known("host", server.host, self.hosts, node_at(node, "host"))
            for index, host in enumerate(server.hosts):
                self.check_known("host", host, self.hosts, node_at(node, "hosts", index))
            if len(server.machines) < len(server.hosts):
                node_at(node, "instances").reject(f"at least one instance for each of its {len(server.hosts)} hosts")

    def check_link(self, ends: Ends, node: Node, *, is_link_setting: bool = False) -> None:
        """Check that both ends of a network link name hosts, zones, registry members or services that exist.

        Pass `is_link_setting=True` for an entry of the scenario's `links` block, which may not name individual registry
        members or services.
        """
        services = [end for end in (ends.src, ends.dst) if mark_service(self.world, end) != end]
        others = [end for end in (ends.src, ends.dst) if end not in services]
        if services and is_link_setting:
            node.reject("hosts at both ends of a link", f" ({services[0]} is a service; `service.slow` delays it)")
        if services and all(map(registry_members_of, others)):
            node.reject(f"a host, a zone or * at the other end from the service {services[0]}")
        for end in others:
            if end == "*":
                continue
            if (member := registry_members_of(end)) is not None:
                if is_link_setting and member.is_single_member:
                    node.reject("registry", " (all members share one link setting; only a script can name one)")
                self.check_member(member, node)
            elif end.startswith("zone:"):
                self.check_known("zone", end.removeprefix("zone:"), self.zones, node)
            elif end in self.servers:
                hosts = _format_names(dict.fromkeys(self.servers[end].machines))
                node.reject("hosts at both ends of a link", f" ({end} is a server; it runs on {hosts})")
            elif self.services and not is_link_setting:
                self.check_known("host or service", end, [*self.hosts, *self.services], node)
            else:
                self.check_known("host", end, self.hosts, node)

    def check_route(self, job: JobBlock, node: Node) -> None:
        for position, stage in enumerate(job.route):
            stage_node = node if isinstance(job.route, Branching) else node_at(node, position)
            self.check_known("server", stage.server, self.servers, stage_node)
            served = self.servers[stage.server].served
            if served is not None and stage.function not in served:
                hint = did_you_mean(stage.function, served)
                stage_node.reject(f"a function that {stage.server} serves: {_format_names(served)}", hint)

    # -- script ------------------------------------------------------------------------------------------------------

    def check_step(self, step: Step, node: Node) -> None:
        match step.trigger:
            case After(step=before):
                self.check_known("step", before, self.steps, node_at(node, "after", "step"))
            case When() as when:
                self.check_when(when, node_at(node, "when"))
        if isinstance(step.action, MarkFault) and (step.action.effect == "wait") != (step.action.by_ns > 0):
            node_at(node, "effect").position.reject(
                "effect: wait needs a duration in 'by'; other effects do not accept 'by'"
            )
        if isinstance(step.action, Cancel | Revoke):
            self.check_known("job", step.action.job, self.jobs, node_at(node, "job"))
        if (server := getattr(step.action, "server", None)) is not None:
            programs = self.programs if isinstance(step.action, Intercept) else []
            self.check_known("server", server, [*self.servers, *programs], node_at(node, "server"))
        match step.action:
            case Revoke():
                if not any(isinstance(other.action, EnableSecureMode) for other in self.steps.values()):
                    node_at(node, "do").reject(
                        "a script that also has a `secure` step", " (an open cluster admits every client)"
                    )
            case MarkFault(name=name):
                self.check_mark(name, node_at(node, "name"))
            case Intercept(validation_error=str(error)):
                node_at(node, "fault").position.reject(error)
            case _ if isinstance(step.action, ServiceFault):
                if step.action.service not in [service.url for service in self.services.values()]:
                    self.check_known("service", step.action.service, self.services, node_at(node, "service"))
            case _ if isinstance(step.action, ClientFault):
                self.check_known("program", step.action.client, self.programs, node_at(node, "client"))
            case _ if isinstance(step.action, ProcessAction):
                self.check_target(step.action.target, step, node_at(node, "who"))
                if isinstance(step.action, DiskFull):
                    self.check_disk(step.action.target, node_at(node, "who"))
            case Heal(link=Ends() as link) | Reset(link=link):
                self.check_link(link, node_at(node, "link"))
            case _ if isinstance(step.action, LinkFault):
                link = step.action.link
                self.check_link(link, node_at(node, "link"))
                if registry_members_of(link.src) and registry_members_of(link.dst) and not isinstance(step.action, Cut):
                    node_at(node, "do").reject("cut", " (no other fault applies between registry members)")
            case RejectPasswords() if not self.requires_password:
                node_at(node, "do").reject("a registry that requires a password", " (see world.registry.auth)")

    def check_when(self, when: When, node: Node) -> None:
        if when.server is not None:
            if when.event not in INSTANCE_EVENTS:
                node_at(node, "server").position.reject(
                    f"{when.event} happens at a client or the registry, not at a server"
                )
            self.check_known("server", when.server, self.servers, node_at(node, "server"))
        if when.job is not None:
            if when.event not in JOB_EVENTS:
                node_at(node, "job").position.reject(f"{when.event} events do not belong to a job")
            self.check_known("job", when.job, self.jobs, node_at(node, "job"))
        if when.name is not None and when.event != "mark":
            node_at(node, "name").position.reject(f"{when.event} has no name: only marks have names")
        if when.event == "mark":
            self.check_mark(when.name, node_at(node, "name" if when.name else "event"))
        jobs = self.jobs.values() if when.job is None else [self.jobs[when.job]]
        is_known = when.job is not None or not self.programs  # a program can send anything
        if when.event in ("handling", "answered") and is_known:
            self.check_visited(when, jobs, node)
        if when.event in ("sent", "delivered") and is_known:
            self.check_count(when, jobs, node)
        if when.event == "committing":
            durable = [name for name, server in self.servers.items() if server.memory == "durable"]
            if not durable or when.server not in (None, *durable):
                node_at(node, "server" if when.server else "event").reject(
                    "a server with memory: durable",
                    f" (other servers do not write to disk; durable servers: {_format_names(durable)})",
                )
        if when.during is not None:
            self.check_known("step", when.during, self.steps, node_at(node, "during"))
            during = self.steps[when.during]
            if not has_duration(during.action):
                node_at(node, "during").reject(f"a step with a duration ({during.action_name} has no duration)")

    def check_mark(self, name: str | None, node: Node) -> None:
        """Raise ScenarioError if no server's source code calls `self.mark` with the given name.

        The check is skipped if the arguments of `self.mark` cannot all be determined without running the code.
        """
        runs = [server.run for server in self.servers.values()]
        runs += [step.action.to for step in self.steps.values() if isinstance(step.action, Upgrade)]
        marks = dict.fromkeys(mark for run in runs for mark in run.marks or ())
        are_known = all(run.marks is not None for run in runs)
        if are_known and (not marks or (name is not None and name not in marks)):
            hint = did_you_mean(name or "", marks) or f" (they contain {_format_names(marks)})"
            node.reject("a mark that appears in a server's file", hint)

    def check_visited(self, when: When, jobs: Collection[JobBlock], node: Node) -> None:
        visited = {stage.server for job in jobs for stage in job.route}
        if any(self.servers[name].run.may_call_servers for name in visited):
            return  # its functions may call any server
        if when.job is None and self.world.env.get("PALM_JOURNAL"):
            return  # any server may get tasks
        if when.server is not None and when.server not in visited:
            node_at(node, "server").reject(
                "a server that a job's route visits", f" (they visit {_format_names(sorted(visited))})"
            )

    def check_count(self, when: When, jobs: Collection[JobBlock], node: Node) -> None:
        total = sum(job.messages.count * job.clients for job in jobs)
        on_route = [self.servers[stage.server].run for job in jobs for stage in job.route]
        may_be_reduced = any(run.parallel is not False for run in on_route)
        if when.nth > total and not (when.event == "delivered" and may_be_reduced):
            node_at(node, "nth").reject(f"at most {total}", " (the total number of messages sent)")

    def check_target(self, target: Target, step: Step, node: Node) -> None:
        match target:
            case ServerOrHost(name=name):
                self.check_known("server or host", name, [*self.servers, *self.hosts], node)
            case InstanceOf(server=server, index=index):
                self.check_known("server", server, self.servers, node)
                scaled = [step.action for step in self.steps.values() if isinstance(step.action, Scale)]
                count = max(
                    len(self.servers[server].machines), *(scale.to for scale in scaled if scale.server == server), 0
                )
                if index >= count:
                    node.reject(f"an index from 0 to {count - 1}", f" ({server} has {count} instances)")
            case OneOf(server=server) | LeaderOf(server=server):
                self.check_known("server", server, self.servers, node)
            case HalfOf(group=of):
                self.check_known("server, or hosts", of, [*self.servers, "hosts"], node)
            case InZone(zone=zone):
                self.check_known("zone", zone, self.zones, node)
            case SameAs(step=other):
                self.check_known("step", other, self.steps, node)
                if not isinstance(self.steps[other].action, ProcessAction):
                    node.reject("a step that targets processes", f" ({other} is a {self.steps[other].action_name})")
                self.check_chain(target, step, node)
            case RegistryMembers():
                self.check_registry(target, step, node)
            case TriggeringInstance():
                self.check_subject(step, node)

    def check_chain(self, target: Target | None, step: Step, node: Node) -> None:
        """Check that script steps which reuse another step's target (`who: step:ID`) do not refer to each other in a
        cycle.
        """
        seen = {step.id}
        while isinstance(target, SameAs):
            if target.step in seen:
                node.reject("a step with its own target", f" ({target.step} takes its target from {step.id})")
            seen.add(target.step)
            target = getattr(self.steps[target.step].action, "target", None) if target.step in self.steps else None

    def check_disk(self, target: Target, node: Node) -> None:
        """Check that a `disk-full` fault targets at least one server that keeps its store on disk.

        Targets that are only determined while the scenario runs are not checked here.
        """
        durable = {name: server.machines for name, server in self.servers.items() if server.memory == "durable"}
        hosts = {host for server_hosts in durable.values() for host in server_hosts}
        match target:
            case (
                ServerOrHost(name=name)
                | OneOf(server=name)
                | LeaderOf(server=name)
                | HalfOf(group=name)
                | InstanceOf(server=name)
            ):
                has_disk = name in durable or name in hosts or (name == "hosts" and bool(hosts))
            case InZone(zone=zone):
                has_disk = any(self.hosts[host].zone == zone for host in hosts)
            case _:
                has_disk = True
        if not has_disk:
            node.reject(
                "the registry, or instances of a server with memory: durable",
                f" (nothing else writes to disk; durable servers: {_format_names(durable)})",
            )

    def check_registry(self, target: RegistryMembers, step: Step, node: Node) -> None:
        if not isinstance(step.action, Crash | Freeze | Restart | DiskFull) or (
            target.is_single_member and isinstance(step.action, DiskFull)
        ):
            actions = "crash, restart or freeze" if target.is_single_member else "crash, restart, freeze or disk-full"
            node.reject("instances of a server", f" (the registry supports {actions}, and the actions registry.*)")
        if isinstance(step.action, Crash) and step.action.memory == "kept":
            node.reject("instances of a server", " (the registry's data is always kept: remove the key 'memory')")
        if target.leader and isinstance(step.action, Restart):
            node.reject("step:ID or registry[INDEX]", " (the leader is already running)")
        self.check_member(target, node)

    def check_member(self, target: RegistryMembers, node: Node) -> None:
        if target.is_single_member and self.members == 1:
            node.reject("the whole registry", " (it has only one member; see world.registry.members)")
        if target.member is not None and target.member >= self.members:
            node.reject(f"an index from 0 to {self.members - 1}", f" (the registry has {self.members} members)")

    def check_subject(self, step: Step, node: Node) -> None:
        if not isinstance(step.trigger, When):
            node.reject("a name", " ('that' is the instance of a `when` trigger, and this step has none)")
        if step.trigger.event not in INSTANCE_EVENTS:
            node.reject("a name", f" ({step.trigger.event} events do not occur at a server instance)")

    def check_chaos(self, chaos: Chaos, clock: ClockBlock, node: Node) -> None:
        """Validate a scenario's settings for random faults (its `chaos` block).

        Among other things, the settings must leave enough time for the longest random fault to end before the
        fault-free final phase of the run.
        """
        for index, name in enumerate(chaos.exempt):
            known = [*self.hosts, *self.servers, REGISTRY]
            self.check_known("host, server, or registry", name, known, node_at(node, "spare", index))
        if chaos.until_ns + MAX_RANDOM_FAULT_NS > clock.faults_until_ns:
            latest = format_duration(max(0, clock.faults_until_ns - MAX_RANDOM_FAULT_NS))
            node_at(node, "until").reject(
                f"at most {latest} (clock.limit minus clock.settle, minus 9s for the longest fault)"
            )
        ends = [host for host in [*self.hosts, REGISTRY] if host not in chaos.exempt]
        for name in chaos.mix:
            if REGISTRY in chaos.exempt and issubclass(ACTIONS[name], RegistryAction | DiskFull):
                node_at(node, "mix", name).position.reject(f"{name} targets the registry, which is listed in 'spare'")
            if len(ends) < 2 and issubclass(ACTIONS[name], LinkFault | Reset):
                node_at(node, "mix", name).position.reject(
                    f"{name} needs two hosts that are not listed in 'spare' (available: {_format_names(ends)})"
                )
        fault_hosts = [
            host for name, server in self.servers.items() if name not in chaos.exempt for host in server.machines
        ]
        if all(host in chaos.exempt for host in fault_hosts):
            node_at(node, "spare").reject("a list that leaves at least one instance as a target")

    # -- expect ------------------------------------------------------------------------------------------------------

    def check_expect(self, scenario: Scenario, root: Node) -> None:
        expect = scenario.expect
        for phase, expectations in (
            ("always", expect.always),
            ("eventually", expect.eventually),
            ("finally", expect.finally_),
            ("sometimes", expect.sometimes),
            ("never", expect.never),
        ):
            for index, expectation in enumerate(expectations):
                node = node_at(root, "expect", phase, index)
                self.check_expectation(expectation, node)
                if isinstance(expectation, InOrder | PerKeyOrder) and not self.jobs[expectation.job].ordered:
                    node_at(node, "job").reject("a job with ordered: true", " (other jobs do not guarantee order)")
                if isinstance(expectation, DeadlineHonest) and self.jobs[expectation.job].deadline_ns is None:
                    node_at(node, "job").reject("a job with a deadline", f" ({expectation.job} has none)")

    def check_expectation(self, expectation: Check | ExpectedEvent, node: Node) -> None:
        """Validate the jobs, servers and steps that a check or expected event refers to."""
        if isinstance(expectation, ExpectedEvent) and expectation.name is not None and expectation.kind != "mark":
            node_at(node, "name").position.reject(f"{expectation.kind} has no name: only marks have names")
        if isinstance(expectation, ExpectedEvent) and expectation.kind == "mark":
            self.check_mark(expectation.name, node_at(node, "name" if expectation.name else "seen"))
        for field, kind, known in (
            ("job", "job", self.jobs),
            ("server", "server", self.servers),
            ("servers", "server", self.servers),
            ("after", "step", self.steps),
            ("during", "step", self.steps),
            ("outside", "step", self.steps),
        ):
            used = getattr(expectation, field, None) or ()
            key = "what" if isinstance(expectation, Bounded) else field
            for index, name in enumerate([used] if isinstance(used, str) else used):
                self.check_known(kind, name, known, node_at(node, key, index))


def _check_step_times(scenario: Scenario, root: Node) -> None:
    """Reject the steps of a script that wait for each other in a cycle, or that cannot run before the time limit."""
    clock, steps = scenario.clock, {step.id: step for step in scenario.script}
    earliest: dict[str, int] = {}

    def reject(step: Step, reason: str) -> NoReturn:
        path = {At: ["at"], After: ["after"], When: ["when", "during"]}[type(step.trigger)]
        node = node_at(root, "script", list(steps).index(step.id), *path)
        node.position.reject(f"step {step.id} can never happen: {reason}")

    def earliest_of(step: Step) -> int:
        chain: dict[str, Step] = {}  # not recursive, because a step can depend on a long chain of earlier steps
        while step.id not in earliest and (before := _waits_for(step)) is not None:
            if step.id in chain:
                reject(step, "it waits for itself: " + " -> ".join([*chain, step.id][:10]))
            chain[step.id] = step
            step = steps[before]
        time_ns = earliest.setdefault(step.id, step.trigger.at_ns if isinstance(step.trigger, At) else 0)
        for link in reversed(chain.values()):
            time_ns = earliest[link.id] = time_ns + (link.trigger.plus_ns if isinstance(link.trigger, After) else 0)
        return time_ns

    for step in scenario.script:
        if earliest_of(step) >= clock.limit_ns:
            reject(step, f"the run ends at {format_duration(clock.limit_ns)} (clock.limit)")
        if has_duration(step.action) and earliest[step.id] >= clock.faults_until_ns:
            until = format_duration(clock.faults_until_ns)
            reject(step, f"from {until} on (clock.limit minus clock.settle) no faults are injected")


def _waits_for(step: Step) -> str | None:
    match step.trigger:
        case After(step=before) | When(during=before):
            return before
        case At():
            return None


def _format_names(names: Collection[str]) -> str:
    """Format the first few names for an error message."""
    first_names = list(names)[:10]
    return ", ".join(first_names) + (", ..." if len(names) > len(first_names) else "") if first_names else "none"
