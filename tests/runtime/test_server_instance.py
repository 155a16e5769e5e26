"""The lifecycle of one instance, as seen by the registry and by operators."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from typing import ClassVar

import pytest

import palm
from palm import ButterflyServer, RegisteredServer, SinkServer, SourceServer
from palm.core.kinds import traits_of
from palm.core.message import Instance, Peer
from palm.errors import MessageFailed, StartFailed
from palm.runtime.instance_setup import InstanceSettings
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.functions import default_function_names, functions_of, hooks_of
from palm.runtime.user_code.lifecycle.hook_runner import ON_STOP_TIMEOUT_NS
from palm.runtime.user_code.lifecycle.hooks import lifecycle_of
from palm.runtime.user_code.process_context import ProcessContext
from palm.sim.draws import Fixed
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Link
from palm.sim.user_code import sandbox
from palm.sim.world import World
from palm.testing import simulate
from palm.wire.etcd import (
    PutRequest,
    RangeRequest,
)
from palm.wire.record import client_key, decode_instance, encode_instance, instance_key, instances_prefix
from palm.wire.secure_record import encode_state, secure_key
from palm.wire.store import decode_store, store_key
from tests.core.nodes import published
from tests.support.kernels import run_to_end


class Echo(RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        return payload


class Sorts(SourceServer):
    outputs: ClassVar = {"sort": ["even", "odd"], "other": ["one"]}

    def sort(self, payload: bytes) -> bytes:
        return payload


class InOrder(SinkServer):
    join = "order"

    @palm.function(at_most_once=True)
    def keep(self, payload: bytes) -> bytes:
        return payload


class Busy(ButterflyServer):
    def alone(self, payload: bytes) -> bytes:
        time.sleep(1)
        return payload

    async def awaits(self, payload: bytes) -> bytes:
        await asyncio.sleep(1)
        return payload

    @palm.function(concurrency=4)
    def threads(self, payload: bytes) -> bytes:
        return self.alone(payload)

    @palm.function(batch=4)
    def together(self, payloads: list[bytes]) -> list[bytes]:
        time.sleep(1)
        return payloads


class Parallel(ButterflyServer):
    max_payload_bytes = 1000

    def __init__(self) -> None:
        self.terms: list[int] = []

    def nap(self, payload: bytes) -> bytes:
        time.sleep(float(payload))
        return payload

    def many(self, payload: bytes) -> Iterator[bytes]:
        yield from [b"x" * 400] * int(payload)

    def on_term(self, term: int) -> None:
        self.terms.append(term)


class Scene:
    """A world whose registry is 20 ms away."""

    def __init__(self) -> None:
        self.world = World(7)
        self.world.network.link(Ends("*", "*"), Link(Fixed(20_000_000)))
        self._registry = self.world.host("looks").registry

    def serve(self, server: object, name: str = "a") -> RunningInstance:
        one = RunningInstance(self, server, name)
        run_to_end(self.world.kernel, one.serving.start())
        self.run(1)
        return one

    def run(self, seconds: float) -> None:
        with sandbox.installed():
            self.world.kernel.run(self.world.kernel.now + round(seconds * NANOSECONDS))

    def write(self, key: str, value: bytes) -> None:
        """Write a key directly, which works even while the registry is down."""
        self.world.registry.etcd.call(PutRequest(key=key.encode(), value=value), self.world.kernel.now)

    @property
    def records(self) -> list[Instance | None]:
        listing = run_to_end(self.world.kernel, self._registry.get(instances_prefix("palm")))
        return [decode_instance(record.key, record.value) for record in listing.records]


class RunningInstance:
    """An instance and its log output."""

    def __init__(self, scene: Scene, server: object, name: str) -> None:
        self.logged, self.warned = list[str](), list[str]()
        self.host = host = scene.world.host(name)
        self.context = ProcessContext("one", lambda name: pytest.fail("nobody calls a server"))
        self.serving = ServerInstance(
            host,
            "one",
            functions_of(server, default_function_names(server)),
            InstanceSettings(traits=traits_of(server)),
            log=self.logged.append,
            warn=self.warned.append,
            lifecycle=lifecycle_of(server),
            hooks=hooks_of(server),
            context=self.context,
            guarded_transport=host.transport,
        )


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (Echo, ("keeper", "", (), ())),
        (Sorts, ("keeper", "", (), (("sort", ("even", "odd")),))),
        (InOrder, ("keeper", "order", ("keep",), ())),
        (Parallel, ("alone", "", (), ())),
    ],
)
def test_record_has_what_clients_need(kind: Callable[[], object], expected: tuple[object, ...]) -> None:
    """It lists the role, join mode, at-most-once functions and named outputs."""
    scene = Scene()
    scene.serve(kind())
    [record] = scene.records
    assert record is not None and (record.role, record.join, record.once, record.outputs) == expected


@pytest.mark.parametrize(
    ("takes_s", "warns"),
    [(0, []), (5, ["on_stop raised: "]), (1000, ["on_stop is still running after 10 s: stopping one anyway"])],
)
def test_on_stop_runs_last_and_does_not_block_shutdown(takes_s: int, warns: list[str]) -> None:
    """Its errors are printed, and also appear in the instance's log."""

    class Stops(Echo):
        def on_stop(self) -> None:
            time.sleep(takes_s)
            if takes_s:
                raise ValueError("no disk")

    scene = Scene()
    one = scene.serve(Stops())
    begin = scene.world.kernel.now
    assert one.logged[0].startswith("store of one is led by this instance, term ")
    with sandbox.installed():
        assert run_to_end(scene.world.kernel, one.serving.drain())
        elapsed_ns = scene.world.kernel.now - begin
        assert (
            min(takes_s * NANOSECONDS, ON_STOP_TIMEOUT_NS)
            <= elapsed_ns
            < min(takes_s * NANOSECONDS, ON_STOP_TIMEOUT_NS) + NANOSECONDS
        )
        assert [line.startswith(warn) for line, warn in zip(one.warned, warns, strict=True)] == [True] * len(warns)
        assert [line.text for line in one.serving.ring.query(level=logging.WARNING)] == one.warned
        run_to_end(scene.world.kernel, one.serving.aclose())
    assert scene.records == [] and one.serving.driver.is_closed


