"""Validates the names that a scenario uses, and detects scripted faults that can never be injected.

This validation runs after parsing, because it needs the whole file. Each error gives the line on which the invalid name
is used.
"""

from __future__ import annotations

from typing import Collection, NoReturn

from palm.core.route import Branching
from palm.errors import did_you_mean
from palm.scenario.actions import ACTIONS, OnClient, OnJournal, OnLink, OnProcesses, OnRegistry, OnService
from palm.scenario.actions.links import Cut, Heal, Reset
from palm.scenario.actions.processes import Cancel, Crash, DiskFull, Freeze, Point, Restart, Revoke, Scale, Upgrade
from palm.scenario.actions.registry import Refuse, Secure
from palm.scenario.actions.services import Intercept
from palm.scenario.chaos import Chaos
from palm.scenario.expectations import Bounded, Check, DeadlineHonest, InOrder, PerKeyOrder, Sighting
from palm.scenario.model import Scenario
from palm.scenario.names import (
    LOCAL,
    REGISTRY,
    HalfOf,
    InstanceOf,
    InZone,
    LeaderOf,
    Named,
    OneOf,
    SameAs,
    Subject,
    Target,
    TheRegistry,
    members_meant,
)
from palm.scenario.script import (
    EVENTS_OF_A_JOB,
    EVENTS_OF_AN_INSTANCE,
    After,
    At,
    Step,
    When,
)
from palm.scenario.units import show_duration
from palm.scenario.world import ClockBlock
from palm.scenario.yaml_strict import Node, at
from palm.sim.network import Ends

LONGEST_DEATH_NS = 9_000_000_000
"""The maximum duration of a random fault."""
RESERVED = frozenset({REGISTRY, "hosts", "that", "zone", "step"})
"""Keywords that cannot be used as host or server names."""


def check_references(scenario: Scenario, root: Node) -> None:
    """Raise ScenarioError if the scenario uses an undeclared name, or if its script has a step that can never run."""
    names = _Names(scenario)
    names.check_declared(root)
    if not scenario.load and not scenario.programs:
        root.place.refuse("scenario needs the key 'load', with its jobs, or the key 'programs'")
    for index, program in enumerate(scenario.programs):
        names.known("host", program.host, names.hosts, at(root, "programs", index, "host"))
        if program.id in RESERVED or program.id in names.servers:
            at(root, "programs", index, "id").refuse("an id that is neither a server nor a reserved word")
    _check_unique("program", [program.id for program in scenario.programs], at(root, "programs"))
    for index, link in enumerate(scenario.links):
        if link.between != LOCAL:
            names.check_link(link.between, at(root, "links", index, "between"), standing=True)
    for index, job in enumerate(scenario.load):
        names.known("host", job.client, names.hosts, at(root, "load", index, "client"))
        names.check_route(scenario, index, at(root, "load", index, "route"))
        if any(job.shares_client(other) and job.cpu != other.cpu for other in scenario.load[:index]):
            at(root, "load", index, "cpu").refuse(f"the same cpu for all jobs of the client at {job.client}")
    for index, use in enumerate(scenario.stores):
        names.known("server", use.server, names.servers, at(root, "stores", index, "server"))
        for key, hosts in (("clients", use.clients), ("readers", use.readers)):
            for place, client in enumerate(hosts):
                names.known("host", client, names.hosts, at(root, "stores", index, key, place))
    _check_unique("store workload", [use.id for use in scenario.stores], at(root, "stores"))
    _check_unique("job", [job.id for job in scenario.load], at(root, "load"))
    _check_unique("step", [step.id for step in scenario.script], at(root, "script"))
    for index, step in enumerate(scenario.script):
        names.check_step(step, at(root, "script", index))
    if scenario.chaos is not None:
        names.check_chaos(scenario.chaos, scenario.clock, at(root, "chaos"))
    _Times(scenario, root).check()
    names.check_expect(scenario, root)


