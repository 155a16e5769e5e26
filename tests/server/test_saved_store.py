"""A store in memory survives a graceful stop of all instances, and a saved copy never brings back outdated data."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Iterable

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from palm.errors import StoreRefused, StoreUnavailable
from palm.messaging.store.handles import give_up_replicas
from palm.sim import storage
from palm.sim.cluster import ServerSpec, SimInstance
from palm.sim.draws import Fixed
from palm.sim.storage import Disk
from palm.testing.simulate import Simulation, simulate
from tests.support.examples import scaled
from tests.support.rare_states import reach
from tests.support.store_servers import Parallel, Plain

GAPS_S = st.sampled_from([0, 0, 0.001, 0.01, 0.03, 0.1, 0.3, 1])


class Shelf:
    """A simulated server with a counter in its store."""

    def __init__(self, sim: Simulation, count: int, kind: type = Plain, **spec: object) -> None:
        self.sim = sim
        self.log: list[str] = []
        sim.cluster.on_instance = lambda serving, *_: setattr(serving.ring, "add", self._add_line)
        machines = [f"kv[{index}]" for index in range(count)]
        self.instances = sim.cluster.add_server(replace(ServerSpec(name="kv", make=kind, machines=machines), **spec))
        self.store = sim.client(timeout=40).store("kv")
        sim.run(2)

    def _add_line(self, line) -> None:
        self.log.append(line.text)

    def logged(self, text: str) -> list[str]:
        return [line for line in self.log if text in line]

    def stop(self, instances: Iterable[SimInstance], gap_s: float = 0) -> None:
        instances = list(instances)
        for instance in instances:
            self.sim.cluster.drain(instance)
            self.sim.run(gap_s)
        for _ in range(100):
            self.sim.run(0.1)
            if not any(instance.is_up for instance in instances):
                return
        raise AssertionError("the instances did not exit within 10 s")

    def start(self, instances: Iterable[SimInstance]) -> None:
        for instance in instances:
            self.sim.cluster.start(instance)
        self.sim.run(1)

    def lose_registry(self) -> None:
        self.sim.inject("registry.forget", seconds=0.1)
        self.sim.run(15)

    @property
    def files(self) -> list[str]:
        return [copy.path for folder in self.sim.cluster.saved_folders.values() for copy in folder.files]


class Restarts(RuleBasedStateMachine):
    """The counter always continues, or starts again at 0 if its data was lost. It never returns to an earlier value."""

    @initialize(
        seed=st.integers(0, 999),
        count=st.sampled_from([3, 2, 4, 1]),
        kind=st.sampled_from([Plain, Parallel]),
        shares_folder=st.booleans(),
        is_local=st.booleans(),
    )
    def begin(self, seed: int, count: int, kind: type, shares_folder: bool, is_local: bool) -> None:
        self.sim = Simulation(seed=seed).__enter__()
        self.shelf = Shelf(self.sim, count, kind, options={"is_registry_local": is_local})
        self.instances = self.shelf.instances
        self.shares_folder, self.is_local = shares_folder or count == 1, is_local
        if not self.shares_folder:
            self.shelf.stop(self.instances)
            for instance in self.instances:
                instance.working_directory = instance.name
            self.shelf.start(self.instances)
        self.count = 0
        self.increment()

    def teardown(self) -> None:
        if hasattr(self, "sim"):
            self.sim.__exit__(None, None, None)

    def increment(self) -> None:
        self.count += 1
        assert self.shelf.store.increment("n") == self.count, self.shelf.log
        self.sim.run(1)

    @rule(data=st.data(), gap_s=GAPS_S)
    def restart_all(self, data: st.DataObject, gap_s: float) -> None:
        before, warnings = self.shelf.files, self.shelf.logged("is not loaded")
        self.shelf.stop(data.draw(st.permutations(self.instances)), gap_s)
        assert all(any(path in line for path in before) for line in self.shelf.logged("is not loaded")[len(warnings) :])
        [saved] = set(self.shelf.files) - set(before)
        assert len(self.shelf.logged(f"is saved in {saved}")) == 1
        self.shelf.start(self.instances)
        began = self.sim.now
        self.increment()
        assert self.sim.now - began < 2
        assert self.shelf.files == before, "the copy is used up"
        claims = [host for folder in self.sim.cluster.saved_folders.values() for host in folder.claims.values()]
        assert not any(host.alive for host in claims), "its disk space is free"

    @rule(which=st.integers(0, 3))
    def restart_one(self, which: int) -> None:
        instance, before = self.instances[which % len(self.instances)], len(self.shelf.logged("is saved in"))
        self.shelf.stop([instance])
        assert len(self.shelf.logged("is saved in")) == before + (len(self.instances) == 1)
        self.shelf.start([instance])
        self.increment()

    @precondition(lambda self: len(self.instances) > 1)
    @rule(is_leader=st.sampled_from([True, True, False]), gap_s=GAPS_S)
    def crash_one_and_stop_the_others(self, is_leader: bool, gap_s: float) -> None:
        """The crashed instance stays registered, and may still be the leader."""
        victim = next(one for one in self.instances if one.serving and one.serving.election.is_leader == is_leader)
        self.sim.cluster.crash(victim)
        self.sim.run(gap_s)
        self.shelf.stop(instance for instance in self.instances if instance is not victim)
        self.sim.run(6)
        self.shelf.start(self.instances)
        self.increment()

    @rule()
    def restart_all_and_the_registry(self) -> None:
        if self.is_local and not self.shares_folder:
            # Limit in docs/store.md: "If the registry is on loopback and has no record of the store, the copy is loaded
            # too."
            return
        self.shelf.stop(self.instances)
        kept = self.shelf.files
        self.shelf.lose_registry()
        self.shelf.start(self.instances)
        if not self.is_local:
            self.count = 0
        self.increment()
        assert len(self.shelf.files) == len(kept) - self.is_local

    @rule(loses_registry=st.booleans(), outdates_a_copy=st.sampled_from([True, False]))
    def crash_all(self, loses_registry: bool, outdates_a_copy: bool) -> None:
        if outdates_a_copy:
            self.run_in_another_folder()
        # Limit in docs/store.md: "If all replicas have crashed and been gone for 10 s, the store starts again empty."
        if self.shelf.files:
            reach("all instances crash while an outdated copy exists")
        for instance in self.instances:
            self.sim.cluster.crash(instance)
        if loses_registry:
            self.shelf.lose_registry()
        self.sim.run(6)
        self.shelf.start(self.instances)
        self.count = 0
        self.increment()

    @rule()
    def run_in_another_folder(self) -> None:
        """The store starts empty there without waiting, which outdates the copy."""
        self.shelf.stop(self.instances)
        kept, first = self.shelf.files, self.instances[0]
        home, first.working_directory = first.working_directory, "elsewhere"
        self.shelf.start([first])
        self.count, began = 0, self.sim.now
        self.increment()
        assert self.sim.now - began < 2
        self.shelf.start(self.instances[1:])
        if len(self.instances) > 1:
            self.shelf.stop([first])
        else:
            self.sim.cluster.crash(first)
            self.count = 0
        first.working_directory = home
        self.sim.run(6)
        self.shelf.start([first])
        self.increment()
        assert self.shelf.files == kept and all(self.shelf.logged(f"is not loaded from {path}") for path in kept)


TestRestarts = Restarts.TestCase
TestRestarts.pytestmark = [pytest.mark.reaches("all instances crash while an outdated copy exists")]
TestRestarts.settings = settings(
    max_examples=scaled(50),
    stateful_step_count=5,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    phases=[Phase.generate],
)


@pytest.mark.parametrize("kind", [Plain, Parallel])
@pytest.mark.parametrize("gap_s", [0, 2])
def test_data_survives_if_the_others_stop_after_their_leader_has_crashed(kind, gap_s) -> None:
    """The model's few examples may miss this step."""
    machine = Restarts()
    try:
        machine.begin(seed=1, count=3, kind=kind, shares_folder=False, is_local=False)
        machine.crash_one_and_stop_the_others(is_leader=True, gap_s=gap_s)
        assert machine.shelf.store.increment("n") == 3
    finally:
        machine.teardown()


