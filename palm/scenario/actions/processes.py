"""Scenario actions that inject faults into server processes, jobs, and the places where user code calls `self.mark`."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Annotated, ClassVar, Sequence

from palm.scenario.actions.told import Told
from palm.scenario.distributions import DELAY
from palm.scenario.forms import DURATION, NAME, SHIFT, FieldKey, one_of, scalar, whole
from palm.scenario.names import (
    TARGET_PATTERN,
    Target,
    TheRegistry,
    parse_target,
)
from palm.scenario.primitives import (
    A,
    Done,
    InstanceFaults,
    PointReached,
    ProcessFaults,
    RegistryFaults,
    UserCode,
)
from palm.scenario.sources import RUN, Run
from palm.sim.draws import Distribution

PPM_MAX = 100_000
"""Largest allowed clock drift: 10%, far more than any real clock."""

WHO = scalar("a target such as worker, worker[1], one(worker), that or step:ID", parse_target, pattern=TARGET_PATTERN)


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """Kills the target process without warning. The process stays down until a `restart` action starts it again.

    With the setting `memory: kept`, the process is suspended instead of killed: its connections break, but it resumes
    with its state intact at the `restart` action.
    """

    lasts: ClassVar[bool] = True
    who: Annotated[Target, FieldKey("who", WHO)]
    memory: Annotated[str, FieldKey("memory", one_of("what is left of its memory", ["lost", "kept"]))] = "lost"

    @property
    def told(self) -> Told:
        return Told("{} died" if self.memory == "lost" else "{} was suspended with its memory")

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        living = sum(one.is_up for one in who)
        for one in who:
            (processes.suspend if self.memory == "kept" else processes.crash)(one)
        return Done.times(living)

    def make_in_registry(self, registry: RegistryFaults, step: str) -> Done:
        return registry.crash(step, self.who)


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain:
    """Shuts the target process down gracefully, as SIGTERM or `palm drain` would. The process stays down until a
    `restart` action starts it again.
    """

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("{} was told to drain")
    who: Annotated[Target, FieldKey("who", WHO)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        staying = sum(one.is_up and not one.leaves for one in who)
        for one in who:
            processes.drain(one)
        return Done.times(staying)


@dataclass(frozen=True, slots=True, kw_only=True)
class Restart:
    """Restarts a crashed process, or resumes a suspended one. A running process is killed first."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("{} was restarted")
    who: Annotated[Target, FieldKey("who", WHO)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        for one in who:
            if one.is_up:
                processes.crash(one)
            processes.start(one)
        return Done.times(len(who))

    def make_in_registry(self, registry: RegistryFaults, step: str) -> Done:
        return registry.restart(step, self.who)


@dataclass(frozen=True, slots=True, kw_only=True)
class Freeze:
    """Freezes the target process, as SIGSTOP would, and resumes it later. Network traffic sent to the frozen process is
    queued.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} was frozen")
    who: Annotated[Target, FieldKey("who", WHO)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        thaws = tuple(processes.freeze(one) for one in who if one.is_up)
        return Done.times(len(thaws), thaws)

    def make_in_registry(self, registry: RegistryFaults, step: str) -> Done:
        return registry.freeze(step, self.who)


@dataclass(frozen=True, slots=True, kw_only=True)
class Busy:
    """Simulates CPU starvation by making the target processes take longer to handle each message. The key `by` gives
    the extra time, as a fixed time or a distribution.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} was starved of CPU", "call took longer", "calls took longer")
    who: Annotated[Target, FieldKey("who", WHO)]
    by: Annotated[Distribution, FieldKey("by", DELAY)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def begin(self, process: ProcessFaults) -> Done:
        return process.slow(self.by)


@dataclass(frozen=True, slots=True, kw_only=True)
class Drift:
    """Makes the clocks of the target processes run fast by `ppm` parts per million, or slow if `ppm` is negative."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the clock of {} drifted")
    who: Annotated[Target, FieldKey("who", WHO)]
    ppm: Annotated[int, FieldKey("ppm", whole(-PPM_MAX, PPM_MAX))]
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def begin(self, process: ProcessFaults) -> Done:
        process.clock.drift_more(self.ppm)
        return Done.times(int(self.ppm != 0), (partial(process.clock.drift_more, -self.ppm),))


@dataclass(frozen=True, slots=True, kw_only=True)
class JumpClock:
    """Sets the wall clocks of the target processes forward or back, as in `by: -1h`. Monotonic clocks are not
    affected.
    """

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the wall clock of {} jumped")
    who: Annotated[Target, FieldKey("who", WHO)]
    by_ns: Annotated[int, FieldKey("by", SHIFT)]

    def begin(self, process: ProcessFaults) -> Done:
        process.clock.wall_offset += self.by_ns
        return Done.times(int(self.by_ns != 0))


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOnly:
    """Makes the registry (etcd) reject all writes from the target processes, including updates of their own
    registrations.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} could not write to the registry", "write was refused", "writes were refused")
    who: Annotated[Target, FieldKey("who", WHO)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def begin(self, process: ProcessFaults) -> Done:
        return process.refuse_writes()


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskFull:
    """Simulates a full disk, either in the registry (etcd) or in servers that keep their store on disk (`memory:
    durable`).

    A full registry behaves like an etcd that is over its quota: writes fail, but reads, leases and deletes still work.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the disk of {} was full", "write was refused", "writes were refused")
    who: Annotated[Target, FieldKey("who", WHO)] = TheRegistry()
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        return processes.fill_disks(who)

    def make_in_registry(self, registry: RegistryFaults, step: str) -> Done:
        return registry.fill()


@dataclass(frozen=True, slots=True, kw_only=True)
class Expire:
    """Immediately expires the etcd leases of the target server instances, as if the leases had not been renewed."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the lease of {} was expired")
    who: Annotated[Target, FieldKey("who", WHO)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        return processes.expire(who)


@dataclass(frozen=True, slots=True, kw_only=True)
class Upgrade:
    """Gracefully stops the target processes and restarts them with the server class given by the key `to`."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("{} was upgraded to another class")
    who: Annotated[Target, FieldKey("who", WHO)]
    to: Annotated[Run, FieldKey("to", RUN)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        processes.upgrade(who, self.to)
        return Done.times(len(who))


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """Changes the number of instances of a server to the value of the key `to`. New instances are assigned to the
    server's hosts round-robin. When scaling down, the highest-numbered instances shut down gracefully.
    """

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("{} was scaled", "instance started or stopped", "instances started or stopped")
    server: Annotated[str, FieldKey("server", NAME)]
    to: Annotated[int, FieldKey("to", whole(1, 100_000))]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        return Done.times(processes.scale(self.server, self.to))


@dataclass(frozen=True, slots=True, kw_only=True)
class Cancel:
    """Cancels a job, as if the program that submitted it had called `cancel()`."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the job {} was cancelled", "message had not ended", "messages had not ended")
    job: Annotated[str, FieldKey("job", NAME)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        return processes.cancel(self.job)


@dataclass(frozen=True, slots=True, kw_only=True)
class Revoke:
    """Revokes the access of a job's clients to a secure cluster, by deleting their membership records from the
    registry.
    """

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the callers of {} were revoked", "member", "members")
    job: Annotated[str, FieldKey("job", NAME)]

    def make(self, processes: InstanceFaults[A], step: str, who: Sequence[A]) -> Done:
        return processes.revoke(step, self.job)


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """Injects a fault at the place where a server function calls `self.mark(name)`.

    Depending on the key `effect`, the `mark` call raises an exception, crashes its process, or blocks for the duration
    given by the key `by`. The key `times` sets how many calls of `self.mark` get the fault.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("a fault was armed at the mark {}", "call hit it", "calls hit it")
    name: Annotated[str, FieldKey("name", NAME)]
    effect: Annotated[str, FieldKey("effect", one_of("what happens there", ["fail", "crash", "wait"]))]
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    by_ns: Annotated[int, FieldKey("by", DURATION)] = 0
    times: Annotated[int, FieldKey("times", whole(1, 10**6))] = 1
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    def is_at(self, mark: str, server: str) -> bool:
        return self.name == mark and self.server in (None, server)

    def strike(self, server: str, code: UserCode) -> None:
        """Raise an exception, crash the process or block, when user code calls `self.mark` with a matching name."""
        match self.effect:
            case "fail":
                raise PointReached(f"the scenario injected a failure into {server} at {self.name}")
            case "crash":
                code.crash()
            case _:
                code.pause(self.by_ns)