class Shared:
    """A fake `palm.runtime.user_code.process_context.SharedResources`."""

    def __init__(self, context: ProcessContext) -> None:
        self.is_stopped = False

    def stop(self, stopped: Callable[[], None]) -> None:
        self.is_stopped = True
        stopped()


def test_closed_instance_leaves_nothing_behind() -> None:
    """Even without a drain, no record, shared resource or task remains."""
    scene = Scene()
    scene.write(secure_key("palm"), encode_state("on"))
    one = scene.serve(Parallel())
    shared = one.context.get_or_create(Shared, Shared)
    one.logged.clear()
    run_to_end(scene.world.kernel, one.serving.aclose())
    scene.run(60)
    assert scene.records == [] and shared.is_stopped and one.logged == one.warned == [] and not one.host._tasks


def test_instance_that_cannot_start_reports_why() -> None:
    class FailingStart(Echo):
        def on_start(self) -> None:
            raise ValueError("no model")

    one = RunningInstance(scene := Scene(), FailingStart(), "a")
    with pytest.raises(StartFailed, match="one does not start: on_start raised ValueError: no model"):
        run_to_end(scene.world.kernel, one.serving.start())
    assert one.logged[0].startswith("on_start raised: ") and scene.records == []


def test_failed_start_shows_a_message_of_several_lines() -> None:
    """The last line of pydantic's errors is only a link."""

    class Unconfigured(Echo):
        def on_start(self) -> None:
            raise ValueError("1 error\nbank_url\n  Field required") from KeyError("BANK_URL")

    one = RunningInstance(scene := Scene(), Unconfigured(), "a")
    with pytest.raises(StartFailed, match=r"on_start raised ValueError: 1 error bank_url Field required \(.*line"):
        run_to_end(scene.world.kernel, one.serving.start())


def test_leader_that_workers_cannot_reach_steps_down() -> None:
    """It can still reach the registry."""
    with simulate(Parallel, name="crew", instances=3, seed=1) as sim:
        client = sim.client()
        sim.run(3)
        leader, *workers = sorted(client.instances(), key=lambda one: one.role)
        for worker in workers:
            sim.cut(f"{leader.host} <-> {worker.host}")
        serving = sim.instance(leader.host).serving
        sim.run(12)
        assert serving is not None and serving.ring.query(text="needs a new leader")
        assert [one.peer for one in client.instances() if one.role == "leader"] != [leader.peer]


def test_leader_is_notified_of_each_term_once() -> None:
    """Other instances joining do not repeat the notification. Each term is logged."""
    scene, server = Scene(), Parallel()
    leader = scene.serve(server)
    scene.serve(Parallel(), "b")
    scene.run(5)
    [term] = server.terms
    assert leader.logged == [f"one is led by this instance, term {term}"]
    assert [line.text for line in leader.serving.ring.query(level=logging.INFO)] == leader.logged
    assert {one.role for one in scene.records if one is not None} == {"leader", "worker"}


