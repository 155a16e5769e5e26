"""The roll call of `palm secure revoke`, in the simulator. `tests/process/test_secure.py` has the real command."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from palm import RegisteredServer
from palm.client.client import Client
from palm.errors import BadRequest, WaitTimeout
from palm.ports.registry import Record
from palm.runtime.security.revocation import roll_call
from palm.runtime.security.secure_mode import secure
from palm.sim.registry.client import RegistrySettings
from palm.sim.registry.server import PASSWORD, USER
from palm.testing.simulate import Simulation

S = 1_000_000_000


class Echo(RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        return payload


class Harness:
    """A secure cluster in which `ann` runs a client and the first instance, and another user runs the rest."""

    def __init__(self, sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sim = sim
        sim.cluster.can_be_secure = True
        sim.cluster.registry.enable_auth(300 * S)
        assert sim.cluster.registry.auth is not None
        self._auth = sim.cluster.registry.auth
        self._auth.add_user("ann", "a", "/palm/")
        monkeypatch.setattr(sim.cluster, "_credentials", RegistrySettings(user="ann", password="a"))
        sim.serve(Echo, name="annex")
        self.ann = sim.client()
        self.ann.call("annex.echo", b"")
        monkeypatch.setattr(sim.cluster, "_credentials", RegistrySettings(user=USER, password=PASSWORD))
        sim.serve(Echo, name="echo", instances=2)
        self.admin, self.other = sim.client(), sim.client()
        self.other.call("echo.echo", b"")
        self.admin.operate(partial(secure, timeout_ns=30 * S))
        sim.run(3)

    def revoke_ann(self) -> list[Record]:
        self._auth.add_user("ann", "a", "/nowhere/")
        return self.admin.operate(lambda engine: roll_call(engine.host, "palm", 3 * S))


@pytest.fixture(params=[3, 41])
def harness(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Harness]:
    with Simulation(seed=request.param) as sim:
        yield Harness(sim, monkeypatch)


def leases_of(client: Client) -> int:
    return client.connect().registration.registrations


def test_only_the_revoked_users_processes_are_removed_and_they_stay_out(harness: Harness) -> None:
    assert harness.ann.call("echo.echo", b"before") == b"before"
    removed = harness.revoke_ann()
    assert [record.key.split("/")[3] for record in removed] == ["instances", "operators"]
    harness.sim.run(20)
    with pytest.raises(WaitTimeout, match="revoked"):
        harness.ann.call("echo.echo", b"after", timeout=5)
    assert harness.other.call("echo.echo", b"after") == b"after" and leases_of(harness.other) == 1
    assert [instance.server for instance in harness.admin.instances()] == ["echo", "echo"]


def test_a_legitimate_process_that_misses_the_roll_call_returns(harness: Harness) -> None:
    """The client ignores the roll call, and loses its lease."""
    membership = harness.other.connect().membership
    assert membership is not None
    membership._on_roll_call = lambda: None
    assert len(harness.revoke_ann()) == 3
    assert harness.other.call("echo.echo", b"after", timeout=30) == b"after" and leases_of(harness.other) == 2


def test_a_record_without_a_lease_is_removed_too(harness: Harness) -> None:
    key = "/palm/palm/operators/left-behind"
    harness.ann.operate(lambda engine: engine.host.registry.put(key, b"{}"))
    assert key in [record.key for record in harness.revoke_ann()]
    assert not harness.admin.operate(lambda engine: engine.host.registry.get(key)).records


def test_an_open_cluster_has_no_members_to_revoke() -> None:
    with Simulation(seed=1) as sim, pytest.raises(BadRequest, match="palm secure on"):
        sim.client().operate(lambda engine: roll_call(engine.host, "palm", S))
