"""Aspects of a simulated secure cluster that `scenarios/secure` does not cover."""

from __future__ import annotations

from functools import partial
from typing import Iterator

import pytest

import palm
from palm import RegisteredServer
from palm.errors import AuthRefused, BadRequest, Forbidden, JobCancelled, MessageFailed, PalmError
from palm.runtime.client.cancelling import cancel_job
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.observer import observe
from palm.runtime.client.survey import recent_logs
from palm.runtime.security.secure_mode import disable_security, secure, security
from palm.sim.registry.client import RegistrySettings
from palm.sim.registry.server import PASSWORD, USER
from palm.testing.simulate import Simulation
from palm.wire.monitoring import CancelJob, encode_monitoring
from palm.wire.record import client_key, kind_key
from palm.wire.secure_record import MemberRecord, secure_key

SEEDS = [3, 41]
TIMEOUT_NS = 30_000_000_000


class Echo(RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        return payload

    def fail(self, payload: bytes) -> bytes:
        raise ValueError("a secret")

    @palm.function(callers=["shop"])
    def pay(self, payload: bytes) -> bytes:
        return payload


@pytest.fixture(params=SEEDS)
def sim(request: pytest.FixtureRequest) -> Iterator[Simulation]:
    """Two instances that can be made secure."""
    with Simulation(seed=request.param) as made:
        made.cluster.can_be_secure = True
        made.serve(Echo, name="echo", instances=2, service_s=0.002)
        yield made


async def forget(engine: ClientEngine) -> int:
    return await engine.host.registry.delete(secure_key("palm"))


async def registered_kind(engine: ClientEngine) -> list[bytes]:
    return [record.value for record in (await engine.host.registry.get(kind_key("palm", "echo"))).records]


async def move_record_to_clients(engine: ClientEngine) -> bool:
    return await engine.registration.move(client_key("palm", engine.host.transport.peer))


def test_restricted_function_runs_only_for_named_callers_and_operators(sim: Simulation) -> None:
    """Other callers are told why."""
    operator, client = sim.client(), sim.client()
    operator.operate(partial(secure, timeout_ns=TIMEOUT_NS))
    assert operator.call("echo.pay", b"x") == client.call("echo.pay", b"x") == b"x", "all are operators here"
    assert client.operate(move_record_to_clients)
    sim.run(1)
    assert client.call("echo.echo", b"x") == b"x"
    with pytest.raises(Forbidden, match="may not call echo.pay: it is restricted to operators and shop, echo"):
        client.call("echo.pay", b"x")
    with pytest.raises(PalmError, match="this client may not call echo._store"):
        client.store("echo").get("a")

    with pytest.raises(MessageFailed, match="a secret"):
        operator.call("echo.fail", b"x")
    errors = {
        one: {counts.error for each in one.survey() for counts in each.functions or ()} for one in (operator, client)
    }
    assert any("a secret" in error for error in errors[operator]) and errors[client] == {""}, (
        "only operators may read errors"
    )


def test_only_operators_cancel_jobs_and_read_tracebacks(sim: Simulation) -> None:
    """The instance enforces it, whatever the requesting client checks."""
    operator, client, owner = sim.client(), sim.client(), sim.client()
    operator.operate(partial(secure, timeout_ns=TIMEOUT_NS))
    assert client.operate(move_record_to_clients)
    assert list(owner.map([b"x"] * 50, "echo.fail", errors="skip")) == []  # enough for both instances to log an error
    waiting = owner.submit(owner.job([b""], "nobody.f"))
    sim.run(8)
    seen = {member: member.operate(observe) for member in (operator, client)}
    tracebacks = {
        one: str([status.report.functions for status in seen[one].instances if status.report]) for one in seen
    }
    assert "a secret" in tracebacks[operator] and "a secret" not in tracebacks[client]
    [job] = seen[client].jobs()
    relay = seen[client].clients[job.client].relay
    assert relay is not None
    assert operator.operate(partial(recent_logs, peer=relay, count=10))
    assert client.operate(partial(recent_logs, peer=relay, count=10)) == []

    with pytest.raises(BadRequest, match="only operators may cancel jobs"):
        client.operate(partial(cancel_job, job_id=job.id))
    client.connect().host.transport.send(relay, encode_monitoring(CancelJob(job.client, job.job.number)))
    sim.run(2)
    operator.operate(partial(cancel_job, job_id=job.id))  # raises if the job is gone already
    with pytest.raises(JobCancelled):
        list(waiting)


def test_jobs_of_all_members_are_listed(sim: Simulation) -> None:
    """This includes operators, whose records have their own prefix."""
    operator = sim.client()
    operator.operate(partial(secure, timeout_ns=TIMEOUT_NS))
    waiting = operator.submit(operator.job([b""], "nobody.f"))
    sim.run(8)
    assert operator.connect().operates
    assert [job.job.waits for job in sim.client().running_jobs()] == ["no live instance of nobody"]
    waiting.close()


def test_cluster_with_an_instance_without_keys_stays_open(sim: Simulation) -> None:
    """The error names the instance without keys, and calls keep working."""
    sim.cluster.can_be_secure = False
    sim.serve(Echo, name="keyless")
    admin, other = sim.client(), sim.client()
    with pytest.raises(BadRequest, match=r"1 of its instances did not switch.*keyless .* try again"):
        admin.operate(partial(secure, timeout_ns=2_000_000_000))
    assert (now := admin.operate(security)).state == "open" and len(now.open) == 3
    assert other.call("keyless.echo", b"x") == other.call("echo.echo", b"x") == b"x"


def test_losing_the_secure_record_opens_nothing(sim: Simulation) -> None:
    """Listeners stay guarded, and `off` still opens them."""
    admin = sim.client()
    for _ in range(2):
        sim.client().call("echo.echo", b"before")
    began = sim.now
    made = admin.operate(partial(secure, timeout_ns=TIMEOUT_NS))
    assert made.members == {MemberRecord("operators"): 2} and not made.open and sim.now - began < 10
    assert admin.operate(registered_kind) == [b"secure RegisteredServer"], "a keyless process must not be able to join"
    sim.run(3)
    assert [one.host and one.host.transport.listening.previous for one in sim.cluster.instances["echo"]] == [None, None]
    assert admin.operate(forget) == 1
    sim.run(5)
    assert len(admin.operate(security).guarded) == 2
    assert sim.client().call("echo.echo", b"member") == b"member"
    assert len(admin.operate(partial(disable_security, timeout_ns=TIMEOUT_NS)).open) == 2


@pytest.mark.parametrize("seed", SEEDS)
def test_user_that_cannot_write_its_record_is_not_a_member(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets an error at once, and others are unaffected. Callers can only call, while operators can also drain."""
    with Simulation(seed=seed) as sim:
        cluster = sim.cluster
        cluster.can_be_secure = True
        cluster.registry.enable_auth(300 * 1_000_000_000)
        assert cluster.registry.auth is not None
        cluster.registry.auth.add_user("reader", "r", "/palm/", writes="/elsewhere/")
        cluster.registry.auth.add_user("caller", "c", "/palm/", writes="/palm/palm/clients/")

        def as_user(name: str, password: str) -> None:
            monkeypatch.setattr(cluster, "_credentials", RegistrySettings(user=name, password=password))

        as_user(USER, PASSWORD)
        sim.serve(Echo, name="echo", instances=2, service_s=0.002)
        operator = sim.client()
        operator.operate(partial(secure, timeout_ns=TIMEOUT_NS))
        as_user("caller", "c")
        caller = sim.client()
        assert caller.call("echo.echo", b"member") == b"member"
        with pytest.raises(BadRequest, match="only operators may drain"):
            caller.drain("echo")
        as_user("reader", "r")
        with pytest.raises(AuthRefused, match="permission denied"):
            sim.client().call("echo.echo", b"stranger")
        assert caller.call("echo.echo", b"still") == b"still"
        assert [departure.left for departure in operator.drain("echo")] == [True, True]
