"""Hypothesis strategies for payloads, cluster layouts and faults.

    @given(payloads(), topologies(), fault_scripts(["words[0]", "words[1]"]), st.integers(0, 2**32))
    def test_every_line_is_counted_once(lines, topology, script, seed): ...

They shrink towards fewer messages, one instance, and fewer, earlier and shorter faults. They generate only the script.
Delays and losses within the run come from its seed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Callable, Sequence

from hypothesis import strategies as st

from palm.sim.draws import Fixed
from palm.testing.faults import Crash, Cut, Fault, Freeze, RegistryDown
from palm.testing.simulate import CLIENT_PLACE, Link, Simulation, simulate

NS = 1_000_000_000
LONGEST_S = 30
"""The longest fault. It outlasts a lease, a retry and a reconnection together."""
MAX_LOST_INSTANCES = 2


def payloads(*, least: int = 1, most: int = 20, most_bytes: int = 16) -> st.SearchStrategy[list[bytes]]:
    """Generate the payloads of a job. Some of them are equal, and some are empty.

    Args:
        least: The minimum number of payloads.
        most: The maximum number of payloads.
        most_bytes: The maximum size of one.

    Returns:
        A strategy for lists of bytes.
    """
    return st.lists(st.binary(max_size=most_bytes), min_size=least, max_size=most)


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """The number of instances of a server, their service time and their network latency."""

    instances: int
    service_s: float
    delay_s: float

    def simulate(self, server: Callable[[], object], *, name: str, seed: int) -> Simulation:
        """Create a simulation with this layout."""
        sim = simulate(server, name=name, instances=self.instances, seed=seed, service_s=self.service_s)
        sim.link("* <-> *", Link(delay=Fixed(round(self.delay_s * NS))))
        return sim

    def names(self, name: str) -> list[str]:
        """Return the names of the instances, for `fault_scripts`."""
        return [f"{name}[{index}]" for index in range(self.instances)]


def topologies(*, most_instances: int = 3) -> st.SearchStrategy[Topology]:
    """Generate layouts of a server, from one instance that answers at once to several slow and distant ones.

    Args:
        most_instances: The maximum number of instances.

    Returns:
        A strategy for objects whose `simulate(server, name=..., seed=...)` creates the cluster.
    """
    return st.builds(
        Topology,
        instances=st.integers(1, most_instances),
        service_s=st.sampled_from([0.0, 0.01, 0.5]),
        delay_s=st.sampled_from([0.0001, 0.01, 0.2]),
    )


def fault_scripts(
    instances: Sequence[str], *, most: int = 5, within_s: int = 20, registry: bool = True
) -> st.SearchStrategy[tuple[Fault, ...]]:
    """Generate lists of faults for `inject_faults`, timed to occur while messages are being handled.

    Each fault begins while some message is being handled, or up to `within_s` later, and lasts at most 30 seconds. A
    script contains only what PALM promises to survive. In particular, at most two of its faults take an instance out of
    the cluster, because a message that was on three lost instances becomes a dead letter.

    Args:
        instances: The names of the instances that faults may affect, such as `["words[0]", "words[1]"]`.
        most: The maximum number of faults.
        within_s: The longest delay between the message and the fault.
        registry: Whether to include outages of the registry and cuts of its links.

    Returns:
        A strategy for tuples of faults.
    """
    delays = st.sampled_from([0.0] * 3 * within_s + [*map(float, range(within_s + 1))])
    timing: dict[str, st.SearchStrategy[Any]] = {"at": delays, "after_message": _MESSAGE_NUMBERS}
    lasts = st.integers(1, LONGEST_S).map(float)
    who = st.sampled_from(list(instances))
    places = [CLIENT_PLACE, *instances, *(["registry"] if registry else [])]
    links = [f"{one} {arrow} {other}" for one in places for other in places if one != other for arrow in ("->", "<->")]
    kinds: list[st.SearchStrategy[Fault]] = [
        st.builds(Crash, **timing, who=who, back_after=lasts),
        st.builds(Cut, **timing, between=st.sampled_from(links), lasts=lasts),
        st.builds(Freeze, **timing, who=who, lasts=lasts),
    ]
    if registry:
        kinds.append(st.builds(RegistryDown, **timing, lasts=lasts))
    return st.lists(st.one_of(kinds), max_size=most).filter(_is_survivable).map(_in_time)


_MESSAGE_NUMBERS = st.sampled_from([1, 1, 1, 2, 2, 2, 3, 3, 4, 5, 6, 8, 10, 20, 50, 200])
"""The message after which a fault begins. Small numbers are favoured, so that faults also affect very short jobs."""


def _is_survivable(faults: list[Fault]) -> bool:
    lost = sum(
        isinstance(fault, Crash | Freeze) or (isinstance(fault, Cut) and "registry" in fault.between.split())
        for fault in faults
    )
    return lost <= MAX_LOST_INSTANCES


def _in_time(faults: list[Fault]) -> tuple[Fault, ...]:
    return tuple(sorted(faults, key=lambda fault: fault.at))


__all__ = ["LONGEST_S", "Topology", "fault_scripts", "payloads", "topologies"]
