"""Dataclasses that describe faults, so that Hypothesis can generate lists of them. Each fault has a start time, a
target and a duration.

    crash = Crash(at=1.0, who="words[0]", back_after=2.0)
    inject_faults(sim, [crash, Cut(at=2.5, between="client -> words[1]", lasts=4.0)])

The `repr` of a fault is the code that creates it, so a list of faults that Hypothesis prints can be pasted into a test.

If a fault sets `after_message` to n, the fault's start time is measured from the handling of the nth message, and not
from the start of the simulation. A fault that sets `after_message` also stays within the failures that PALM promises to
survive. Such a fault never kills the last replica of an in-memory store, and never prevents a new client from reaching
the registry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from palm.core.pickling import accept_older_pickles
from palm.search.planner import has_last_replica
from palm.testing.simulate import Simulation


@accept_older_pickles
@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """A fault that kills a server instance and restarts it later.

    Args:
        at: When the fault begins, in seconds from the start of the simulation unless `after_message` is set.
        who: The instance.
        back_after: Seconds until the restart.
        after_message: If set to n, `at` is measured from the moment when the instance handles its nth message.
    """

    at: float
    who: str
    back_after: float
    after_message: int | None = None

    def inject(self, sim: Simulation) -> None:
        """Internal: schedule this fault in `sim`. Tests should call `inject_faults` instead."""

        def begin() -> None:
            if self.after_message is None or not has_last_replica(
                sim.cluster, sim.timeline.steps, sim.instance(self.who).name
            ):
                sim.crash(self.who)
                sim.at(sim.now + self.back_after, lambda: sim.restart(self.who))

        _schedule(sim, self, self.who, begin)


@accept_older_pickles
@dataclass(frozen=True, slots=True, kw_only=True)
class Freeze:
    """A fault that pauses a server instance, as SIGSTOP does.

    Args:
        at: When the fault begins, in seconds from the start of the simulation unless `after_message` is set.
        who: The instance.
        lasts: The length of the pause in seconds.
        after_message: If set to n, `at` is measured from the moment when the instance handles its nth message.
    """

    at: float
    who: str
    lasts: float
    after_message: int | None = None

    def inject(self, sim: Simulation) -> None:
        """Internal: schedule this fault in `sim`. Tests should call `inject_faults` instead."""
        _schedule(sim, self, self.who, lambda: sim.freeze(self.who, self.lasts))


@accept_older_pickles
@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    """A fault that drops all traffic on the given network links.

    Args:
        at: When the fault begins, in seconds from the start of the simulation unless `after_message` is set.
        between: The links, such as `client -> words[0]` or `words[1] <-> registry`.
        lasts: The length of the partition in seconds.
        after_message: If set to n, `at` is measured from the moment when the cluster handles its nth message.
    """

    at: float
    between: str
    lasts: float
    after_message: int | None = None

    def inject(self, sim: Simulation) -> None:
        """Internal: schedule this fault in `sim`. Tests should call `inject_faults` instead."""

        def begin() -> None:
            rule = sim.cut(self.between, self.lasts)
            if self.after_message is not None and "registry" in (rule.ends.src, rule.ends.dst):
                sim.cluster.on_new_client.append(lambda: sim.heal(rule))

        _schedule(sim, self, None, begin)


@accept_older_pickles
@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryDown:
    """A fault that makes the registry (etcd) unavailable for a while, without losing its data.

    Args:
        at: When the fault begins, in seconds from the start of the simulation unless `after_message` is set.
        lasts: The length of the outage in seconds.
        after_message: If set to n, `at` is measured from the moment when the cluster handles its nth message.
    """

    at: float
    lasts: float
    after_message: int | None = None

    def inject(self, sim: Simulation) -> None:
        """Internal: schedule this fault in `sim`. Tests should call `inject_faults` instead."""

        def begin() -> None:
            end = sim.registry_down(self.lasts)
            if self.after_message is not None:
                sim.cluster.on_new_client.append(end)

        _schedule(sim, self, None, begin)


Fault = Crash | Freeze | Cut | RegistryDown

CONNECT_POLL_S = 0.01


def _schedule(sim: Simulation, fault: Fault, instance_name: str | None, begin: Callable[[], None]) -> None:
    if fault.after_message is None:
        sim.at(fault.at, begin)
        return

    def begin_once_connected() -> None:
        if instance_name is None and sim.cluster.has_connecting_client:
            sim.at(sim.now + CONNECT_POLL_S, begin_once_connected)
        else:
            begin()

    def on_message(instance: str) -> None:
        if fault.at:
            sim.at(sim.now + fault.at, begin_once_connected)
        else:
            begin_once_connected()  # at once, before the reply is sent

    if instance_name is not None:
        sim.instance(instance_name)  # raises for a misspelled name, which would otherwise wait forever
    sim.when("handling", on_message, nth=fault.after_message, who=instance_name)


def inject_faults(sim: Simulation, script: Iterable[Fault]) -> None:
    """Schedule faults in a simulation. Each fault begins at its start time and ends automatically.

    Args:
        sim: The simulation, from `simulate()`.
        script: The faults, for example a list that `fault_scripts()` generated.
    """
    for fault in script:
        fault.inject(sim)
