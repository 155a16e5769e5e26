"""An in-memory mirror of registry keys under registry faults."""

from __future__ import annotations

from typing import Any

import pytest

from palm.runtime.registry.mirror import RESYNC_INTERVAL_NS, Mirror
from palm.sim.world import World
from palm.wire.etcd import (
    PutRequest,
)
from tests.support.kernels import run_to_end

S = 1_000_000_000


def test_mirror_recovers_from_an_outage_and_a_missed_event(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It keeps its contents meanwhile and logs the cause. A failed resync is retried."""
    world, changes, logged = World(7), list[tuple[str, bytes | None]](), list[str]()
    near, writer, registry = world.host("near"), world.host("writer").registry, world.registry

    def do(coroutine: Any) -> Any:
        return run_to_end(world.kernel, coroutine, world.kernel.now + 60 * S)

    do(writer.put("/a/old", b"1"))
    mirror = Mirror(near, "/a/", lambda *change: changes.append(change), logged.append)
    do(mirror.start())
    do(near.sleep(RESYNC_INTERVAL_NS - S))
    registry.lose_data()
    for number in range(50):  # reach the old revision again, so that only a listing reveals the loss
        registry.etcd.call(PutRequest(key=b"/b/%d" % number, value=b""), world.kernel.now)
    mirror.reload()
    do(near.sleep(20 * S))
    assert changes == [("/a/old", b"1")] and logged and all(line.startswith("registry: ") for line in logged)
    registry.up()
    do(near.sleep(10 * S))
    assert changes[1:] == [("/a/old", None)]
    read = registry.etcd.watch_read
    with monkeypatch.context() as faulty:
        faulty.setattr(registry.etcd, "watch_read", lambda stream: [one for one in read(stream) if not one.events])
        do(writer.put("/a/new", b"2"))
    do(writer.put("/a/seen", b"3"))
    do(near.sleep(RESYNC_INTERVAL_NS + 20 * S))
    assert changes[2:] == [("/a/seen", b"3"), ("/a/new", b"2")]
    do(mirror.aclose())
    do(writer.delete("/a/new"))
    do(near.sleep(5 * S))
    assert len(changes) == 4
