"""How large a window gets by itself, as users feel it: who shares the work, how long one message waits, what piles up.

Each of these is lost where windows grow without regard to how soon they pass.
"""

from __future__ import annotations

from typing import Iterator

import pytest

from palm import RegisteredServer
from palm.core.client import window
from palm.testing.simulate import simulate

FIRST = window.Unset(32)
"""A model of 1:32: so many fewer messages, each so many times slower."""


class Work(RegisteredServer):
    def back(self, message: bytes) -> bytes:
        return message


def ahead_of_a_slow_caller() -> float:
    """The most messages that were read from the source and not taken as results, where each takes the caller 3 ms."""
    with simulate(Work, name="work", service_s=30e-6) as sim:
        read = most = 0

        def source() -> Iterator[bytes]:
            nonlocal read
            for _ in range(250):
                read += 1
                yield b""

        for taken, _ in enumerate(sim.client(window=FIRST).map(source(), "work.back")):
            most = max(most, read - taken)
            sim.run(3.2e-3)
        return most


def test_growing_window_does_not_read_far_ahead_of_a_slow_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would if every window were allowed to double."""
    monkeypatch.setattr(window, "MAX_WINDOW", 8 * FIRST)
    as_it_is = ahead_of_a_slow_caller()
    monkeypatch.setattr(window, "FAST_WINDOW_NS", 10**12)
    assert as_it_is <= FIRST + FIRST // 4 < ahead_of_a_slow_caller()


def test_the_first_large_payloads_keep_to_the_window_too() -> None:
    """64 MiB by default, though nobody knows how large they are before they come: at most the last goes beyond it."""
    large, read, most = bytes(30_000_000), 0, 0

    def source() -> Iterator[bytes]:
        nonlocal read
        for _ in range(8):
            read += 1
            yield large

    with simulate(Work, name="work") as sim:
        for taken, _ in enumerate(sim.client().map(source(), "work.who")):
            most = max(most, (read - taken) * len(large))
    assert read == 8 and most < (64 << 20) + len(large)


class Large(RegisteredServer):
    made = 0

    def image(self, message: bytes) -> bytes:
        Large.made += 1
        return bytes(1 << 20)


def test_no_more_large_results_are_made_than_a_caller_who_takes_none_has_room_for() -> None:
    """64 MiB by default, however small the payloads are: neither the client nor the server holds more."""
    with simulate(Large, name="large", service_s=1e-3) as sim:
        results = sim.client().map([b""] * 1_000, "large.image")
        next(results)
        sim.run(5)
        assert 32 <= Large.made <= 96
        assert len(list(results)) == 999