def _check_unique(what: str, ids: list[str], node: Node) -> None:
    for index, one in enumerate(ids):
        if one in ids[:index]:
            at(node, index, "id").refuse(f"a unique id for each {what}")


class _Names:
    """The hosts, servers, jobs and other names that a scenario declares, with methods that validate each use of a
    name.
    """

    def __init__(self, scenario: Scenario) -> None:
        world = scenario.world
        self.members = world.registry.members
        self.asks_for_a_password = world.registry.auth is not None
        self.hosts = world.hosts
        self.servers = world.servers
        self.services = world.services
        self.zones = list(dict.fromkeys(host.zone for host in world.hosts.values() if host.zone is not None))
        self.jobs = {job.id: job for job in scenario.load}
        self.programs = [program.id for program in scenario.programs]
        self.steps = {step.id: step for step in scenario.script}

    def known(self, what: str, name: str, names: Collection[str], node: Node) -> None:
        if name not in names:
            node.refuse(f"a {what} of this scenario", did_you_mean(name, names) or f" (it has {_listed(names)})")

    def check_declared(self, root: Node) -> None:
        for block, names in (("hosts", self.hosts), ("servers", self.servers)):
            for name in names:
                node = at(root, "world", block, name)
                if name in RESERVED:
                    node.place.refuse(f"{name!r} is a reserved word in scripts; choose another name")
                if block == "servers" and name in self.hosts:
                    node.place.refuse(
                        f"{name!r} is also the name of a host, which is ambiguous in scripts; choose another name"
                    )
        for name, server in self.servers.items():
            node = at(root, "world", "servers", name)
            if server.host is not None:
                self.known("host", server.host, self.hosts, at(node, "host"))
            for index, host in enumerate(server.hosts):
                self.known("host", host, self.hosts, at(node, "hosts", index))
            if len(server.places) < len(server.hosts):
                at(node, "instances").refuse(f"at least one instance for each of its {len(server.hosts)} hosts")

    def check_link(self, ends: Ends, node: Node, *, standing: bool = False) -> None:
        """Check that both ends of a network link name hosts, zones or registry members that exist.

        Pass `standing=True` for an entry of the scenario's `links` block, which may not name individual registry
        members.
        """
        for end in (ends.src, ends.dst):
            if end == "*":
                continue
            if (member := members_meant(end)) is not None:
                if standing and member.is_one:
                    node.refuse("registry", " (all members share one link setting; only a script can name one)")
                self.check_member(member, node)
            elif end.startswith("zone:"):
                self.known("zone", end.removeprefix("zone:"), self.zones, node)
            elif end in self.servers:
                places = _listed(dict.fromkeys(self.servers[end].places))
                node.refuse("hosts at both ends of a link", f" ({end} is a server; it runs on {places})")
            else:
                self.known("host", end, self.hosts, node)

    def check_route(self, scenario: Scenario, index: int, node: Node) -> None:
        route = scenario.load[index].route
        for place, stage in enumerate(route):
            spot = node if isinstance(route, Branching) else at(node, place)
            self.known("server", stage.server, self.servers, spot)
            served = self.servers[stage.server].served
            if served is not None and stage.function not in served:
                hint = did_you_mean(stage.function, served)
                spot.refuse(f"a function that {stage.server} serves: {_listed(served)}", hint)

    # -- script ------------------------------------------------------------------------------------------------------

    def check_step(self, step: Step, node: Node) -> None:
        match step.trigger:
            case After(step=before):
                self.known("step", before, self.steps, at(node, "after", "step"))
            case When() as when:
                self.check_when(when, at(node, "when"))
        if isinstance(step.action, Point) and (step.action.effect == "wait") != (step.action.by_ns > 0):
            at(node, "effect").place.refuse("effect: wait needs a duration in 'by'; other effects do not accept 'by'")
        match step.action:
            case Cancel(job=job):
                self.known("job", job, self.jobs, at(node, "job"))
            case Revoke(job=job):
                self.known("job", job, self.jobs, at(node, "job"))
                if not any(isinstance(other.action, Secure) for other in self.steps.values()):
                    at(node, "do").refuse(
                        "a cluster that some step makes secure", " (an open cluster admits every client)"
                    )
            case Point(server=None, name=name):
                self.check_mark(name, at(node, "name"))
            case Scale(server=server):
                self.known("server", server, self.servers, at(node, "server"))
            case Point(server=str(server), name=name):
                self.known("server", server, self.servers, at(node, "server"))
                self.check_mark(name, at(node, "name"))
            case Intercept(server=server, mistake=mistake):
                if server is not None:
                    self.known("server", server, [*self.servers, *self.programs], at(node, "server"))
                if mistake is not None:
                    at(node, "fault").place.refuse(mistake)
            case _ if isinstance(step.action, OnService):
                if step.action.service not in [service.url for service in self.services.values()]:
                    self.known("service", step.action.service, self.services, at(node, "service"))
            case _ if isinstance(step.action, OnClient):
                self.known("program", step.action.client, self.programs, at(node, "client"))
            case _ if isinstance(step.action, OnJournal):
                pass
            case Heal(link=None):
                pass
            case _ if isinstance(step.action, OnProcesses):
                self.check_target(step.action.who, step, at(node, "who"))
                if isinstance(step.action, DiskFull):
                    self.check_disk(step.action.who, at(node, "who"))
            case Heal(link=Ends() as link) | Reset(link=link):
                self.check_link(link, at(node, "link"))
            case _ if isinstance(step.action, OnLink):
                link = step.action.link
                self.check_link(link, at(node, "link"))
                if members_meant(link.src) and members_meant(link.dst) and not isinstance(step.action, Cut):
                    at(node, "do").refuse("cut", " (no other fault applies between registry members)")
            case Refuse() if not self.asks_for_a_password:
                at(node, "do").refuse("a registry that requires a password", " (see world.registry.auth)")
            case _:
                assert isinstance(step.action, OnRegistry), step.action

    def check_when(self, when: When, node: Node) -> None:
        if when.server is not None:
            if when.event not in EVENTS_OF_AN_INSTANCE:
                at(node, "server").place.refuse(f"{when.event} happens at a client or the registry, not at a server")
            self.known("server", when.server, self.servers, at(node, "server"))
        if when.job is not None:
            if when.event not in EVENTS_OF_A_JOB:
                at(node, "job").place.refuse(f"{when.event} is not about a job")
            self.known("job", when.job, self.jobs, at(node, "job"))
        if when.name is not None and when.event != "mark":
            at(node, "name").place.refuse(f"{when.event} has no name: only marks have names")
        if when.event == "mark":
            self.check_mark(when.name, at(node, "name" if when.name else "event"))
        is_known = when.job is not None or not self.programs  # a program can send anything
        if when.event in ("handling", "answered") and is_known:
            self.check_visited(when, node)
        if when.event in ("sent", "delivered") and is_known:
            self.check_count(when, node)
        if when.event == "committing":
            durable = [name for name, server in self.servers.items() if server.memory == "durable"]
            if not durable or when.server not in (None, *durable):
                at(node, "server" if when.server else "event").refuse(
                    "a server with memory: durable",
                    f" (other servers do not write to disk; durable servers: {_listed(durable)})",
                )
        if when.during is not None:
            self.known("step", when.during, self.steps, at(node, "during"))
            during = self.steps[when.during]
            if not during.action.lasts:
                at(node, "during").refuse(f"a step that lasts ({during.do} has no duration)")

    def check_mark(self, name: str | None, node: Node) -> None:
        """Raise ScenarioError if no server's source code calls `self.mark` with the given name.

        The check is skipped if the arguments of `self.mark` cannot all be determined without running the code.
        """
        runs = [server.run for server in self.servers.values()]
        runs += [step.action.to for step in self.steps.values() if isinstance(step.action, Upgrade)]
        marks: dict[str, None] = {}
        for run in runs:
            if run.marks is None:
                return
            marks.update(dict.fromkeys(run.marks))
        if not marks or (name is not None and name not in marks):
            hint = did_you_mean(name or "", marks) or f" (they contain {_listed(marks)})"
            node.refuse("a mark that appears in a server's file", hint)

    def check_visited(self, when: When, node: Node) -> None:
        jobs = self.jobs.values() if when.job is None else [self.jobs[when.job]]
        visited = {stage.server for job in jobs for stage in job.route}
        if any(self.servers[name].run.calls for name in visited):
            return  # its functions may call any server
        if when.server is not None and when.server not in visited:
            at(node, "server").refuse("a server that a job's route visits", f" (they visit {_listed(sorted(visited))})")

    def check_count(self, when: When, node: Node) -> None:
        jobs = self.jobs.values() if when.job is None else [self.jobs[when.job]]
        most = sum(job.messages.count * job.clients for job in jobs)
        on_route = [self.servers[stage.server].run for job in jobs for stage in job.route]
        may_be_reduced = any(run.parallel is not False for run in on_route)
        if when.nth > most and not (when.event == "delivered" and may_be_reduced):
            at(node, "nth").refuse(f"at most {most}", " (the total number of messages sent)")

    def check_target(self, who: Target, step: Step, node: Node) -> None:
        match who:
            case Named(name=name):
                self.known("server or host", name, [*self.servers, *self.hosts], node)
            case InstanceOf(server=server, index=index):
                self.known("server", server, self.servers, node)
                scaled = [one.action for one in self.steps.values() if isinstance(one.action, Scale)]
                count = max(len(self.servers[server].places), *(one.to for one in scaled if one.server == server), 0)
                if index >= count:
                    node.refuse(f"an index from 0 to {count - 1}", f" ({server} has {count} instances)")
            case OneOf(server=server) | LeaderOf(server=server):
                self.known("server", server, self.servers, node)
            case HalfOf(of=of):
                self.known("server, or hosts", of, [*self.servers, "hosts"], node)
            case InZone(zone=zone):
                self.known("zone", zone, self.zones, node)
            case SameAs(step=other):
                self.known("step", other, self.steps, node)
                if not isinstance(self.steps[other].action, OnProcesses):
                    node.refuse("a step that targets processes", f" ({other} is a {self.steps[other].do})")
                self.check_chain(who, step, node)
            case TheRegistry():
                self.check_registry(who, step, node)
            case Subject():
                self.check_subject(step, node)

    def check_chain(self, who: Target | None, step: Step, node: Node) -> None:
        """Check that script steps which reuse another step's target (`who: step:ID`) do not refer to each other in a
        cycle.
        """
        seen = {step.id}
        while isinstance(who, SameAs):
            if who.step in seen:
                node.refuse("a step with its own target", f" ({who.step} takes its target from {step.id})")
            seen.add(who.step)
            who = getattr(self.steps[who.step].action, "who", None) if who.step in self.steps else None

    def check_disk(self, who: Target, node: Node) -> None:
        """Check that a `disk-full` fault targets at least one server that keeps its store on disk.

        Targets that are only determined while the scenario runs are not checked here.
        """
        durable = {name: server.places for name, server in self.servers.items() if server.memory == "durable"}
        places = {place for one in durable.values() for place in one}
        match who:
            case (
                Named(name=name)
                | OneOf(server=name)
                | LeaderOf(server=name)
                | HalfOf(of=name)
                | InstanceOf(server=name)
            ):
                has_disk = name in durable or name in places or (name == "hosts" and bool(places))
            case InZone(zone=zone):
                has_disk = any(self.hosts[place].zone == zone for place in places)
            case _:
                has_disk = True
        if not has_disk:
            node.refuse(
                "the registry, or instances of a server with memory: durable",
                f" (nothing else writes to disk; durable servers: {_listed(durable)})",
            )

    def check_registry(self, who: TheRegistry, step: Step, node: Node) -> None:
        if not isinstance(step.action, Crash | Freeze | Restart | DiskFull) or (
            who.is_one and isinstance(step.action, DiskFull)
        ):
            ways = "crash, restart or freeze" if who.is_one else "crash, restart, freeze or disk-full"
            node.refuse("instances of a server", f" (the registry supports {ways}, and the actions registry.*)")
        if isinstance(step.action, Crash) and step.action.memory == "kept":
            node.refuse("instances of a server", " (the registry's data is always kept: remove the key 'memory')")
        if who.leader and isinstance(step.action, Restart):
            node.refuse("step:ID or registry[INDEX]", " (the leader is already running)")
        self.check_member(who, node)

    def check_member(self, who: TheRegistry, node: Node) -> None:
        if who.is_one and self.members == 1:
            node.refuse("the whole registry", " (it has only one member; see world.registry.members)")
        if who.member is not None and who.member >= self.members:
            node.refuse(f"an index from 0 to {self.members - 1}", f" (the registry has {self.members} members)")

    def check_subject(self, step: Step, node: Node) -> None:
        if not isinstance(step.trigger, When):
            node.refuse("a name", " ('that' is the subject of a `when`; this step has none)")
        if step.trigger.event not in EVENTS_OF_AN_INSTANCE:
            node.refuse("a name", f" ({step.trigger.event} is not about an instance of a server)")

    def check_chaos(self, chaos: Chaos, clock: ClockBlock, node: Node) -> None:
        """Validate a scenario's settings for random faults (its `chaos` block).

        Among other things, the settings must leave enough time for the longest random fault to end before the
        fault-free final phase of the run.
        """
        for index, name in enumerate(chaos.spare):
            known = [*self.hosts, *self.servers, REGISTRY]
            self.known("host, server, or registry", name, known, at(node, "spare", index))
        if chaos.until_ns + LONGEST_DEATH_NS > clock.faults_until_ns:
            latest = show_duration(max(0, clock.faults_until_ns - LONGEST_DEATH_NS))
            at(node, "until").refuse(
                f"at most {latest} (clock.limit minus clock.settle, minus 9s for the longest fault)"
            )
        ends = [place for place in [*self.hosts, REGISTRY] if place not in chaos.spare]
        for name in chaos.mix:
            if REGISTRY in chaos.spare and issubclass(ACTIONS[name], OnRegistry | DiskFull):
                at(node, "mix", name).place.refuse(f"{name} targets the registry, which is spared")
            if len(ends) < 2 and issubclass(ACTIONS[name], OnLink | Reset):
                at(node, "mix", name).place.refuse(f"{name} needs two ends that are not spared (here: {_listed(ends)})")
        left = [place for name, one in self.servers.items() if name not in chaos.spare for place in one.places]
        if all(place in chaos.spare for place in left):
            at(node, "spare").refuse("at least one target that is not spared")

    # -- expect ------------------------------------------------------------------------------------------------------

    def check_expect(self, scenario: Scenario, root: Node) -> None:
        expect = scenario.expect
        for phase, ones in (
            ("always", expect.always),
            ("eventually", expect.eventually),
            ("finally", expect.finally_),
            ("sometimes", expect.sometimes),
            ("never", expect.never),
        ):
            for index, one in enumerate(ones):
                node = at(root, "expect", phase, index)
                self.check_named(one, node)
                if isinstance(one, InOrder) and not self.jobs[one.job].ordered:
                    at(node, "job").refuse("a job with ordered: true", " (other jobs do not guarantee order)")
                if isinstance(one, PerKeyOrder) and not self.jobs[one.job].ordered:
                    at(node, "job").refuse("a job with ordered: true", " (other jobs do not guarantee order)")
                if isinstance(one, DeadlineHonest) and self.jobs[one.job].deadline_ns is None:
                    at(node, "job").refuse("a job with a deadline", f" ({one.job} has none)")

    def check_named(self, one: Check | Sighting, node: Node) -> None:
        """Validate the jobs, servers and steps that a check or expected event refers to."""
        if isinstance(one, Sighting) and one.name is not None and one.seen != "mark":
            at(node, "name").place.refuse(f"{one.seen} has no name: only marks have names")
        if isinstance(one, Sighting) and one.seen == "mark":
            self.check_mark(one.name, at(node, "name" if one.name else "seen"))
        if (job := getattr(one, "job", None)) is not None:
            self.known("job", job, self.jobs, at(node, "what" if isinstance(one, Bounded) else "job"))
        if (server := getattr(one, "server", None)) is not None:
            self.known("server", server, self.servers, at(node, "server"))
        for index, server in enumerate(getattr(one, "servers", ())):
            self.known("server", server, self.servers, at(node, "servers", index))
        for key in ("after", "during"):
            if (step := getattr(one, key, None)) is not None:
                self.known("step", step, self.steps, at(node, key))
        for index, step in enumerate(getattr(one, "outside", ())):
            self.known("step", step, self.steps, at(node, "outside", index))


