"""The basic operations that faults are built from, implemented by both the simulator and real processes.

`palm.scenario.actions` defines each fault in terms of these operations. `palm.scenario.run.steps` decides when to
inject it and selects its targets.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable, Hashable, Iterable, Protocol, Sequence, TypeVar

from palm.scenario.administration import Work
from palm.scenario.names import Target
from palm.scenario.sources import Run
from palm.sim.draws import Distribution
from palm.sim.network import Ends
from palm.sim.registry.server import Applied

Undos = tuple[Callable[[], None], ...]
"""The callables that end a fault, one per target. A target with two faults recovers only when the last one ends, so
callables with the same effect must compare equal. Bound methods and `Undo` objects do.
"""

F = TypeVar("F", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Undo:
    """A call of `do(what)` that compares equal to any other `Undo` with the same function and argument."""

    do: Callable[..., object]
    what: object

    def __call__(self) -> None:
        self.do(self.what)


def end_fault(fault: F, lasting: dict[F, Undos]) -> None:
    """End an active fault, except on targets that another active fault still covers."""
    undo = lasting.pop(fault)
    others = [one for undos in lasting.values() for one in undos]
    for one in undo:
        if one not in others:
            one()


@dataclass(frozen=True, slots=True)
class Done:
    """The result of a scenario action.

    `touched` returns how many frames, processes or requests the action has affected, and is called at the end of the
    run. `undo` ends the fault if it has a duration.
    """

    touched: Callable[[], int]
    undo: Undos = ()

    @classmethod
    def times(cls, count: int, undo: Undos = ()) -> Done:
        """Return the result of an action for which the number of affected frames, processes or requests is already
        final.
        """
        return cls(lambda: count, undo)

    @classmethod
    def together(cls, several: Iterable[Done]) -> Done:
        parts = tuple(several)
        return cls(lambda: sum(part.touched() for part in parts), tuple(one for part in parts for one in part.undo))


# -- inside a process -------------------------------------------------------------------------------------------------


class SkewedClock(Protocol):
    wall_offset: int
    """How far the wall clock is ahead (ns)."""

    def drift_more(self, ppm: int) -> None:
        """Add `ppm` parts per million to the clock's current drift."""
        ...


class ProcessFaults(Protocol):
    """Faults that are injected from inside an instance's process."""

    @property
    def clock(self) -> SkewedClock: ...

    def slow(self, by: Distribution) -> Done:
        """Make each message take longer, by a time sampled from `by`."""
        ...

    def refuse_writes(self) -> Done:
        """Have the registry refuse all writes of this process."""
        ...


class ConnectionFaults(Protocol):
    """Connection faults, applied to one process or to all of them."""

    def reset(self, link: Ends) -> Done:
        """Break the connections on these links."""
        ...

    def drop_watches(self) -> Done:
        """Break the registry connections that carry a watch."""
        ...

    def lag_watches(self, by_ns: int) -> Done:
        """Delay all watch events."""
        ...


class PointReached(RuntimeError):
    """The exception that a `point` step injects into user code."""


class UserCode(Protocol):
    """Operations on a running user function. These methods must be called from within that function."""

    def crash(self) -> None:
        """Kill the function's process. Does not return."""
        ...

    def pause(self, duration: int) -> None:
        """Block for `duration` nanoseconds."""
        ...


# -- processes, from outside ------------------------------------------------------------------------------------------


class Actor(Protocol):
    """One server instance as the target of a scenario step. The object stays the same when the instance restarts."""

    @property
    def name(self) -> str: ...

    @property
    def place(self) -> str: ...

    @property
    def is_up(self) -> bool: ...

    @property
    def leaves(self) -> bool:
        """Whether the current process has been asked to drain."""
        ...


A = TypeVar("A", bound=Actor)
A_contra = TypeVar("A_contra", bound=Actor, contravariant=True)


class InstanceFaults(Protocol[A_contra]):
    def start(self, instance: A_contra) -> None:
        """Start a new process for an instance that is down, or resume a suspended one."""
        ...

    def crash(self, instance: A_contra) -> None:
        """Kill the instance's process. Does nothing if it is down."""
        ...

    def suspend(self, instance: A_contra) -> None:
        """Suspend the instance's process, keeping its memory but breaking its connections. Does nothing if it is
        down.
        """
        ...

    def drain(self, instance: A_contra) -> None:
        """Drain the instance's process. Does nothing if it is down or already draining."""
        ...

    def freeze(self, instance: A_contra) -> Callable[[], None]:
        """Freeze a running process, and return a callable that resumes it. Callables for the same process compare equal
        (see `Undos`).
        """
        ...

    def upgrade(self, who: Sequence[A_contra], to: Run) -> None:
        """Drain these instances and make their future processes run `to`. The first new process starts immediately."""
        ...

    def scale(self, server: str, to: int) -> int:
        """Start or drain instances until there are `to`. Returns the number started or drained."""
        ...

    def expire(self, who: Sequence[A_contra]) -> Done:
        """Expire the leases of these instances."""
        ...

    def fill_disks(self, who: Sequence[A_contra]) -> Done:
        """Make disk writes fail in the stores of these instances."""
        ...

    def cancel(self, job: str) -> Done:
        """Cancel the job. The result counts the job's unfinished messages as affected."""
        ...

    def revoke(self, step: str, job: str) -> Done:
        """Revoke the membership of the job's clients in the secure cluster."""
        ...


# -- the registry -----------------------------------------------------------------------------------------------------


class RegistryFaults(Protocol):
    """Registry faults. `who` is the whole registry, one member, the leader, or `step:ID` for the targets of another
    step.
    """

    @property
    def members(self) -> int:
        """The number of etcd members."""
        ...

    def stop(self) -> Done:
        """Stop all etcd members, keeping their data."""
        ...

    def save(self) -> Done:
        """Back up the registry's data. If `lose` later discards the data, etcd restarts from this backup."""
        ...

    def lose(self) -> Done:
        """Stop all etcd members and discard their data. They restart from the last backup, or empty if there is
        none.
        """
        ...

    def crash(self, step: str, who: Target) -> Done: ...

    def restart(self, step: str, who: Target) -> Done: ...

    def freeze(self, step: str, who: Target) -> Done: ...

    def lose_quorum(self) -> Done:
        """Make the registry lose its quorum."""
        ...

    def compact(self) -> Done:
        """Compact etcd's whole revision history."""
        ...

    def fill(self) -> Done:
        """Reject writes, as etcd does when it is over its quota."""
        ...

    def lose_answers(self, step: str, writes: int, applied: Applied) -> Done:
        """Drop the replies to the next `writes` writes, applying all, none or some of them."""
        ...

    def refuse_users(self) -> Done:
        """Reject all users, as if their passwords had changed."""
        ...

    def administer(self, step: str, work: Work) -> Done:
        """Run an administrative task in the background, in a client that connects only to the registry."""
        ...
