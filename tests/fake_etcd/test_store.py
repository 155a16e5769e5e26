"""The fake etcd's keys: revisions, ranges, transactions, compaction and limits. test_etcd_machine compares them with
etcd.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.fake_etcd.member import Etcd
from palm.fake_etcd.store import KeySpace
from palm.fake_etcd.txn import Operation
from palm.fake_etcd.values import FROM_KEY, EtcdRefused, Refusal, header
from palm.wire.etcd import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    KeyValue,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
)
from tests.support.etcd_requests import txn


def put(etcd: Etcd, key: bytes, value: bytes = b"") -> int:
    return etcd.call(PutRequest(key=key, value=value), 0).header.revision


def read(etcd: Etcd, key: bytes = b"\0", range_end: bytes = FROM_KEY, revision: int = 0) -> dict[bytes, bytes]:
    kvs = etcd.call(RangeRequest(key=key, range_end=range_end, revision=revision), 0).kvs
    return {kv.key: kv.value for kv in kvs}


def refusal(etcd: Etcd, request: Operation) -> Refusal:
    before = etcd.revision
    with pytest.raises(EtcdRefused) as caught:
        etcd.call(request if isinstance(request, TxnRequest) else txn(success=[request]), 0)
    assert etcd.revision == before, "a refused request made a revision"
    return caught.value.refusal


def test_put_makes_a_revision_and_counts_versions() -> None:
    """A fresh etcd is at revision 1; a key keeps its create revision and counts its puts."""
    etcd = Etcd()
    put(etcd, b"k", b"1")
    put(etcd, b"other")
    put(etcd, b"k", b"2")
    answer = etcd.call(RangeRequest(key=b"k"), 0)
    assert answer == RangeResponse(
        header=header(4), count=1, kvs=(KeyValue(key=b"k", value=b"2", create_revision=2, mod_revision=4, version=2),)
    )


def test_recreated_key_gets_a_new_version_and_create_revision() -> None:
    """The delete itself is also a revision."""
    etcd = Etcd()
    put(etcd, b"k")
    assert etcd.call(DeleteRangeRequest(key=b"k"), 0).header.revision == 3
    put(etcd, b"k")
    (kv,) = etcd.call(RangeRequest(key=b"k"), 0).kvs
    assert (kv.create_revision, kv.mod_revision, kv.version) == (4, 4, 1)


def test_delete_of_nothing_makes_no_revision() -> None:
    """The store's revision counts changes, not requests."""
    etcd = Etcd()
    answer = etcd.call(DeleteRangeRequest(key=b"k", range_end=FROM_KEY), 0)
    assert (answer.deleted, answer.header.revision) == (0, 1)


def test_prefix_is_a_byte_range_and_ignores_path_segments() -> None:
    """`/palm/a` up to `/palm/b` holds `/palm/a1`, too."""
    etcd = Etcd()
    for key in (b"/palm/a", b"/palm/a1", b"/palm/a/x", b"/palm/b"):
        put(etcd, key)
    assert list(read(etcd, b"/palm/a", b"/palm/b")) == [b"/palm/a", b"/palm/a/x", b"/palm/a1"]
    assert list(read(etcd, b"/palm/a/", b"/palm/a0")) == [b"/palm/a/x"]


def test_limited_range_reports_more_and_the_full_count() -> None:
    etcd = Etcd()
    for key in (b"a", b"b", b"c"):
        put(etcd, key)
    page = etcd.call(RangeRequest(key=b"a", range_end=FROM_KEY, limit=2), 0)
    assert ([kv.key for kv in page.kvs], page.more, page.count) == ([b"a", b"b"], True, 3)
    last = etcd.call(RangeRequest(key=b"b\0", range_end=FROM_KEY, limit=2), 0)
    assert (last.more, last.count) == (False, 1)


def test_revision_bounds_are_applied_before_the_limit() -> None:
    """The count still covers the whole range."""
    etcd = Etcd()
    for key in (b"a", b"b", b"c", b"d"):
        put(etcd, key)
    answer = etcd.call(RangeRequest(key=b"a", range_end=FROM_KEY, min_mod_revision=4, limit=1), 0)
    assert ([kv.key for kv in answer.kvs], answer.more, answer.count) == ([b"c"], True, 4)


