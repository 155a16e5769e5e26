"""How the etcd client divides the time of a call among endpoints, and what its errors say."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from palm.errors import RegistryUnavailable
from palm.ports.registry import Get, Put
from palm.runtime.etcd import records
from palm.runtime.etcd.attempts import Attempts, explain
from palm.runtime.etcd.calls import Calls
from palm.runtime.etcd.connection import ClientSettings
from palm.runtime.etcd.failures import CONNECTION_REFUSED, TIMED_OUT, Failure, classify
from palm.sim.world import World
from palm.wire import etcd as wire
from tests.support.kernels import run_to_end

DENIED = classify("PERMISSION_DENIED", "etcdserver: permission denied")


def attempts_of(members: int, total_s: float) -> list[tuple[str, float, float]]:
    """Return the endpoint, the timeout and the start of each attempt of a call that every endpoint refuses."""
    world = World(1)
    tried: list[tuple[str, float, float]] = []

    @dataclass
    class Refusing:
        name: str
        is_connected = False

        async def call(self, method: object, request: object, token: str, timeout_ns: int) -> Failure:
            tried.append((self.name, timeout_ns / 1e9, world.kernel.now / 1e9))
            return CONNECTION_REFUSED

    dial: Any = Refusing
    scheduler = world.host("client").registry.calls.scheduler
    calls = Calls([f"member-{n}" for n in range(members)], dial, scheduler, ClientSettings(timeout_s=total_s))
    with pytest.raises(RegistryUnavailable):
        run_to_end(world.kernel, calls.send(wire.LEASE_KEEP_ALIVE, wire.LeaseKeepAliveRequest()))
    return tried


@pytest.mark.parametrize(("members", "total_s", "share_s"), [(3, 0.5, 0.25), (2, 0.75, 0.375), (3, 1.25, 0.5)])
def test_one_member_gets_at_most_half_of_the_timeout(members: int, total_s: float, share_s: float) -> None:
    """A silent member must not use up the time of a lease renewal, however short that is."""
    tried = attempts_of(members, total_s)
    assert tried[0][1] == pytest.approx(share_s)
    assert len({endpoint for endpoint, _, _ in tried}) == members


def test_single_member_gets_the_whole_timeout() -> None:
    assert attempts_of(1, 0.75)[0][1] == pytest.approx(0.75)


def test_no_pause_exceeds_a_fifth_of_the_timeout() -> None:
    """A renewal with 1.25 s must not sleep for a second during an election."""
    rounds = [moment for _, _, moment in attempts_of(3, 1.25)][::3]
    assert len(rounds) >= 5, f"{len(rounds)} rounds in 1.25 s: {rounds}"


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(("operation", "is_write"), [("Range", False), ("Txn", True)])
def test_only_a_write_may_have_been_applied(operation: str, is_write: bool, is_connected: bool) -> None:
    attempts = Attempts(operation, 5, lambda: 0)
    attempts.record_failure("db:2379", TIMED_OUT, is_connected=is_connected)
    assert (" may have " in str(attempts.deadline_error(ClientSettings()))) == is_write


@pytest.mark.parametrize(("operation", "cause"), [("Range", "bring the others back"), ("Txn", "may have been applied")])
def test_last_attempt_that_the_deadline_cuts_short_hides_no_cause(operation, cause) -> None:
    now = 0
    attempts = Attempts(operation, 5, lambda: now)
    attempts.record_failure("db:2379", classify("UNAVAILABLE", "etcdserver: no leader"), is_connected=True)
    now = 5
    attempts.record_failure("db:2379", TIMED_OUT, is_connected=True)
    assert cause in str(attempts.deadline_error(ClientSettings()))


@pytest.mark.parametrize(
    ("key", "needed"),
    [
        ("/palm/shop/clients/abc", "the role palm-shop-call;"),
        ("/palm/shop/operators/abc", "the role palm-shop-operate;"),
        ("/palm/shop/instances/orders/abc", "the role palm-shop-serve-orders;"),
        ("/palm/shop/callers/orders/abc", "the role palm-shop-serve-orders;"),
        *[(f"/palm/shop/{kind}/orders", "the role palm-shop-serve-orders;") for kind in ("kinds", "leaders", "stores")],
        ("/palm/shop/secure", "--user root"),
        ("/elsewhere", "may not write '/elsewhere'"),
    ],
)
def test_a_denied_write_names_the_least_role_that_allows_it(key: str, needed: str) -> None:
    put = Put(key=key, value=b"")
    assert needed in explain(DENIED, records.put_request(put))
    assert needed in explain(DENIED, wire.DeleteRangeRequest(key=key.encode()))
    assert needed in explain(DENIED, records.txn_request([], [Get(key="/other"), put], []))


def test_a_denied_read_names_the_roles_of_its_namespace() -> None:
    for request in (wire.RangeRequest(key=b"/palm/shop/secure"), wire.WatchCreateRequest(key=b"/palm/shop/")):
        assert "palm-shop-call, palm-shop-serve-SERVER or palm-shop-operate" in explain(DENIED, request)
