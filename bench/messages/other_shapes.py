"""The shapes of route that `shapes` leaves out, such as child processes and nested calls, measured in the same way."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Figure
from bench.messages.shapes import DEFINITIONS, SHARES, beside_release


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    shapes = [shape for shape in DEFINITIONS.SHAPES if shape not in ("plain", *SHARES)]
    return beside_release(shapes, smoke=smoke, rounds=rounds)
