"""The simulated registry under faults. tests/conformance covers its behaviour without them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from palm.errors import Compacted, Indefinite, LeaseLost, RegistryError, RegistryTimeout, RegistryUnavailable
from palm.ports.registry import Compare, Put, Revision, WatchEvent
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Lose
from palm.sim.world import World
from tests.support.kernels import run_to_end
from tests.support.partitions import heal, partition

S = NANOSECONDS


class Harness:
    """Two processes, `near` and `far`, and the registry that both use."""

    def __init__(self) -> None:
        self.world = World(7)
        self.kernel, self.network, self.server = self.world.kernel, self.world.network, self.world.registry
        self.near, self.far = self.world.host("near"), self.world.host("far")

    def do(self, coroutine: Any) -> Any:
        return run_to_end(self.kernel, coroutine, self.kernel.now + 1000 * S)

    def run(self, seconds: float) -> None:
        self.kernel.run(self.kernel.now + round(seconds * S))

    def at(self, seconds: float, action: Callable[[], Any]) -> None:
        """Schedule `action` for `seconds` from now."""
        self.kernel.call_at(self.kernel.now + round(seconds * S), lambda: action() and None)

    def error(self, awaitable: Awaitable[Any]) -> tuple[RegistryError, float]:
        """Return the error that `awaitable` raises, and the seconds that it took."""
        began = self.kernel.now
        with pytest.raises(RegistryError) as caught:
            self.do(awaitable)
        return caught.value, (self.kernel.now - began) / S

    def watch(self, after: int = 0) -> list[tuple[str, int, float]]:
        """Watch "/k" from `far`, and return a list that fills with (value, revision, time)."""
        seen: list[tuple[str, int, float]] = []

        def note(change: WatchEvent) -> None:
            record = change.record
            seen.append((record.value.decode(), record.mod_revision, self.kernel.now / S))

        async def follow() -> None:
            async for changes in self.far.registry.watch("/k", Revision(after)):
                for change in changes:
                    note(change)

        self.far.spawn(follow(), "follow")
        self.run(0.1)
        return seen


def test_down_registry_raises_unavailable_within_the_deadline() -> None:
    """Refused connections are retried until the deadline, and nothing is applied."""
    harness = Harness()
    harness.server.down()
    for call in (
        harness.near.registry.put("/k", b"v"),
        harness.near.registry.get("/k"),
        harness.near.registry.grant(5),
    ):
        error, seconds = harness.error(call)
        assert type(error) is RegistryUnavailable and "connection refused" in str(error) and 4.9 < seconds < 5.1
    error, seconds = harness.error(harness.near.registry.transact([], [Put(key="/k", value=b"v")]))
    assert type(error) is RegistryUnavailable and seconds < 5.1
    assert harness.server.etcd.revision == 1 and harness.server.hits["down"] > 10


def test_short_outage_is_invisible_to_callers() -> None:
    """A put and a transaction that start during it are applied afterwards."""
    harness = Harness()
    harness.server.down()
    harness.at(2.0, harness.server.up)
    harness.do(harness.near.registry.put("/k", b"1"))
    harness.server.down()
    harness.run(0.1)
    harness.at(2.0, harness.server.up)
    harness.do(harness.near.registry.transact([], [Put(key="/k", value=b"2")]))
    (record,) = harness.do(harness.near.registry.get("/k")).records
    assert record.value == b"2" and record.version == 2


@pytest.mark.parametrize("ends", [("near", "registry"), ("registry", "near"), ("near", "*")])
def test_cut_causes_a_timeout_for_connected_clients(ends: tuple[str, str]) -> None:
    """The client cannot tell what happened, so it gets `RegistryTimeout` at the deadline. Other clients continue."""
    harness = Harness()
    harness.do(harness.near.registry.put("/k", b"1"))
    rule = partition(harness.network, *ends)
    error, seconds = harness.error(harness.near.registry.put("/k", b"2"))
    assert type(error) is RegistryTimeout and 4.9 < seconds < 5.1 and rule.hits >= 1
    harness.do(harness.far.registry.put("/k", b"3"))
    heal(harness.network)
    harness.do(harness.near.registry.put("/k", b"4"))


def test_lost_response_repeats_a_put_and_makes_a_transaction_indefinite() -> None:
    """Only the return path is cut. The put gets two revisions, and the transaction is applied once."""
    harness = Harness()
    harness.do(harness.near.registry.get("/k"))
    rule = partition(harness.network, "registry", "near", both=False)
    harness.at(1.0, lambda: harness.network.remove_rule(rule))
    harness.do(harness.near.registry.put("/k", b"twice"))
    (record,) = harness.do(harness.near.registry.get("/k")).records
    assert record.version == 2
    partition(harness.network, "registry", "near", both=False)
    error, _ = harness.error(harness.near.registry.transact([], [Put(key="/t", value=b"once")]))
    heal(harness.network)
    assert type(error) is Indefinite
    assert [record.version for record in harness.do(harness.near.registry.get("/t")).records] == [1]


def test_unsure_applies_the_write_and_loses_its_response() -> None:
    """Only the next write is affected, and it is counted."""
    harness = Harness()
    harness.do(harness.near.registry.get("/k"))
    harness.server.lose_write_responses()
    guard = Compare(key="/k", target="version", value=0)
    error, _ = harness.error(harness.near.registry.transact([guard], [Put(key="/k", value=b"mine")]))
    assert type(error) is Indefinite and harness.server.hits == {"unsure": 1}
    assert not harness.do(harness.near.registry.transact([guard], [])).succeeded


def test_without_quorum_nothing_is_applied_and_no_lease_expires() -> None:
    """Under a new leader, each lease gets its full ttl again plus a second."""
    harness = Harness()
    lease = harness.do(harness.near.registry.grant(5))
    harness.do(harness.near.registry.put("/k", b"v", lease.id))
    harness.server.lose_quorum()
    error, _ = harness.error(harness.near.registry.get("/k"))
    assert isinstance(error, (RegistryTimeout, RegistryUnavailable)) and "no leader" in str(error)
    harness.run(60.0)
    harness.server.regain_quorum()
    harness.run(5.5)
    assert len(harness.do(harness.near.registry.get("/k")).records) == 1
    harness.run(1.0)
    assert len(harness.do(harness.near.registry.get("/k")).records) == 0


def test_restart_keeps_the_state_and_restarts_leases() -> None:
    """A key whose lease would have expired during the outage lasts one more ttl plus a second."""
    harness = Harness()
    lease = harness.do(harness.near.registry.grant(6))
    harness.do(harness.near.registry.put("/k", b"v", lease.id))
    harness.run(3.0)
    harness.server.down()
    harness.run(5.0)
    harness.server.up()
    harness.run(6.5)
    assert len(harness.do(harness.near.registry.get("/k")).records) == 1
    harness.run(1.0)
    assert len(harness.do(harness.near.registry.get("/k")).records) == 0


def test_requests_survive_a_leader_change() -> None:
    """Requests made during the election are answered after it."""
    harness = Harness()
    harness.server.lose_quorum()
    harness.at(1.5, harness.server.regain_quorum)
    began = harness.kernel.now
    harness.do(harness.near.registry.put("/k", b"v"))
    assert 1.4 < (harness.kernel.now - began) / S < 3.0


def test_renewal_times_out_after_a_quarter_of_the_ttl() -> None:
    """This leaves time for another attempt before the lease expires."""
    harness = Harness()
    lease = harness.do(harness.near.registry.grant(8))
    partition(harness.network, "near", "registry")
    error, seconds = harness.error(harness.near.registry.keep_alive(lease.id))
    assert type(error) is RegistryTimeout and 1.9 < seconds < 2.1


def test_expired_lease_is_lost() -> None:
    """`expire` ends one lease as if it had not been renewed."""
    harness = Harness()
    lease = harness.do(harness.near.registry.grant(5))
    harness.do(harness.near.registry.put("/k", b"v", lease.id))
    harness.server.expire(lease.id)
    assert not harness.do(harness.near.registry.get("/k")).records
    error, _ = harness.error(harness.near.registry.keep_alive(lease.id))
    assert type(error) is LeaseLost


@pytest.mark.parametrize("outage_s", [0.5, 3.0, 30.0])
@pytest.mark.parametrize("fault", ["cut", "one way", "down", "quorum", "drop", "lose"])
def test_watch_delivers_each_revision_once_under_faults(fault: str, outage_s: float) -> None:
    """Revisions arrive in order, within 5 s of the end of the fault."""
    harness = Harness()
    seen = harness.watch()
    begin: dict[str, Callable[[], Any]] = {
        "cut": lambda: partition(harness.network, "far", "registry"),
        "one way": lambda: partition(harness.network, "registry", "far", both=False),
        "down": harness.server.down,
        "quorum": harness.server.lose_quorum,
        "drop": harness.server.drop_watches,
        "lose": lambda: harness.network.add_rule(Ends("registry", "far"), Lose(0.3)),
    }
    end: dict[str, Callable[[], Any]] = {"down": harness.server.up, "quorum": harness.server.regain_quorum}
    revisions: list[int] = []

    async def write() -> None:
        for number in range(100):
            try:
                revisions.append(await harness.near.registry.put("/k", b"%d" % number))
            except RegistryError:
                pass
            await harness.near.sleep(S // 10)

    harness.at(2.0, begin[fault])
    harness.at(2.0 + outage_s, end.get(fault, lambda: heal(harness.network)))
    harness.do(write())
    harness.run(max(0.0, outage_s + 2 - harness.kernel.now / S) + 5.0)
    delivered = [revision for _, revision, _ in seen]
    assert delivered == list(range(2, harness.server.etcd.revision + 1)), (
        "a revision is missing, duplicated or out of order"
    )
    assert set(revisions) <= set(delivered) and len(revisions) > 50


def test_lagging_watch_keeps_its_order_when_the_lag_ends() -> None:
    """Delayed events arrive when the lag ends, before any newer ones."""
    harness = Harness()
    seen = harness.watch()
    harness.server.lag_watch(2 * S)
    began = harness.kernel.now / S
    harness.do(harness.near.registry.put("/k", b"late"))
    harness.run(1.0)
    assert not seen
    harness.server.lag_watch(0)
    harness.do(harness.near.registry.put("/k", b"at once"))
    harness.run(0.5)
    assert [value for value, _, _ in seen] == ["late", "at once"] and 1 < seen[0][2] - began < 2
    assert harness.server.hits["lag-watch"] >= 1


def test_watch_cut_off_during_a_compaction_raises_compacted() -> None:
    """The error carries the compaction revision."""
    harness = Harness()
    errors: list[RegistryError] = []

    async def follow() -> None:
        try:
            async for _ in harness.far.registry.watch("/k", Revision(0)):
                pass
        except RegistryError as error:
            errors.append(error)

    harness.do(harness.near.registry.put("/k", b"0"))
    harness.far.spawn(follow(), "follow")
    harness.run(1.0)
    rule = partition(harness.network, "far", "registry")
    for number in range(10):
        harness.do(harness.near.registry.put("/k", b"%d" % number))
    harness.server.compact()
    harness.run(1.0)
    harness.network.remove_rule(rule)
    harness.run(6.0)
    (error,) = errors
    assert isinstance(error, Compacted) and error.compact_revision == harness.server.etcd.revision


def test_idle_watch_keeps_its_stream() -> None:
    """An idle hour costs a probe every two seconds, and no new stream."""
    harness = Harness()
    seen = harness.watch()
    streams = list(harness.server._streams)
    harness.run(3600.0)
    harness.do(harness.near.registry.put("/k", b"v"))
    harness.run(0.1)
    assert len(seen) == 1 and list(harness.server._streams) == streams


def test_dead_clients_leave_no_streams() -> None:
    """The server ends a client's watches whether it crashed or closed, and whether or not the link is cut."""
    harness = Harness()
    harness.watch()
    partition(harness.network, "far", "registry")
    harness.far.crash()

    async def look_and_close() -> None:
        watch = harness.near.registry.watch("/k", Revision(0))
        harness.near.call_at(
            harness.near.now() + S, lambda: harness.near.spawn(harness.near.registry.aclose(), "close")
        )
        assert [changes async for changes in watch] == []

    harness.do(look_and_close())
    harness.run(20.0)
    assert not harness.server._streams and not harness.server._sessions


@pytest.mark.timeout(20)
def test_concurrent_calls_do_not_disrupt_each_other() -> None:
    """On a link with 50% loss, each of ten calls is answered or ends at its deadline."""
    harness = Harness()
    harness.network.add_rule(Ends("near", "registry", True), Lose(0.5))
    ended: list[float] = []

    async def ask() -> None:
        try:
            await harness.near.registry.get("/k/")
        except RegistryError:
            pass
        ended.append(harness.kernel.now / S)

    for number in range(10):
        harness.near.spawn(ask(), f"ask {number}")
    harness.run(10.0)
    assert len(ended) == 10 and max(ended) <= 5.1
