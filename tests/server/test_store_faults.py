"""A store stays linearizable under generated cuts, freezes, crashes and full disks."""

from __future__ import annotations

from typing import Literal, NamedTuple

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.scenario.run.store_load import StoreLoad
from palm.scenario.stores import StoreWorkload
from palm.sim.linearizable import linearizable
from palm.testing.simulate import Simulation, simulate
from tests.support import store_servers
from tests.support.examples import scaled

NS = 1_000_000_000
INSTANCES = ("kv[0]", "kv[1]", "kv[2]")
HOSTS = (*INSTANCES, "registry", "client")


class Fault(NamedTuple):
    kind: Literal["crash", "freeze", "cut", "away", "full"]
    at_s: float
    for_s: float
    target: str
    other: str = ""


moments = st.floats(0.5, 25.0).map(lambda second: round(second, 2))
spans = st.floats(0.2, 9.0).map(lambda second: round(second, 2))
harmless = (
    st.builds(Fault, st.just("freeze"), moments, spans, st.sampled_from(INSTANCES))
    | st.builds(Fault, st.just("cut"), moments, spans, st.sampled_from(HOSTS), st.sampled_from(HOSTS))
    | st.builds(Fault, st.just("away"), moments, spans, st.just("registry"))
)
on_disks = harmless | (
    st.builds(Fault, st.just("crash"), moments, spans, st.sampled_from(INSTANCES))
    | st.builds(Fault, st.just("full"), moments, spans, st.sampled_from(INSTANCES))
)


def inject(sim: Simulation, fault: Fault) -> None:
    match fault.kind:
        case "freeze":
            sim.freeze(fault.target, fault.for_s)
        case "cut":
            sim.cut(f"{fault.target} -> {fault.other}", fault.for_s)
        case "away":
            sim.registry_down(fault.for_s)
        case "crash":
            sim.crash(fault.target)
            sim.at(sim.now + fault.for_s, lambda: sim.restart(fault.target))
        case "full":
            sim.fill_disk(fault.target)
            sim.at(sim.now + fault.for_s, lambda: sim.fill_disk(fault.target, False))


def assert_linearizable(faults: list[Fault], seed: int, *, durable: bool) -> None:
    use = StoreWorkload(
        id="kv", server="kv", clients=("client",) * 3, operations=120, keys=2, pause_ns=NS // 8, timeout_ns=12 * NS
    )
    with simulate(store_servers.Plain, name="kv", instances=3, seed=seed, durable=durable) as sim:
        kernel = sim.cluster.world.kernel
        loads = [StoreLoad(use, f"c{number}", "client", kernel, reads_only=False) for number in range(3)]
        for load in loads:
            sim.cluster.client(load.client, load.machine, load.begin)
        for fault in faults:
            if fault.target != fault.other:
                sim.at(fault.at_s, lambda fault=fault: inject(sim, fault))  # type: ignore[misc]  # bound
        sim.run(30)
        kernel.run_until(lambda: all(load.has_ended for load in loads), 400 * NS)
        assert all(load.has_ended for load in loads), "the store must serve after the faults end"
        seen = [operation for load in loads for operation in load.all_operations()]
        answered = [operation for operation in seen if operation.returned is not None]
        assert len(answered) >= 60
        # An unanswered write may never have happened, so an order of the others is proof enough. Try that first,
        # because a full disk can fail more writes than the search can arrange.
        holds = linearizable(answered).holds or linearizable(seen).holds
        assert holds, "the history is not linearizable, or the search gave up"


@settings(max_examples=scaled(12), deadline=None)
@given(st.lists(harmless, max_size=6), st.integers(0, 2**32))
def test_store_in_memory_is_linearizable(faults: list[Fault], seed: int) -> None:
    """No instance crashes here, because that would lose its data."""
    # Limit in docs/store.md: "A write is lost only if all of those replicas are lost, or in one rare case after etcd
    # has lost its own data."
    assert_linearizable(faults, seed, durable=False)


@settings(max_examples=scaled(12), deadline=None)
@example(
    [Fault("crash", 1.0, 7.65, "kv[2]"), Fault("crash", 1.09, 0.5, "kv[0]"), Fault("full", 1.0, 4.35, "kv[1]")], 167
)
@given(st.lists(on_disks, max_size=8), st.integers(0, 2**32))
@pytest.mark.long
def test_store_on_disk_is_linearizable(faults: list[Fault], seed: int) -> None:
    """This holds even if every instance crashes and disks are full."""
    assert_linearizable(faults, seed, durable=True)


@pytest.mark.parametrize("seed", range(3))
def test_store_pauses_for_about_five_seconds_after_its_leader_is_killed(seed: int) -> None:
    with simulate(store_servers.Plain, name="kv", instances=3, seed=seed) as sim:
        store = sim.client().store("kv")
        store.put("key", b"value")
        sim.run(2 + seed)
        [leader] = [name for name in INSTANCES if sim.instance(name).serving.election.is_leader]
        killed_at = sim.now
        sim.crash(leader)
        assert store.get("key") == b"value"
        assert 2.5 <= sim.now - killed_at <= 6  # the rest of a lease of 5 s, which is renewed every 2.5 s
