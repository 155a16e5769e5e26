"""Checks for a server's store. They need a cluster with three instances each of `plain` and the butterfly server
`parallel`, which list `PAGE_KEYS` keys at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

import pytest

from palm import Client, StoreRefused, WaitTimeout, WatchGap
from palm.core.store_data.protocol import MAX_VALUE_BYTES
from palm.messaging.store.handles import Version

Check = Callable[[Client], None]
SERVERS = ("plain", "parallel")
PAGE_KEYS = 20


def get_returns_the_last_written_value(client: Client) -> None:
    """An empty value is returned as such, and a missing key gives None."""
    for server in SERVERS:
        store = client.store(server).session("written")
        assert store.get("a") is None
        assert store.set(b"one", "a") == "a" and store.get("a") == b"one"
        store.put("a", b"two")
        assert store.get("a") == b"two"
        with pytest.raises(TypeError, match=r"takes the value first; use put\(key, value\)"):
            store.set("a", b"three")  # type: ignore[arg-type] a common mistake
        assert store.set(b"", "a") == "a" and store.get("a") == b""
        assert store.delete("a") and not store.delete("a")
        assert store.get("a") is None


def appends_are_applied_once_and_in_order(client: Client) -> None:
    """Each append returns the new length."""
    store = client.store("plain").session("appended")
    assert [store.append(b"%d" % n, "log") for n in range(10)] == list(range(1, 11))
    assert store.get("log") == b"0123456789"


def conditional_writes_need_the_expected_value(client: Client) -> None:
    """An empty value is not the same as a missing key."""
    store = client.store("plain").session("conditional")
    assert not store.compare_and_set("a", b"", b"x") and store.get("a") is None
    assert store.put_if_absent("a", b"") and not store.put_if_absent("a", b"x")
    assert store.compare_and_set("a", b"", b"y") and not store.compare_and_set("a", b"", b"z")
    assert store.get("a") == b"y"


def counters_are_decimal_64_bit_integers(client: Client) -> None:
    """A refused increment changes nothing."""
    store = client.store("parallel").session("counters")
    assert [store.increment("n"), store.increment("n", -3), store.get("n")] == [1, -2, b"-2"]
    store.put("text", b"1.5")
    with pytest.raises(StoreRefused, match="not a decimal integer"):
        store.increment("text")
    with pytest.raises(StoreRefused, match="would become -9223372036854775810"):
        store.increment("n", -(2**63))
    with pytest.raises(TypeError, match="is float, but it must be an int"):
        store.increment("n", 0.5)  # type: ignore[arg-type]  # the mistake under test
    assert store.increment("n", 0) == -2


def expiry_is_reported_to_watches(client: Client) -> None:
    """A key and a session expire although nobody reads them."""
    store = client.store("plain").session("expiring")
    watch = store.watch(timeout=20)
    store.put("kept", b"", ttl=3600)
    store.put("key", b"", ttl=0.05)
    store.session("inner", ttl=0.05).put("a", b"")
    removed = [(change.kind, change.key) for change in islice(watch, 5) if change.kind != "set"]
    assert sorted(removed) == [("delete", "key"), ("drop", "inner/")] and store.list() == ["kept"]


def store_generates_unique_keys(client: Client) -> None:
    """The generated keys belong to the session."""
    store = client.store("plain").session("made")
    keys = [store.set(b"%d" % n) for n in range(5)]
    assert len(set(keys)) == 5 and store.list() == sorted(keys)
    assert [store.get(key) for key in keys] == [b"%d" % n for n in range(5)]


def sessions_are_isolated_and_dropped_whole(client: Client) -> None:
    """A session is a key prefix, which is visible when the whole store is listed."""
    store = client.store("parallel")
    one, two = store.session("one"), store.session("two")
    for session in (one, two):
        for key in ("a", "b"):
            session.set(b"x", key)
    assert [key for key in store.list() if key.startswith("one/")] == ["one/a", "one/b"]
    assert one.drop() == 2 and one.drop() == 0
    assert one.list() == [] and two.list() == ["a", "b"]
    two.drop()


def long_listings_are_complete(client: Client) -> None:
    """Keys stay in order across pages."""
    store = client.store("plain").session("many")
    for number in range(1, 46):
        store.set(b"", f"{number:03d}")
    assert store.list() == [f"{number:03d}" for number in range(1, 46)]
    assert len(store.list("02")) == 10
    assert store.drop() == 45


def a_watch_sees_each_change_once_in_order(client: Client) -> None:
    """A watch can start at a given version, or continue where another one stopped."""
    store = client.store("plain").session("watched")
    before = store.now()
    watch = store.watch("k/", timeout=20)
    store.set(b"1", "k/a")
    store.set(b"2", "other")
    store.append(b"2", "k/a")
    store.delete("k/a")
    store.set(b"3", "k/b")
    seen = [next(watch) for _ in range(2)]
    assert [(change.kind, change.key, change.value) for change in seen] == [("set", "k/a", b"1"), ("set", "k/a", b"12")]
    again = store.watch("k/", after=watch.version, timeout=20)
    assert [(change.kind, change.key) for change in islice(again, 2)] == [("delete", "k/a"), ("set", "k/b")]
    store.drop()
    assert [(change.kind, change.key) for change in islice(again, 1)] == [("drop", "")]
    whole = list(islice(store.watch(after=before, timeout=20), 6))
    assert [change.version.number for change in whole] == sorted({change.version.number for change in whole})
    quiet = store.watch("k/", timeout=0.2)
    with pytest.raises(WaitTimeout, match="no change under 'k/'"):
        next(quiet)


def watch_reports_a_gap(client: Client) -> None:
    """The changes are unavailable because the store has restarted empty."""
    store = client.store("plain").session("gap")
    epoch, number = store.now()
    with pytest.raises(WatchGap, match="restarted empty"):
        next(store.watch(after=Version(epoch + 1, number), timeout=20))


def a_large_value_comes_back_whole_and_one_over_the_limit_is_refused(client: Client) -> None:
    """The error names the size, the limit and a fix, and nothing is written."""
    store = client.store("plain").session("large")
    value = bytes(range(256)) * (MAX_VALUE_BYTES // 256)
    store.set(value, "whole")
    assert store.get("whole") == value
    with pytest.raises(StoreRefused, match="16777217 bytes.*exceeds 16777216 .split it"):
        store.set(value + b"x", "over")
    with pytest.raises(StoreRefused, match="append to another key"):
        store.append(b"x", "whole")
    with pytest.raises(StoreRefused, match="key of 606 bytes exceeds 512"):
        store.get("k" * 600)
    with pytest.raises(StoreRefused, match="is empty"):
        store.get("")
    with pytest.raises(TypeError, match="is bytes, but it must be a str: decode it"):
        store.set(b"value", key=b"k")  # type: ignore[arg-type] the mistake under test
    with pytest.raises(TypeError, match="is str, but it must be bytes: encode it"):
        store.set("text", "a")  # type: ignore[arg-type]  # the mistake under test
    assert store.list() == ["whole"]
    store.drop()


CHECKS: list[Check] = [
    get_returns_the_last_written_value,
    appends_are_applied_once_and_in_order,
    conditional_writes_need_the_expected_value,
    counters_are_decimal_64_bit_integers,
    expiry_is_reported_to_watches,
    store_generates_unique_keys,
    sessions_are_isolated_and_dropped_whole,
    long_listings_are_complete,
    a_watch_sees_each_change_once_in_order,
    watch_reports_a_gap,
    a_large_value_comes_back_whole_and_one_over_the_limit_is_refused,
]