def test_sorting_is_applied_before_the_limit() -> None:
    """One request can therefore find the newest key of a range. `keys_only` omits the values."""
    etcd = Etcd()
    for key in (b"b", b"c", b"a"):
        put(etcd, key, b"v")
    request = RangeRequest(
        key=b"a", range_end=FROM_KEY, sort_order="DESCEND", sort_target="MOD", limit=1, keys_only=True
    )
    assert [(kv.key, kv.value) for kv in etcd.call(request, 0).kvs] == [(b"a", b"")]


def test_transaction_is_one_revision_and_reads_its_own_writes() -> None:
    """All its changes share a revision; a read inside sees those before it."""
    etcd = Etcd()
    answer = etcd.call(
        txn(success=[PutRequest(key=b"a"), RangeRequest(key=b"a"), PutRequest(key=b"b"), RangeRequest(key=b"b")]),
        0,
    )
    first, second = answer.responses[1].response_range, answer.responses[3].response_range
    assert {kv.mod_revision for kv in [*first.kvs, *second.kvs]} == {2} == {answer.header.revision}


def test_guard_of_a_nested_transaction_sees_the_state_before_the_outer_one() -> None:
    """etcd evaluates all guards before it changes anything."""
    etcd = Etcd()
    inner = txn(compare=[Compare(key=b"a", version=0)], success=[PutRequest(key=b"b", value=b"a was absent")])
    etcd.call(txn(success=[PutRequest(key=b"a"), inner]), 0)
    assert read(etcd, b"b", b"") == {b"b": b"a was absent"}


def test_guard_on_the_value_of_an_absent_key_never_holds() -> None:
    """Even "not equal" fails, because there is no value to compare."""
    etcd = Etcd()
    guard = Compare(key=b"a", target="VALUE", result="NOT_EQUAL", value=b"x")
    assert not etcd.call(txn(compare=[guard]), 0).succeeded


@pytest.mark.parametrize(
    ("operations", "why"),
    [
        ([PutRequest(key=b"a"), PutRequest(key=b"a")], Refusal.DUPLICATE_KEY),
        ([PutRequest(key=b"b"), DeleteRangeRequest(key=b"a", range_end=b"c")], Refusal.DUPLICATE_KEY),
        ([PutRequest(key=b"a"), txn(failure=[PutRequest(key=b"a")])], Refusal.DUPLICATE_KEY),
        ([PutRequest(key=b"")], Refusal.EMPTY_KEY),
        ([RangeRequest(key=b"a")] * 129, Refusal.TOO_MANY_OPS),
        ([PutRequest(key=b"a", value=b"x" * 1_572_864)], Refusal.TOO_LARGE),
        ([PutRequest(key=b"b"), PutRequest(key=b"a", lease=7)], Refusal.LEASE_NOT_FOUND),
        ([PutRequest(key=b"b"), PutRequest(key=b"a", ignore_value=True)], Refusal.KEY_NOT_FOUND),
        ([PutRequest(key=b"b"), RangeRequest(key=b"a", revision=9)], Refusal.FUTURE_REVISION),
    ],
)
def test_refused_transaction_changes_nothing(operations: list[Operation], why: Refusal) -> None:
    """All operations are validated before the first one runs."""
    etcd = Etcd()
    assert refusal(etcd, txn(success=operations)) is why
    assert read(etcd) == {}


def test_exclusive_branches_may_put_the_same_key() -> None:
    etcd = Etcd()
    etcd.call(txn(success=[PutRequest(key=b"a")], failure=[PutRequest(key=b"a")]), 0)
    etcd.call(txn(success=[txn(success=[PutRequest(key=b"a")], failure=[PutRequest(key=b"a")])]), 0)
    assert etcd.revision == 3