class _Times:
    """Computes the earliest time at which each step of a scenario's script can run.

    The times are used to reject steps that wait for each other in a cycle, or that could not run before the scenario's
    time limit.
    """

    def __init__(self, scenario: Scenario, root: Node) -> None:
        self._scenario = scenario
        self._root = root
        self._steps = {step.id: step for step in scenario.script}
        self._nodes = {step.id: at(root, "script", index) for index, step in enumerate(scenario.script)}
        self._earliest: dict[str, int] = {}

    def check(self) -> None:
        clock = self._scenario.clock
        for step in self._scenario.script:
            earliest = self._earliest_of(step)
            if earliest >= clock.limit_ns:
                self._never(step, f"the run ends at {show_duration(clock.limit_ns)} (clock.limit)")
            if step.action.lasts and earliest >= clock.faults_until_ns:
                until = show_duration(clock.faults_until_ns)
                self._never(step, f"from {until} on (clock.limit minus clock.settle) there are no faults")

    def _earliest_of(self, step: Step) -> int:
        """Return the earliest time (ns) at which a script step can run.

        The method uses a loop instead of recursion, because a step can depend on a long chain of earlier steps.
        """
        chain: list[Step] = []
        seen: set[str] = set()
        while step.id not in self._earliest:
            if step.id in seen:
                self._never(step, "it waits for itself: " + " -> ".join(one.id for one in [*chain, step][:10]))
            seen.add(step.id)
            chain.append(step)
            before = _waits_for(step)
            if before is None:
                break
            step = self._steps[before]
        for one in reversed(chain):
            before = _waits_for(one)
            match one.trigger:
                case At(at_ns=moment):
                    self._earliest[one.id] = moment
                case After(step=other, plus_ns=plus):
                    self._earliest[one.id] = self._earliest[other] + plus
                case When():
                    self._earliest[one.id] = self._earliest[before] if before is not None else 0
        return self._earliest[chain[0].id] if chain else self._earliest[step.id]

    def _never(self, step: Step, why: str) -> NoReturn:
        node = self._nodes[step.id]
        match step.trigger:
            case At():
                node = at(node, "at")
            case After():
                node = at(node, "after")
            case When():
                node = at(node, "when", "during")
        node.place.refuse(f"step {step.id} can never happen: {why}")


def _waits_for(step: Step) -> str | None:
    match step.trigger:
        case After(step=before):
            return before
        case When(during=before):
            return before
        case At():
            return None


def _listed(names: Collection[str]) -> str:
    """Format the first few names for an error message."""
    shown = list(names)[:10]
    return ", ".join(shown) + (", ..." if len(names) > len(shown) else "") if shown else "none"