def test_memory_only_server_overrides_the_default_of_a_durable_simulation() -> None:
    with Simulation(seed=1, durable=True) as sim:
        sim.serve(Plain, name="kv", memory_only=True)
        store = sim.client().store("kv")
        store.put("a", b"x")
        sim.drain("kv[0]")
        sim.run(5)
        sim.restart("kv[0]")
        assert store.list() == []


def test_simulation_saves_the_store_by_default() -> None:
    """Keys keep their expiry, and a watch resumes."""
    with simulate(Plain, name="kv", seed=1) as sim:
        store = sim.client().store("kv")
        store.put("brief", b"x", ttl=5)
        store.put("lasting", b"y")
        changes = store.watch()
        sim.drain("kv[0]")
        sim.run(6)
        sim.restart("kv[0]")
        assert store.list() == ["lasting"]
        assert next(changes)[:2] == ("delete", "brief")


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("keys", [0, 1])
def test_store_without_keys_is_not_saved(count: int, keys: int) -> None:
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, count)
        for _ in range(keys):
            shelf.store.delete(shelf.store.set(b"x"))
        sim.run(1)
        shelf.stop(shelf.instances)
        assert not shelf.files and not shelf.logged("lost")


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("cause", ["is full", "in memory only"])
def test_store_that_is_not_saved_is_reported_as_lost(count: int, cause: str) -> None:
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, count, memory_only=cause == "in memory only")
        sim.cluster.saved_folder(shelf.instances[0]).full = cause == "is full"
        shelf.store.put("a", b"x")
        sim.run(1)
        shelf.stop(shelf.instances)
        assert not shelf.files
        assert shelf.logged("is lost") and all(cause in line and "--db" in line for line in shelf.logged("is lost"))


