"""The default state of instances on a network: they admit only members, and roles are off."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import pytest

import palm
from palm.core.message import Peer
from palm.errors import BadRequest, PalmError
from palm.runtime.security import membership
from palm.runtime.security.secure_listener import SecuritySettings
from palm.runtime.security.secure_mode import disable_security, secure, security
from palm.runtime.security.start_check import RolesAreOff
from palm.testing.simulate import Simulation
from palm.wire.record import client_key
from palm.wire.secure_record import SeenState, encode_state, secure_key

TIMEOUT_NS = 30_000_000_000
ON, OFF = partial(secure, timeout_ns=TIMEOUT_NS), partial(disable_security, timeout_ns=TIMEOUT_NS)
EXPOSED = SecuritySettings(is_exposed=True, requires_roles=True)
STRANGER = Peer("stranger-0000000")


class Echo(palm.RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        return payload

    def keep(self, payload: bytes) -> bytes:
        self.store.put("key", payload)
        return payload


class Ledger(palm.RegisteredServer):
    @palm.function(callers=["billing"])
    def pay(self, payload: bytes) -> bytes:
        return payload


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with Simulation(seed=3, can_be_secure=True) as made:
        made.cluster.security = EXPOSED
        made.serve(Echo, name="echo")
        yield made


def admits(sim: Simulation, peer: Peer, instance: str = "echo[0]") -> bool:
    listening = sim.instance(instance).host.transport.listening
    return listening.admits(peer, listening.address)


def test_stranger_is_admitted_only_after_secure_off(sim: Simulation) -> None:
    client = sim.client()
    assert client.call("echo.echo", b"x") == b"x" and not admits(sim, STRANGER)
    assert not client.operate(lambda engine: engine.host.registry.get(secure_key("palm"))).records
    client.operate(OFF)
    sim.scale("echo", 2)
    sim.run(3)
    assert admits(sim, STRANGER) and admits(sim, STRANGER, "echo[1]") and client.call("echo.echo", b"x") == b"x"


def test_open_instances_are_used_and_a_failed_switch_opens_nothing(sim: Simulation) -> None:
    sim.cluster.can_be_secure = False
    sim.serve(Echo, name="keyless")
    sim.cluster.can_be_secure = True
    client = sim.client()
    assert client.call("keyless.echo", b"x") == b"x"
    with pytest.raises(BadRequest, match="did not switch"):
        client.operate(partial(secure, timeout_ns=2_000_000_000))
    client.operate(lambda engine: engine.host.registry.put(secure_key("palm"), encode_state("open", is_undo=True)))
    sim.scale("echo", 2)
    sim.run(3)
    assert len(client.operate(security).guarded) == 2


@pytest.mark.parametrize("idle_s", [10, 300])
def test_client_that_alone_loses_the_registry_keeps_working(sim: Simulation, idle_s: float) -> None:
    client = sim.client(host="edge")
    client.call("echo.echo", b"before")
    sim.cut("edge <-> registry")
    sim.run(idle_s)
    assert client.call("echo.echo", b"after", timeout=5) == b"after"


def test_former_members_that_are_active_outlast_those_that_have_exited(sim: Simulation, monkeypatch) -> None:
    monkeypatch.setattr(membership, "MAX_FORMER_MEMBERS", 2)
    client, peers = sim.client(), [Peer(f"former-{number:09}") for number in range(4)]
    for peer in peers:
        key = client_key("palm", peer)
        client.operate(lambda engine, key=key: engine.host.registry.put(key, b""))
        client.operate(lambda engine, key=key: engine.host.registry.delete(key))
        sim.run(1)
        assert admits(sim, peers[0])
    assert [admits(sim, peer) for peer in peers] == [True, False, False, True]


REQUESTS: dict[str, Callable[[palm.Client], object]] = {
    "call": lambda client: client.call("echo.echo", b"x", timeout=3),
    "call with a deadline": lambda client: client.call("echo.echo", b"x", deadline=3),
    "job": lambda client: list(client.map([b"x"], "echo.echo", timeout=3)),
    "long job": lambda client: list(client.map([b"x"], "echo.echo", timeout=200)),
    "job with a deadline": lambda client: list(client.submit(client.job([b"x"], "echo.echo", deadline=3))),
    "at most once": lambda client: list(client.submit(client.job([b"x"], "echo.echo", at_most_once=True))),
    "read": lambda client: client.store("echo").get("key"),
    "write": lambda client: client.store("echo").put("key", b"x"),
}


@pytest.mark.parametrize("after_s", [4.5, 20])
@pytest.mark.parametrize("request_name", REQUESTS)
def test_with_roles_the_errors_name_the_lost_registration(sim: Simulation, request_name: str, after_s: float) -> None:
    client = sim.client(host="edge")
    client.operate(ON)
    client.call("echo.keep", b"before")
    sim.cut("edge <-> registry")
    sim.run(after_s)
    with pytest.raises(PalmError, match="this client has lost its registration") as raised:
        while sim.now < 60:
            REQUESTS[request_name](client)
            sim.run(0.25)
    assert str(raised.value).count("lost its registration") == 1


def test_client_that_missed_the_switch_claims_its_role_when_it_returns(sim: Simulation) -> None:
    client = sim.client(host="edge")
    client.call("echo.echo", b"before")
    sim.cut("edge <-> registry", 20)
    sim.client().operate(ON)
    sim.run(40)
    assert client.connect().operates and client.store("echo").get("key") is None


def test_roles_apply_only_once_the_clients_have_claimed_them(sim: Simulation) -> None:
    """Encrypted instances have nothing to switch, so they alone would not make the command wait."""
    slow = sim.client(host="edge")
    slow.call("echo.echo", b"before")
    sim.freeze(slow, 1)
    sim.client().operate(ON)
    assert slow.connect().operates


@pytest.mark.parametrize("record", [None, "open", "on"])
def test_inherited_roles_outlast_a_missing_or_older_record(sim: Simulation, record) -> None:
    client = sim.client()
    if record is not None:
        client.operate(lambda engine: engine.host.registry.put(secure_key("palm"), encode_state(record)))
    seen: list[SeenState] = []
    sim.cluster.security = SecuritySettings(inherited=SeenState("on", 1000), on_seen=seen.append)
    sim.serve(Echo, name="first")
    sim.run(1)
    sim.cluster.security = SecuritySettings(inherited=seen[-1])
    sim.serve(Echo, name="second")
    sim.run(1)
    assert not admits(sim, STRANGER, "first[0]") and not admits(sim, STRANGER, "second[0]")
    client.operate(OFF)
    assert admits(sim, STRANGER, "first[0]") and admits(sim, STRANGER, "second[0]") and seen[-1].state != "on"


@pytest.mark.parametrize(
    ("has_users", "choice", "is_replacement", "outcome"),
    [
        (True, None, False, "refused"),
        (True, None, True, "warned"),
        (True, OFF, False, "warned"),
        (True, ON, False, "enforced"),
        (False, None, False, "warned"),
        (False, ON, False, "warned"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*failed to start")
@pytest.mark.parametrize("is_exposed", [False, True])
def test_callers_is_never_silently_void(
    is_exposed: bool, has_users: bool, choice, is_replacement: bool, outcome: str
) -> None:
    with Simulation(can_be_secure=True, registry={"auth": {"token": 300}} if has_users else {}) as sim:
        sim.cluster.security = SecuritySettings(is_exposed=is_exposed, requires_roles=not is_replacement)
        if choice is not None:
            sim.client().operate(choice)
        sim.serve(Ledger, name="ledger")
        sim.run(2)
        ledger = sim.instance("ledger[0]")
        assert isinstance(ledger.refused, RolesAreOff) == (outcome == "refused")
        text = str(ledger.refused or ledger.serving.security_notices)
        assert ("`callers=` of pay has no effect" in text) == (outcome != "enforced")
