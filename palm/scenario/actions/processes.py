"""Scenario actions that inject faults into server processes, jobs, and the points where user code calls `self.mark`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, ClassVar, NoReturn, Sequence

from palm.scenario.actions.report_text import ReportText
from palm.scenario.distributions import DELAY
from palm.scenario.fault_names import one_of_actions
from palm.scenario.parsers import DURATION, NAME, SIGNED_DURATION, FieldKey, integer, one_of, scalar
from palm.scenario.primitives import (
    A,
    ActionResult,
    InstanceFaults,
    PointReached,
    ProcessFaults,
    RegistryFaults,
)
from palm.scenario.sources import RUN, CodeRef
from palm.scenario.targets import (
    TARGET_PATTERN,
    RegistryMembers,
    Target,
    parse_target,
)
from palm.sim.draws import Distribution

MAX_DRIFT_PPM = 100_000
"""Largest allowed clock drift: 10%, far more than any real clock."""

TARGET = scalar(
    "a target such as worker, worker[1], one(worker), that or step:ID", parse_target, pattern=TARGET_PATTERN
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """Kills the target process without warning. The process stays down until a `restart` action starts it again.

    With the setting `memory: kept`, the process is suspended instead of killed. A suspended process loses its
    connections, but the `restart` action resumes the process with its memory intact.
    """

    target: Annotated[Target, FieldKey("who", TARGET)]
    memory: Annotated[str, FieldKey("memory", one_of("a memory setting", ["lost", "kept"]))] = "lost"

    @property
    def report_text(self) -> ReportText:
        return ReportText("{} crashed" if self.memory == "lost" else "{} was suspended")

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        running = sum(instance.is_up for instance in instances)
        for instance in instances:
            (processes.suspend if self.memory == "kept" else processes.crash)(instance)
        return ActionResult.with_count(running)

    def perform_on_registry(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.crash(step, self.target)


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain:
    """Shuts the target process down gracefully, as SIGTERM or `palm drain` would. The process stays down until a
    `restart` action starts it again.
    """

    report_text: ClassVar[ReportText] = ReportText("{} was asked to shut down gracefully")
    target: Annotated[Target, FieldKey("who", TARGET)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        active = sum(instance.is_up and not instance.is_draining for instance in instances)
        for instance in instances:
            processes.drain(instance)
        return ActionResult.with_count(active)


@dataclass(frozen=True, slots=True, kw_only=True)
class Restart:
    """Restarts a crashed process, or resumes a suspended one. If the target process is still running, it is killed and
    then restarted.
    """

    report_text: ClassVar[ReportText] = ReportText("{} was restarted")
    target: Annotated[Target, FieldKey("who", TARGET)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        for instance in instances:
            if instance.is_up:
                processes.crash(instance)
            processes.start(instance)
        return ActionResult.with_count(len(instances))

    def perform_on_registry(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.restart(step, self.target)


@dataclass(frozen=True, slots=True, kw_only=True)
class Freeze:
    """Freezes the target process, as SIGSTOP would, and resumes it later. Network traffic sent to the frozen process is
    queued.
    """

    report_text: ClassVar[ReportText] = ReportText("{} was frozen")
    target: Annotated[Target, FieldKey("who", TARGET)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        thaws = tuple(processes.freeze(instance) for instance in instances if instance.is_up)
        return ActionResult.with_count(len(thaws), thaws)

    def perform_on_registry(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.freeze(step, self.target)


@dataclass(frozen=True, slots=True, kw_only=True)
class StarveCpu:
    """Simulates CPU starvation by making the target processes take longer to handle each message. The key `by` gives
    the extra time, as a fixed time or a distribution.
    """

    report_text: ClassVar[ReportText] = ReportText("{} was starved of CPU", "call took longer", "calls took longer")
    target: Annotated[Target, FieldKey("who", TARGET)]
    delay: Annotated[Distribution, FieldKey("by", DELAY)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def inject(self, process: ProcessFaults) -> ActionResult:
        return process.slow(self.delay)


@dataclass(frozen=True, slots=True, kw_only=True)
class Drift:
    """Makes the clocks of the target processes run fast by `ppm` parts per million, or slow if `ppm` is negative."""

    report_text: ClassVar[ReportText] = ReportText("the clock of {} drifted")
    target: Annotated[Target, FieldKey("who", TARGET)]
    ppm: Annotated[int, FieldKey("ppm", integer(-MAX_DRIFT_PPM, MAX_DRIFT_PPM))]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def inject(self, process: ProcessFaults) -> ActionResult:
        process.clock.add_drift(self.ppm)
        return ActionResult.with_count(int(self.ppm != 0), (partial(process.clock.add_drift, -self.ppm),))


@dataclass(frozen=True, slots=True, kw_only=True)
class JumpClock:
    """Sets the wall clocks of the target processes forward or back, as in `by: -1h`. Monotonic clocks are not
    affected.
    """

    report_text: ClassVar[ReportText] = ReportText("the wall clock of {} jumped")
    target: Annotated[Target, FieldKey("who", TARGET)]
    by_ns: Annotated[int, FieldKey("by", SIGNED_DURATION)]

    def inject(self, process: ProcessFaults) -> ActionResult:
        process.clock.wall_offset += self.by_ns
        return ActionResult.with_count(int(self.by_ns != 0))


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOnly:
    """Makes the registry (etcd) reject all writes from the target processes, including updates of their own
    registrations.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "{} could not write to the registry", "write was refused", "writes were refused"
    )
    target: Annotated[Target, FieldKey("who", TARGET)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def inject(self, process: ProcessFaults) -> ActionResult:
        return process.refuse_writes()


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskFull:
    """Simulates a full disk, either in the registry (etcd) or in servers that keep their store on disk (`memory:
    durable`).

    A full registry behaves like an etcd that is over its quota: writes fail, but reads, leases and deletes still work.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "the disk of {} was full", "write was refused", "writes were refused"
    )
    target: Annotated[Target, FieldKey("who", TARGET)] = RegistryMembers()
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        return processes.fill_disks(instances)

    def perform_on_registry(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.fill_disk()


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpireLease:
    """Immediately expires the etcd leases of the target server instances, as if the leases had not been renewed."""

    report_text: ClassVar[ReportText] = ReportText("the lease of {} was expired")
    target: Annotated[Target, FieldKey("who", TARGET)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        return processes.expire(instances)


@dataclass(frozen=True, slots=True, kw_only=True)
class Upgrade:
    """Gracefully stops the target processes and restarts them with the server class given by the key `to`."""

    report_text: ClassVar[ReportText] = ReportText("{} was upgraded to another class")
    target: Annotated[Target, FieldKey("who", TARGET)]
    to: Annotated[CodeRef, FieldKey("to", RUN)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        processes.upgrade(instances, self.to)
        return ActionResult.with_count(len(instances))


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """Changes the number of instances of a server to the value of the key `to`. New instances are assigned to the
    server's hosts round-robin. When scaling down, the highest-numbered instances shut down gracefully.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "{} was scaled", "instance started or stopped", "instances started or stopped"
    )
    server: Annotated[str, FieldKey("server", NAME)]
    to: Annotated[int, FieldKey("to", integer(1, 100_000))]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        return ActionResult.with_count(processes.scale(self.server, self.to))


