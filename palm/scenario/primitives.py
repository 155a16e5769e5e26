"""Interfaces for the basic operations from which faults are built, such as killing a process. Each interface has one
implementation for the simulator and one for real processes.

The package `palm.scenario.actions` defines each fault in terms of the interfaces in this module. The module
`palm.scenario.run.steps` decides when each fault is injected and selects its targets.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Callable, Hashable, Iterable, Protocol, Sequence, TypeVar

from palm.scenario.administration import AdminTask
from palm.scenario.sources import CodeRef
from palm.scenario.targets import Target
from palm.sim.draws import Distribution
from palm.sim.network import Action as LinkAction
from palm.sim.network import Ends, Network
from palm.sim.registry.server import Applied

Undos = tuple[Callable[[], None], ...]
"""The callables that end a fault, one for each process or link that the fault affects.

If two faults overlap on one target, the target must recover only when both have ended. Overlap is detected by comparing
the callables, so callables with the same effect must compare equal, as bound methods and `Undo` objects do.
"""

F = TypeVar("F", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Undo:
    """A deferred function call, like `functools.partial`, that compares equal to any other `Undo` with the same
    function and argument.
    """

    function: Callable[..., object]
    argument: object

    def __call__(self) -> None:
        self.function(self.argument)


def end_fault(fault: F, active: dict[F, Undos]) -> None:
    """End an active fault. A process or link recovers only if no other active fault has the same effect on that process
    or link.
    """
    own_undos = active.pop(fault)
    others = [undo for undos in active.values() for undo in undos]
    for undo in own_undos:
        if undo not in others:
            undo()


@dataclass(frozen=True, slots=True)
class ActionResult:
    """The result of performing a scenario action.

    The function `count_affected` is called at the end of the run, and returns how many network frames, processes or
    requests the action affected. For a fault that has a duration, `undo` holds the callables that end the fault.
    """

    count_affected: Callable[[], int]
    undo: Undos = ()

    @classmethod
    def with_count(cls, count: int, undo: Undos = ()) -> ActionResult:
        """Create an `ActionResult` with a fixed `count` of affected frames, processes or requests. Use this method if
        the count is known as soon as the action has been performed.
        """
        return cls(lambda: count, undo)

    @classmethod
    def until_ended(cls, count_affected: Callable[[], int], end: Callable[[], Any]) -> ActionResult:
        """Create the result of a fault that `end` ends. Its count stays at the value that it had then."""
        at_end: list[int] = []
        return cls(lambda: at_end[0] if at_end else count_affected(), (lambda: at_end.append(count_affected()), end))

    @classmethod
    def combine(cls, results: Iterable[ActionResult]) -> ActionResult:
        parts = tuple(results)
        return cls(
            lambda: sum(part.count_affected() for part in parts), tuple(undo for part in parts for undo in part.undo)
        )


def count_from_now(total: Callable[[], int]) -> Callable[[], int]:
    """Return a function that tells how much `total()` has grown since this call."""
    before = total()
    return lambda: total() - before


def apply_link_fault(network: Network, ends: Ends, action: LinkAction, step: str) -> ActionResult:
    rule = network.add_rule(ends, action, step)
    return ActionResult(lambda: rule.hits, (partial(network.remove_rule, rule),))


# -- inside a process -------------------------------------------------------------------------------------------------


class SkewedClock(Protocol):
    wall_offset: int
    """The offset of the process's wall clock from the true time, in nanoseconds."""

    def add_drift(self, ppm: int) -> None:
        """Add `ppm` parts per million to the clock's current drift."""


class ProcessFaults(Protocol):
    """The interface for faults that must be injected from inside a server's process, such as clock drift."""

    @property
    def clock(self) -> SkewedClock: ...

    def slow(self, delay: Distribution) -> ActionResult:
        """Make the process take longer to handle each message, by a time sampled from the distribution `delay`."""

    def refuse_writes(self) -> ActionResult:
        """Make the registry (etcd) reject every write request that this process sends."""


class ConnectionFaults(Protocol):
    """The interface for faults that affect open connections, either of one process or of all processes."""

    def reset(self, link: Ends) -> ActionResult:
        """Break the open connections on the given network links."""

    def drop_watches(self) -> ActionResult:
        """Break each registry connection on which a client has an open etcd watch."""

    def lag_watches(self, by_ns: int) -> ActionResult:
        """Delay all etcd watch events by `by_ns` nanoseconds."""


