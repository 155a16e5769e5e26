"""Keys and sessions with a ttl."""

from __future__ import annotations

import pytest

from palm.errors import BadRequest
from palm.testing.simulate import simulate
from tests.support import store_servers


def test_replacing_a_value_replaces_its_ttl_and_updating_it_does_not() -> None:
    with simulate(store_servers.Plain, name="kv", seed=1) as sim:
        store = sim.client().store("kv")
        for key in ("appended", "counted", "lock", "plain", "renewed", "s/recreated", "swapped"):
            store.put(key, b"1", ttl=2)
        store.append(b"1", "appended")
        store.increment("counted", ttl=60)
        store.increment("created", ttl=2)
        assert not store.put_if_absent("lock", b"2", ttl=60)
        store.put("plain", b"2")
        store.put("renewed", b"2", ttl=60)
        store.session("s").drop()
        store.append(b"1", "s/recreated")
        assert store.compare_and_set("swapped", b"1", b"2")
        sim.run(1.8)
        assert len(store.list()) == 8
        sim.run(0.2)
        assert store.list() == ["plain", "renewed", "s/recreated", "swapped"]


def test_session_expires_after_its_last_write() -> None:
    with simulate(store_servers.Plain, name="kv", seed=1) as sim:
        store = sim.client().store("kv")
        store.put("anna/a", b"")
        session = store.session("ann", ttl=2)
        for key in "abc":
            session.put(key, b"")
            sim.run(1.5)
        assert session.list() == ["a", "b", "c"]
        sim.run(0.5)
        assert store.list() == ["anna/a"]


def test_expiry_times_survive_a_restart_and_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """More keys expire during the outage than one step removes, and no read sees any of them."""
    monkeypatch.setattr("palm.core.store.requests.MAX_REMOVALS", 2)
    with simulate(store_servers.Plain, name="kv", instances=2, seed=1, durable=True) as sim:
        sim.crash("kv[1]")
        store = sim.client(timeout=60).store("kv")
        store.put("late", b"", ttl=40)
        ends = sim.now + 40
        for number in range(20):
            store.put(f"early/{number}", b"", ttl=2)
        sim.crash("kv[0]")
        sim.run(3)
        sim.restart("kv[0]")
        assert store.list() == ["late"]
        sim.restart("kv[1]")
        sim.run(3)
        sim.crash("kv[0]")
        sim.run(ends - sim.now - 0.5)
        assert store.list() == ["late"]
        sim.run(0.5)
        assert store.list() == []


def test_keys_also_expire_in_the_store_of_a_unit_test() -> None:
    store = store_servers.Plain().store
    watch = store.watch(timeout=20)
    store.put("kept", b"", ttl=3600)
    assert store.increment("gone", ttl=0.01) == 1
    assert [next(watch).kind for _ in range(3)] == ["set", "set", "delete"]
    assert store.list() == ["kept"]


def test_invalid_ttl_is_refused() -> None:
    with simulate(store_servers.Plain, name="kv", seed=1) as sim:
        store = sim.client().store("kv")
        for ttl in (0, -1, float("nan"), float("inf"), 1e30):
            with pytest.raises(BadRequest, match="ttl is"):
                store.put("a", b"", ttl=ttl)
