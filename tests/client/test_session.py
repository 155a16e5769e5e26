"""What clients share: a connection that failed is tried anew."""

from __future__ import annotations

import pytest

from palm.client.client_core import ClientCore
from palm.errors import RegistryUnavailable
from palm.runtime.client.world import ClientWorld


class NoThreads:
    """A world that cannot begin at first, and finds no registry after that."""

    def __init__(self) -> None:
        self.times = 0

    def begin(self, ready) -> None:
        self.times += 1
        if self.times == 1:
            raise RuntimeError("can't start new thread")
        ready(None, RegistryUnavailable("nobody answers"))


def test_the_next_use_tries_anew_where_the_first_could_not_even_begin() -> None:
    """It does not wait for what will never come."""
    world: ClientWorld = NoThreads()  # type: ignore[assignment]  # no more of it is needed
    session = ClientCore(world, timeout=1, ready_timeout=1, window=1, window_bytes=1, max_payload_bytes=1)
    with pytest.raises(RuntimeError, match="new thread"):
        next(session.connect(lambda: None))
    with pytest.raises(RegistryUnavailable):
        next(session.connect(lambda: None))
