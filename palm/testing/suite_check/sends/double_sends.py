"""Finds the sends that overlapping requests make more often than any serial order does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

from palm.testing.suite_check.sends.model import Send, effective


class Excess(NamedTuple):
    """A send, how often a run made it, and how often a serial run makes it at most."""

    send: Send
    actual: int
    expected: int


def excesses(sends: Sequence[Send], serial_runs: Iterable[Sequence[Send]]) -> list[Excess]:
    """Compare the sends of one run with those of several serial runs."""
    actual, expected = _counts(sends), Counter[Hashable]()
    for serial in serial_runs:
        expected |= _counts(serial)
    found: dict[Hashable, Excess] = {}
    # A real sender behind a mock is the better witness. A task stands for everything that it sends.
    for send in sorted(effective(sends), key=lambda send: send.call.is_guess):
        # A line that only an overlap reaches, such as an `except` clause, may repeat what another line has sent.
        group = send.place if expected[send.place] else send.call.name
        if actual[group] > expected[group] > 0:
            found.setdefault(send.outermost.place, Excess(send, actual[group], expected[group]))
    if found:
        return list(found.values())
    # Two different requests may each send from a line of their own, although serially only one of them does.
    by_name = {send.call.name: send for send in effective(sends) if send.outer is None}
    return [
        Excess(send, actual[name], expected[name])
        for name, send in by_name.items()
        if actual[name] > expected[name] > 0
    ]


def _counts(sends: Sequence[Send]) -> Counter[Hashable]:
    return Counter(group for send in effective(sends) for group in (send.place, send.call.name))
