"""The fake etcd's leases: ttl, renewal, expiry and attached keys."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.fake_etcd.lessor import Lessor
from palm.fake_etcd.member import Etcd
from palm.fake_etcd.values import EtcdRefused, Refusal
from palm.wire.etcd import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    WatchCreateRequest,
)

SECOND = 1_000_000_000


def keys(etcd: Etcd, now: int) -> list[bytes]:
    return [kv.key for kv in etcd.call(RangeRequest(key=b"\0", range_end=b"\0"), now).kvs]


def test_lease_ends_at_its_ttl_and_not_before() -> None:
    """Its key lives until the last nanosecond, and is gone at the ttl, however late the tick comes."""
    etcd = Etcd()
    lease = etcd.call(LeaseGrantRequest(ttl=5), 0).id
    etcd.call(PutRequest(key=b"k", lease=lease), 0)
    assert keys(etcd, 5 * SECOND - 1) == [b"k"]
    assert etcd.deadline == 5 * SECOND
    assert keys(etcd, 5 * SECOND) == []
    assert etcd.call(LeaseTimeToLiveRequest(id=lease), 5 * SECOND).ttl == -1


def test_keys_of_an_expired_lease_are_deleted_at_the_next_check() -> None:
    """etcd checks twice a second. Until then the keys exist, but the lease cannot be renewed."""
    etcd = Etcd()
    begin = SECOND // 10
    lease = etcd.call(LeaseGrantRequest(ttl=5), begin).id
    etcd.call(PutRequest(key=b"k", lease=lease), begin)
    over = begin + 5 * SECOND
    assert etcd.call(LeaseKeepAliveRequest(id=lease), over).ttl == 0
    assert keys(etcd, 5 * SECOND + SECOND // 2 - 1) == [b"k"]
    assert etcd.deadline == 5 * SECOND + SECOND // 2
    assert keys(etcd, 5 * SECOND + SECOND // 2) == []


def test_expiry_deletes_all_keys_of_a_lease_in_one_revision() -> None:
    """A watcher never sees only some of an instance's records disappear."""
    etcd = Etcd()
    lease = etcd.call(LeaseGrantRequest(ttl=5), 0).id
    for key in (b"c", b"a", b"b"):
        etcd.call(PutRequest(key=key, lease=lease), 0)
    stream = etcd.watch_open(0)
    etcd.watch_create(stream, WatchCreateRequest(key=b"a", range_end=b"z"), 0)
    etcd.watch_read(stream)
    etcd.tick(5 * SECOND)
    (answer,) = etcd.watch_read(stream)
    assert [(event.kv.key, event.kv.mod_revision, event.type == event.DELETE) for event in answer.events] == [
        (b"a", 5, True),
        (b"b", 5, True),
        (b"c", 5, True),
    ]


def test_renewal_restarts_the_ttl() -> None:
    etcd = Etcd()
    lease = etcd.call(LeaseGrantRequest(ttl=5), 0).id
    assert etcd.call(LeaseKeepAliveRequest(id=lease), 3 * SECOND).ttl == 5
    etcd.tick(5 * SECOND)
    assert etcd.call(LeaseTimeToLiveRequest(id=lease), 5 * SECOND).ttl == 3
    etcd.tick(8 * SECOND)
    assert etcd.call(LeaseKeepAliveRequest(id=lease), 8 * SECOND).ttl == 0


def test_key_belongs_to_the_lease_of_its_last_put() -> None:
    """A put with no lease or another lease detaches the key from the old one."""
    etcd = Etcd()
    first, second = etcd.call(LeaseGrantRequest(ttl=5), 0).id, etcd.call(LeaseGrantRequest(ttl=60), 0).id
    for key in (b"moved", b"freed", b"kept"):
        etcd.call(PutRequest(key=key, lease=first), 0)
    etcd.call(PutRequest(key=b"moved", lease=second), 0)
    etcd.call(PutRequest(key=b"freed"), 0)
    assert etcd.call(LeaseTimeToLiveRequest(id=first, keys=True), 0).keys == [b"kept"]
    assert etcd.call(LeaseTimeToLiveRequest(id=second, keys=True), 0).keys == [b"moved"]
    assert keys(etcd, 5 * SECOND) == [b"freed", b"moved"]


def test_revoke_deletes_keys_immediately_and_only_once() -> None:
    """A second revoke finds no lease. Revoking a lease without keys creates no revision."""
    etcd = Etcd()
    lease, bare = etcd.call(LeaseGrantRequest(ttl=5), 0).id, etcd.call(LeaseGrantRequest(ttl=5), 0).id
    etcd.call(PutRequest(key=b"k", lease=lease), 0)
    assert etcd.call(LeaseRevokeRequest(id=lease), 0).header.revision == 3
    assert etcd.call(LeaseRevokeRequest(id=bare), 0).header.revision == 3
    with pytest.raises(EtcdRefused) as caught:
        etcd.call(LeaseRevokeRequest(id=lease), 0)
    assert caught.value.refusal is Refusal.LEASE_NOT_FOUND


@pytest.mark.parametrize(("asked_s", "granted_s"), [(-1, 2), (0, 2), (1, 2), (2, 2), (3, 3)])
def test_minimum_ttl_is_two_seconds(asked_s: int, granted_s: int) -> None:
    """etcd grants at least 1.5 election timeouts, in whole seconds (observed with 3.4.23 and 3.5.1)."""
    assert Etcd().call(LeaseGrantRequest(ttl=asked_s), 0).ttl == granted_s


def test_duplicate_lease_id_or_huge_ttl_is_rejected() -> None:
    """The errors are definite and use etcd's wording."""
    etcd = Etcd()
    etcd.call(LeaseGrantRequest(ttl=5, id=7), 0)
    with pytest.raises(EtcdRefused, match="lease already exists"):
        etcd.call(LeaseGrantRequest(ttl=5, id=7), 0)
    with pytest.raises(EtcdRefused, match="too large lease TTL"):
        etcd.call(LeaseGrantRequest(ttl=9_000_000_001), 0)


def test_leases_pause_without_a_leader_and_restart_under_a_new_one() -> None:
    """A 6 s lease can therefore last twice as long if etcd restarts."""
    etcd = Etcd()
    lease = etcd.call(LeaseGrantRequest(ttl=6), 0).id
    etcd.call(PutRequest(key=b"k", lease=lease), 0)
    etcd.demote()
    assert etcd.deadline is None
    assert keys(etcd, 20 * SECOND) == [b"k"]
    etcd.promote(20 * SECOND, extend=SECOND)
    assert etcd.deadline == 27 * SECOND
    assert keys(etcd, 27 * SECOND) == []


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 3)), max_size=300))
def test_next_expiry_is_always_the_earliest_end(steps: list[tuple[int, int]]) -> None:
    """After any renewals and revocations, no lease expires before that time, and one expires at it."""
    lessor = Lessor(first=1)
    ends: dict[int, int] = {}
    now = 0
    for id, verb in steps:
        now += SECOND // 2
        for over in lessor.due(now):
            assert ends.pop(over) <= now
            lessor.revoke(over)
        if verb == 0 and id + 1 in ends:
            lessor.revoke(id + 1)
            del ends[id + 1]
        elif id + 1 in ends:
            ends[id + 1] = now + lessor.renew(id + 1, now) * SECOND
        else:
            _, ttl_s = lessor.grant(2 + id, now, id=id + 1)
            ends[id + 1] = now + ttl_s * SECOND
        assert lessor.next_expiry == min(ends.values(), default=None)
        assert lessor.ids() == tuple(sorted(ends, key=lambda id: (ends[id], id)))