@pytest.mark.parametrize("count", [1, 3])
def test_store_is_saved_while_the_registry_is_down(count: int) -> None:
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, count)
        shelf.store.put("a", b"x")
        sim.run(1)
        sim.registry_down(30)
        sim.run(8)
        shelf.stop(shelf.instances)
        sim.run(40)
        shelf.start(shelf.instances)
        assert shelf.store.list() == ["a"] and not shelf.files


class SlowToStop(Plain):
    def nap(self, message: bytes) -> bytes:
        time.sleep(8)
        return message


def test_backup_that_drains_for_long_saves_nothing_while_its_primary_is_idle() -> None:
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, 2, SlowToStop, functions=["nap"])
        shelf.store.put("a", b"x")
        sim.run(60)
        client = sim.client()
        results = client.submit(client.job([b""] * 2, ["kv.nap"]))
        sim.run(1)
        [backup] = [one for one in shelf.instances if one.serving and not one.serving.election.is_leader]
        began = sim.now
        shelf.stop([backup])
        assert sim.now - began > 5 and not shelf.files and not shelf.logged("is saved")
        assert len(list(results)) == 2


def test_copy_outlives_an_instance_that_crashes_before_the_store_serves() -> None:
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, 1)
        [instance] = shelf.instances
        shelf.store.put("a", b"x")
        shelf.stop([instance])
        sim.cluster.start(instance)
        while instance.serving is None or instance.serving.store.replica.saved is None:
            sim.run(0.0001)
        sim.cluster.crash(instance)
        shelf.start([instance])
        assert shelf.store.list() == ["a"]


def test_save_that_a_crash_interrupts_is_reported_once() -> None:
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, 1)
        [instance] = shelf.instances
        shelf.store.put("a", b"x")
        sim.cluster.drain(instance)
        while sim.cluster.saved_folder(instance).writer is None:
            sim.run(0.0001)
        for _ in range(2):
            sim.cluster.crash(instance)
            shelf.start([instance])
        [line] = shelf.logged("was still being saved")
        assert "is lost" in line and "--db" in line


@pytest.mark.parametrize("takes_s", [0.1, 2])
def test_only_a_slow_save_is_announced_beforehand(takes_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage, "SYNC", Fixed(int(takes_s * 1e9)))
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, 1)
        shelf.store.put("a", b"x")
        shelf.stop(shelf.instances)
        assert len(shelf.logged("is being saved")) == (takes_s > 1) and shelf.logged("is saved in")


@pytest.mark.parametrize("count", [1, 3])
def test_development_run_leaves_the_copy_of_a_remote_cluster_alone(count: int) -> None:
    """The development cluster saves and restores its own store, at the same version, in the same directory."""
    with Simulation(seed=1) as remote_sim:
        remote = Shelf(remote_sim, count)
        remote.store.put("remote", b"x")
        remote.stop(remote.instances)
        [path] = remote.files
        folders = remote_sim.cluster.saved_folders
    with Simulation(seed=2) as sim:
        sim.cluster.saved_folders = folders
        local = Shelf(sim, count, options={"is_registry_local": True})
        local.store.put("local", b"x")
        local.stop(local.instances)
        local.start(local.instances)
        assert local.store.list() == ["local"] and local.files == [path]
        assert not sim.cluster.saved_folder(local.instances[0]).outdated
        assert all("--etcd" in line for line in local.logged(path)) and local.logged(path)


def test_unused_store_stays_open_for_the_instance_with_the_copy() -> None:
    with Simulation(seed=1) as sim:
        shelf = Shelf(sim, 3)
        first, second, third = shelf.instances
        shelf.store.put("a", b"x")
        shelf.stop(shelf.instances)
        first.working_directory = second.working_directory = "elsewhere"
        shelf.start([first])
        shelf.start([second])
        shelf.stop([first])  # it has nothing to hand over
        sim.run(60)
        shelf.start([third])
        assert shelf.store.list() == ["a"] and not shelf.files and not shelf.logged("unavailable")


@pytest.mark.parametrize("has_older_replica", [False, True])
def test_lost_disk_can_be_given_up_and_is_kept_if_it_returns(has_older_replica: bool) -> None:
    with Simulation(seed=1) as sim:
        shelf, disks = Shelf(sim, 2, durable=True), sim.cluster.disks
        older, newer = shelf.instances
        shelf.store.put("old", b"x")
        with pytest.raises(StoreRefused, match="is not waiting for a replica"):
            give_up_replicas(shelf.store)
        shelf.stop([older])
        shelf.store.put("new", b"x")
        shelf.stop([newer])
        if not has_older_replica:
            disks[older.name] = Disk()
        shelf.start([older])
        with pytest.raises(StoreUnavailable, match="palm store kv give-up"):
            sim.client(timeout=12).store("kv").list()
        assert shelf.logged("`palm store kv give-up`")

        give_up_replicas(shelf.store)
        assert shelf.store.list() == ["old"] * has_older_replica
        shelf.start([newer])
        [(path, kept)] = disks[newer.name].replaced.items()
        assert b"knew" in kept.data and shelf.logged(f"is kept in {path}")