@dataclass(frozen=True, slots=True, kw_only=True)
class Cancel:
    """Cancels a job, as if the program that submitted it had called `cancel()`."""

    report_text: ClassVar[ReportText] = ReportText(
        "the job {} was cancelled", "message was unfinished", "messages were unfinished"
    )
    job: Annotated[str, FieldKey("job", NAME)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        return processes.cancel(self.job)


@dataclass(frozen=True, slots=True, kw_only=True)
class Revoke:
    """Revokes the access of a job's clients to a secure cluster, by deleting their membership records from the
    registry.
    """

    report_text: ClassVar[ReportText] = ReportText("access for the clients of {} was revoked", "member", "members")
    job: Annotated[str, FieldKey("job", NAME)]

    def perform(self, processes: InstanceFaults[A], step: str, instances: Sequence[A]) -> ActionResult:
        return processes.revoke(step, self.job)


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkFault:
    """Injects a fault at the place where a server function calls `self.mark(name)`.

    Depending on the key `effect`, the `mark` call raises an exception, crashes its process, or blocks for the duration
    given by the key `by`. The key `times` sets how many calls of `self.mark` get the fault.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "a fault was set at the mark {}", "call triggered it", "calls triggered it"
    )
    name: Annotated[str, FieldKey("name", NAME)]
    effect: Annotated[str, FieldKey("effect", one_of_actions("a fault effect", ["fail", "crash", "wait"]))]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    by_ns: Annotated[int, FieldKey("by", DURATION)] = 0
    times: Annotated[int, FieldKey("times", integer(1, 10**6))] = 1
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def matches(self, mark: str, server: str) -> bool:
        return self.name == mark and self.server in (None, server)

    def inject(self, server: str, crash: Callable[[], NoReturn], pause: Callable[[int], None]) -> None:
        """Raise an exception, crash the process or block, when user code calls `self.mark` with a matching name."""
        match self.effect:
            case "fail":
                raise PointReached(f"the scenario injected a failure into {server} at {self.name}")
            case "crash":
                crash()
            case _:
                pause(self.by_ns)
