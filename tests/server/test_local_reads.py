"""A function in the primary's process reads the store without a message, and still never reads a stale value."""

import time

import pytest

import palm
from palm.core.store.node import StoreNode
from palm.testing import simulate


@pytest.fixture
def local_replies(monkeypatch: pytest.MonkeyPatch) -> list:
    replies, read_now = [], StoreNode.read_now
    monkeypatch.setattr(StoreNode, "read_now", lambda *arguments: replies.append(read_now(*arguments)) or replies[-1])
    return replies


class Reader(palm.RegisteredServer):
    def read(self, key: str) -> bytes:
        return self.store.get(key) or b"missing"

    def await_flag(self, _) -> bytes:
        while self.store.get("flag") is None:
            pass
        return b"seen"

    @palm.function(concurrency=2)
    def watch(self, seconds: float) -> None:
        """Note each read with the time at which it began."""
        until = time.time() + seconds
        while (began := time.time()) < until:
            READS.append((began, self.store.get("key")))
            time.sleep(0.25)


READS: list[tuple[float, bytes | None]] = []


def test_local_read_sees_writes_and_expiry(local_replies: list) -> None:
    with simulate(Reader, name="reader", instances=1, seed=1) as sim:
        client = sim.client()
        store = client.store("reader")
        store.put("key", b"1", ttl=1)
        assert client.call("reader.read", "key") == b"1" == local_replies[-1].value
        sim.run(1.001)
        assert client.call("reader.read", "key") == b"missing"
        waiting = client.map([b""], "reader.await_flag")
        sim.run(0.01)
        store.put("flag", b"")
        assert list(waiting) == [b"seen"]


@pytest.mark.parametrize("seed", range(2))
def test_frozen_primary_does_not_read_its_own_stale_replica(seed: int, local_replies: list) -> None:
    """Another instance takes over and accepts a write while the primary is frozen in the middle of its function."""
    READS.clear()
    with simulate(Reader, name="reader", instances=1, seed=seed) as sim:
        client = sim.client(timeout=100)
        store = client.store("reader")
        store.put("key", b"old")
        client.map([30], "reader.watch")
        sim.run(1)
        sim.scale("reader", 3)
        sim.run(5)
        sim.freeze("reader[0]", 20)
        store.put("key", b"new")
        written_at = time.time()
        sim.run(25)
    assert {value for began, value in READS if began > written_at} == {b"new"}
    assert any(local_replies) and READS[0][1] == b"old"