def test_open_ended_delete_and_put_may_share_a_transaction() -> None:
    """This imitates an etcd bug, which treats an open-ended range as empty when it looks for duplicate keys."""
    etcd = Etcd()
    put(etcd, b"b")
    etcd.call(txn(success=[DeleteRangeRequest(key=b"a", range_end=FROM_KEY), PutRequest(key=b"b", value=b"new")]), 0)
    assert read(etcd) == {b"b": b"new"}


def test_put_with_ignore_lease_after_an_open_ended_delete_is_rejected() -> None:
    """The fake rejects the whole transaction and keeps serving. Both real versions panic and cannot restart."""
    etcd = Etcd()
    put(etcd, b"a")
    operations = [DeleteRangeRequest(key=b"a", range_end=FROM_KEY), PutRequest(key=b"a", ignore_lease=True)]
    assert refusal(etcd, txn(success=operations)) is Refusal.KEY_NOT_FOUND
    assert list(read(etcd)) == [b"a"]


def test_value_just_under_the_limit_is_accepted() -> None:
    """The limit is 1.5 MiB minus the request's overhead."""
    etcd = Etcd()
    assert put(etcd, b"a", b"x" * (1_572_864 - 32)) == 2


def test_compaction_rejects_older_revisions() -> None:
    """Reads at or after the compaction revision work. Earlier reads, and compacting there again, are rejected."""
    etcd = Etcd()
    put(etcd, b"a", b"1")
    put(etcd, b"a", b"2")
    put(etcd, b"b", b"3")
    etcd.call(CompactionRequest(revision=3), 0)
    assert read(etcd, revision=3) == {b"a": b"2"}
    assert read(etcd) == {b"a": b"2", b"b": b"3"}
    assert refusal(etcd, RangeRequest(key=b"a", revision=2)) is Refusal.COMPACTED
    with pytest.raises(EtcdRefused, match="has been compacted"):
        etcd.call(CompactionRequest(revision=3), 0)
    with pytest.raises(EtcdRefused, match="is a future revision"):
        etcd.call(CompactionRequest(revision=5), 0)


def test_compaction_frees_the_space_of_deleted_keys() -> None:
    """A long-lived registry that is compacted does not grow."""
    etcd = Etcd()
    for _ in range(50):
        put(etcd, b"a", b"x" * 100)
        etcd.call(DeleteRangeRequest(key=b"a"), 0)
    put(etcd, b"last")
    etcd.call(CompactionRequest(revision=etcd.revision), 0)
    assert etcd.size_bytes < 200


COMMANDS = st.lists(
    st.tuples(st.sampled_from(["put", "delete"]), st.sampled_from([b"a", b"ab", b"b", b"c"]), st.integers(0, 9)),
    max_size=40,
)


@given(commands=COMMANDS, compact_at=st.integers(0, 40))
def test_historical_reads_are_stable(commands: list[tuple[str, bytes, int]], compact_at: int) -> None:
    """Compaction removes only the revisions before it."""
    store = KeySpace()
    seen: dict[int, list[KeyValue]] = {1: []}
    for verb, key, number in commands:
        store.begin()
        if verb == "put":
            store.put(key, bytes([number]), 0)
        else:
            store.delete(key)
        store.end()
        seen[store.revision] = store.read(b"\0", FROM_KEY)
    if 0 < compact_at <= store.revision:
        store.compact(compact_at)
    for revision, records in seen.items():
        if revision >= store.compact_revision:
            assert store.read(b"\0", FROM_KEY, revision) == records


@given(commands=COMMANDS)
def test_replaying_the_changes_gives_the_current_state(commands: list[tuple[str, bytes, int]]) -> None:
    """Watch events add up to what a read returns, and revisions have no gaps."""
    store = KeySpace()
    for verb, key, number in commands:
        store.begin()
        if verb == "put":
            store.put(key, bytes([number]), 0)
        else:
            store.delete(key)
        store.end()
    replayed: dict[bytes, KeyValue] = {}
    revisions = []
    for revision, changes in store.changes(2, store.revision):
        revisions.append(revision)
        for kv in changes:
            replayed[kv.key] = kv
    assert revisions == list(range(2, store.revision + 1))
    assert [replayed[key] for key in sorted(replayed) if replayed[key].version] == store.read(b"\0", FROM_KEY)
