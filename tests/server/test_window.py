"""The visible effects of automatic window growth: work sharing, latency and buffered data.

Each would suffer if windows grew regardless of how quickly they drain.
"""

from __future__ import annotations

from typing import Iterator

import pytest

from palm import RegisteredServer
from palm.core.client import window
from palm.testing.simulate import simulate

FIRST = window.Unset(32)
"""A 1:32 scale model, with 32 times fewer messages that are each 32 times slower."""


class Work(RegisteredServer):
    def back(self, message: bytes) -> bytes:
        return message


def ahead_of_a_slow_caller() -> float:
    """Return the peak number of messages read from the source but not yet consumed, for a caller that takes 3 ms
    each.
    """
    with simulate(Work, name="work", service_s=30e-6) as sim:
        read = peak = 0

        def source() -> Iterator[bytes]:
            nonlocal read
            for _ in range(250):
                read += 1
                yield b""

        for taken, _ in enumerate(sim.client(window=FIRST).map(source(), "work.back")):
            peak = max(peak, read - taken)
            sim.run(3.2e-3)
        return peak


def test_growing_window_does_not_read_far_ahead_of_a_slow_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would if every window were allowed to double."""
    monkeypatch.setattr(window, "MAX_WINDOW", 8 * FIRST)
    as_it_is = ahead_of_a_slow_caller()
    monkeypatch.setattr(window, "FAST_WINDOW_NS", 10**12)
    assert as_it_is <= FIRST + FIRST // 4 < ahead_of_a_slow_caller()


def test_first_large_payloads_respect_the_byte_window() -> None:
    """The default is 64 MiB. Sizes are unknown in advance, so only the last payload may exceed it."""
    large, read, peak = bytes(30_000_000), 0, 0

    def source() -> Iterator[bytes]:
        nonlocal read
        for _ in range(5):
            read += 1
            yield large

    with simulate(Work, name="work") as sim:
        for taken, _ in enumerate(sim.client().map(source(), "work.back")):
            peak = max(peak, (read - taken) * len(large))
    assert read == 5 and peak < (64 << 20) + len(large)


class Large(RegisteredServer):
    made = 0

    def image(self, message: bytes) -> bytes:
        Large.made += 1
        return bytes(1 << 20)


@pytest.mark.long
def test_large_results_stop_when_an_idle_caller_window_is_full() -> None:
    """However small the payloads, neither the client nor the server holds more than the default 64 MiB."""
    with simulate(Large, name="large", service_s=1e-3) as sim:
        results = sim.client().map([b""] * 1_000, "large.image")
        next(results)
        sim.run(5)
        assert 32 <= Large.made <= 96
        assert len(list(results)) == 999