def test_leader_finds_new_instances_after_the_registry_loses_its_data() -> None:
    """Its watch would miss them if the registry has reached the same revision again. A secure cluster also admits
    them.
    """
    scene = Scene()
    scene.write(secure_key("palm"), encode_state("securing"))
    leader, caller = scene.serve(Parallel()), Peer("2" * 32)
    scene.world.registry.lose_data()
    newcomer = published(
        server="one", peer=Peer("1" * 32), address="sim://b:1", functions=("nap",), kind="ButterflyServer"
    )
    scene.write(instance_key("palm", "one", newcomer.peer), encode_instance(newcomer))
    scene.write(client_key("palm", caller), b"x")
    for _ in range(50):
        scene.write("/other", b"")
    scene.world.registry.up()
    scene.run(5)
    assert newcomer.peer in leader.serving.directory.view["one"]
    assert leader.serving.secure_listener.membership.may_join(caller)


def test_store_on_disk_survives_loss_of_registry_data() -> None:
    """The next term is higher, although only the disk remembers the last one."""
    with simulate(Echo, name="one", durable=True, seed=1) as sim:
        for _ in range(50):
            sim.cluster.registry.etcd.call(PutRequest(key=b"/other", value=b""), sim.cluster.world.kernel.now)
        sim.run(2)
        store = sim.client().store("one")
        store.set(b"x", "a")
        [before] = sim.client().instances()
        sim.crash("one[0]")
        sim.cluster.registry.lose_data()
        sim.cluster.registry.up()
        sim.restart("one[0]")
        assert store.get("a") == b"x"
        [after] = sim.client().instances()
        assert before.term < after.term


@pytest.mark.parametrize(("function", "most_s"), [("alone", 4), ("awaits", 2), ("threads", 2), ("together", 2)])
def test_busy_worker_accepts_more_if_its_function_is_concurrent(function: str, most_s: int) -> None:
    """This applies to coroutines, threads and batches. Otherwise queued messages stay available to the other worker."""
    with simulate(Busy, name="busy", functions=[function], instances=3, seed=1) as sim:
        sim.run(3)
        began = sim.now
        assert len(list(sim.client().map([b""] * 8, f"busy.{function}"))) == 8
        assert sim.now - began < most_s + 0.5


def test_no_write_is_acknowledged_after_the_store_is_marked_closed() -> None:
    """The write waits for the next server, because it would be lost here."""
    with simulate(Echo, name="one", seed=1) as sim:
        sim.link("* <-> registry", Link(Fixed(20_000_000)))
        etcd, store = sim.cluster.registry.etcd, sim.client(timeout=60).store("one")
        store.set(b"x", "a")
        sim.drain("one[0]")
        sim.at(sim.now + 3, lambda: sim.restart("one[0]"))
        draining = sim.instance("one[0]").serving
        while sim.instance("one[0]").serving is draining:
            store.set(b"x", "a")
            [record] = etcd.call(RangeRequest(key=store_key("palm", "one").encode()), sim.cluster.world.kernel.now).kvs
            expected = decode_store(record.value)
            assert expected is not None and not expected.closed


def test_results_of_a_worker_message_must_fit_one_frame() -> None:
    """They travel to the leader together."""
    with simulate(Parallel, name="crew", seed=1) as sim:
        assert len(list(sim.client().map([b"2"], "crew.many"))) == 2
        with pytest.raises(MessageFailed, match="produced more than 1000 bytes for one message"):
            sim.client().call("crew.many", b"3")


def test_draining_leader_gives_its_workers_half_a_second() -> None:
    """A non-draining instance then takes over, even if workers are still busy."""
    with simulate(Parallel, name="crew", instances=3, seed=1) as sim:
        client = sim.client()
        sim.run(3)
        results = client.submit(client.job([b"3"] * 3, "crew.nap"))
        sim.run(1)
        leader, staying, going = sorted(client.instances(), key=lambda one: one.role)
        sim.drain(going.host)
        sim.drain(leader.host)
        sim.run(0.4)
        assert [(one.peer, one.draining) for one in client.instances() if one.role == "leader"] == [(leader.peer, True)]
        sim.run(0.4)
        assert [one.peer for one in client.instances() if one.term] == [staying.peer]
        assert list(results) == [b"3"] * 3
