"""A client's engine on a simulated network and registry, without a caller: its notifications and warnings."""

from __future__ import annotations

from typing import Any

from palm.core.effect import Deliver
from palm.core.event import JobSpec
from palm.core.route import parse_route
from palm.errors import PalmError
from palm.runtime.client.engine import ClientEngine
from palm.sim.registry.client import RegistrySettings
from palm.sim.registry.server import PASSWORD, USER
from palm.wire.record import instance_key
from palm.wire.secure_record import caller_key, encode_state, secure_key
from tests.runtime.test_directory_and_registration import ONE, S, Scene, instance_of


class Sink:
    """A sink that offers one message, and closes its job at the first notification named `last`."""

    def __init__(self, engine: ClientEngine, last: str = "") -> None:
        self.engine, self.last = engine, last
        self.notifications = list[str]()
        self.number = engine.new_number()
        engine.open(self.number, self, JobSpec(route=parse_route("one.f"), window=1, window_bytes=1000))

    def on_notification(self, notification: str) -> None:
        self.notifications.append(notification)
        if notification == self.last:
            self.engine.close(self.number)

    def ready(self) -> None:
        self.on_notification("ready")

    def demand(self, count: int, until_bytes: int) -> None:
        self.on_notification("demand")
        self.engine.offer(self.number, [b"x"])

    def deliver(self, outcomes: Deliver) -> None:
        self.on_notification("deliver")

    def ended(self, error: PalmError | None) -> None:
        self.on_notification("ended")


def start(scene: Scene, **options: Any) -> ClientEngine:
    engine = ClientEngine(scene.near, **options)
    scene.do(engine.start())
    return engine


def test_waiting_client_is_warned_when_the_last_instance_leaves() -> None:
    """There is no warning if a replacement starts at once, no message is waiting, or the client is closing."""
    scene, warnings = Scene(), list[str]()
    engine = start(scene, warn=warnings.append)
    scene.put(ONE)
    scene.put(instance_of("one", 2))
    scene.put(instance_of("two", 1))
    scene.put(instance_of("two", 2))
    scene.put(instance_of("two", 3))
    engine.directory.follow("two")
    sink = Sink(engine)
    scene.run(1)
    assert sink.notifications == ["ready", "demand"] and (engine.instances_of("one"), engine.instances_of("two")) == (
        2,
        3,
    )
    for server, number in (("two", 1), ("two", 2), ("one", 1), ("one", 2)):
        assert not any("is left" in line for line in warnings)
        scene.do(scene.writer.registry.delete(instance_key("palm", server, instance_of(server, number).peer)))
        scene.run(4)
    [line] = [line for line in warnings if "is left" in line]
    assert line.startswith("no instance of one is left, and messages wait for the next one")
    warnings.clear()
    for _ in range(2):
        scene.put(ONE)
        scene.run(4)
        scene.do(scene.writer.registry.delete(instance_key("palm", "one", ONE.peer)))
        scene.run(1)
    scene.do(engine.aclose())
    scene.run(5)
    assert not any("is left" in line for line in warnings)


def test_caller_can_close_its_job_from_any_notification() -> None:
    """Later notifications are dropped, and no state of the job remains."""
    scene = Scene()
    engine = start(scene)
    scene.put(ONE)
    sink = Sink(engine, last="ready")
    scene.run(5)
    assert sink.notifications == ["ready"]
    assert engine.ledger(sink.number) is None and engine.emitted(sink.number) == 0
    assert not engine.forbids_repeats(sink.number) and not engine.reduces(sink.number)


def test_close_does_not_wait_for_a_server_that_was_never_reached() -> None:
    """The held frames could never be delivered."""
    scene = Scene()
    engine = start(scene)
    scene.put(ONE)
    sink = Sink(engine)
    scene.run(5)
    assert "its process is there" not in engine.describe(sink.number)
    began = scene.kernel.now
    scene.do(engine.aclose(linger_s=5))
    assert sink.notifications == ["ready", "demand", "deliver", "ended"] and scene.kernel.now - began < S


def test_client_in_a_secure_cluster_ignores_unencrypted_instances() -> None:
    """This starts as soon as the cluster becomes secure. A closed client stops following the state."""
    scene, warnings = Scene(), list[str]()
    engine = start(scene, warn=warnings.append, log=warnings.append, can_be_secure=True)
    scene.put(ONE)
    sink = Sink(engine)
    scene.run(1)
    assert sink.notifications == ["ready", "demand"] and engine.instances_of("one") == 1
    scene.do(scene.writer.registry.put(secure_key("palm"), encode_state("on")))
    scene.run(1)
    assert engine.instances_of("one") == 0 and any("is ignored: the cluster is secure" in line for line in warnings)
    scene.do(engine.aclose())
    warnings.clear()
    scene.run(5)
    assert warnings == []


def test_function_calls_with_the_identity_of_its_server() -> None:
    """This works in a secure cluster, whether it was secured before or after the server started. Deleting the record
    revokes access.
    """
    scene = Scene()
    scene.registry.enable_auth(300 * S)
    assert (auth := scene.registry.auth) is not None
    auth.add_user("front", "f", "/palm/", writes="/palm/palm/c")
    admin = scene.world.host("admin", registry=RegistrySettings(user=USER, password=PASSWORD)).registry
    engines = list[ClientEngine]()
    for name in ("before", "after"):
        host = scene.world.host(name, registry=RegistrySettings(user="front", password="f"))
        engines.append(ClientEngine(host, can_be_secure=True, on_behalf="front"))
        scene.do(engines[-1].start())
        scene.do(admin.put(secure_key("palm"), encode_state("securing")))
        scene.run(1)
    keys = [caller_key("palm", "front", one.host.transport.peer) for one in engines]
    assert [one.registration.key for one in engines] == keys
    assert {record.key for record in scene.do(admin.get("/palm/palm/c")).records} == {*keys}

    one = engines[0]
    assert scene.do(one.revocation()) == ""
    scene.do(admin.delete(keys[0]))
    assert f"its record {keys[0]} was deleted" in scene.do(one.revocation())
    auth.set_password("front", "another")
    assert "may have been revoked" in scene.do(one.revocation())
    scene.registry.down()
    assert scene.do(one.revocation()) == "", "nobody knows"