class PointReached(RuntimeError):
    """The exception that `self.mark` raises in user code when a scenario's `point` action injects a failure there."""


# -- processes, from outside ------------------------------------------------------------------------------------------


class Instance(Protocol):
    """A server instance that a scenario can inject faults into. The same object represents the instance before and
    after a restart.
    """

    @property
    def name(self) -> str: ...

    @property
    def machine(self) -> str: ...

    @property
    def is_up(self) -> bool: ...

    @property
    def is_draining(self) -> bool:
        """Whether the instance's current process has been asked to shut down gracefully."""


A = TypeVar("A", bound=Instance)
A_contra = TypeVar("A_contra", bound=Instance, contravariant=True)


class InstanceFaults(Protocol[A_contra]):
    def start(self, instance: A_contra) -> None:
        """Start a new process for an instance that is down, or resume a suspended one."""

    def crash(self, instance: A_contra) -> None:
        """Kill the server instance's process, unless it is already down."""

    def suspend(self, instance: A_contra) -> None:
        """Suspend the server instance's process, keeping its memory but breaking its connections. Nothing happens if
        the process is down.
        """

    def drain(self, instance: A_contra) -> None:
        """Shut the server instance's process down gracefully, unless it is already down or shutting down."""

    def freeze(self, instance: A_contra) -> Callable[[], None]:
        """Freeze a running process, and return a callable that resumes it.

        The callables returned for the same process compare equal, which lets the caller detect overlapping freezes.
        """

    def upgrade(self, instances: Sequence[A_contra], server_class: CodeRef) -> None:
        """Gracefully stop the given instances, and start replacement processes that run the server class
        `server_class`.

        If an upgraded instance is restarted later, it also runs the new server class.
        """

    def scale(self, server: str, count: int) -> int:
        """Start or gracefully stop instances of a server until their number equals `count`. Returns how many instances
        were started or stopped.
        """

    def expire(self, instances: Sequence[A_contra]) -> ActionResult:
        """Expire the etcd leases of the given server instances."""

    def fill_disks(self, instances: Sequence[A_contra]) -> ActionResult:
        """Simulate a full disk, so that the given server instances cannot write their key-value stores to disk."""

    def cancel(self, job: str) -> ActionResult:
        """Cancel a job, and return a result that reports how many of its messages were still unfinished."""

    def revoke(self, step: str, job: str) -> ActionResult:
        """Revoke the membership of the job's clients in the secure cluster."""


# -- the registry -----------------------------------------------------------------------------------------------------


class RegistryFaults(Protocol):
    """The interface for injecting faults into the registry (etcd).

    In the methods of this interface, the argument `target` selects the etcd members that the fault affects. A target
    can be all members, one member, the leader, or the members that an earlier script step affected.
    """

    @property
    def members(self) -> int:
        """The number of etcd members."""

    def stop(self) -> ActionResult:
        """Stop all etcd members, keeping their data."""

    def back_up(self) -> ActionResult:
        """Back up the registry's data. If the `lose_data` method later discards the data, etcd restarts from this
        backup."""

    def lose_data(self) -> ActionResult:
        """Stop all etcd members and discard their data. The members restart from the last backup, or with no data if
        there is no backup.
        """

    def crash(self, step: str, target: Target) -> ActionResult: ...

    def restart(self, step: str, target: Target) -> ActionResult: ...

    def freeze(self, step: str, target: Target) -> ActionResult: ...

    def lose_quorum(self) -> ActionResult:
        """Make the registry lose its quorum."""

    def compact(self) -> ActionResult:
        """Compact etcd's whole revision history."""

    def fill_disk(self) -> ActionResult:
        """Reject writes, as etcd does when it is over its quota."""

    def drop_write_replies(self, step: str, writes: int, applied: Applied) -> ActionResult:
        """Drop the registry's replies to the next `writes` write requests. The argument `applied` selects whether all,
        none or some of the unanswered writes take effect.
        """

    def refuse_users(self) -> ActionResult:
        """Reject all users, as if their passwords had changed."""

    def administer(self, step: str, task: AdminTask) -> ActionResult:
        """Run an administrative task in the background, in a client that connects only to the registry."""
