"""`ClientCore` retries a failed connection."""

from __future__ import annotations

import pytest

from palm.errors import RegistryUnavailable
from palm.messaging.core import ClientCore
from palm.runtime.client.world import ClientWorld


class NoThreads:
    """A world that fails to start the first time, and finds no registry after that."""

    def __init__(self) -> None:
        self.times = 0

    def shield(self, work):
        return work()

    def begin(self, ready) -> None:
        self.times += 1
        if self.times == 1:
            raise RuntimeError("can't start new thread")
        ready(None, RegistryUnavailable("nobody answers"))


def test_next_use_retries_after_the_world_failed_to_start() -> None:
    """It must not wait forever for the first attempt."""
    world: ClientWorld = NoThreads()  # type: ignore[assignment]  # a partial fake
    session = ClientCore(world, timeout=1, ready_timeout=1, window=1, window_bytes=1, max_payload_bytes=1)
    with pytest.raises(RuntimeError, match="new thread"):
        next(session.connect(lambda: None))
    with pytest.raises(RegistryUnavailable):
        next(session.connect(lambda: None))
