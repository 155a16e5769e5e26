"""A map-reduce word count, and two plain reductions.

palm run examples/reduce/words.py:Words --workers 2
python examples/reduce/count.py
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

from palm import MapReduceServer, ReduceServer

WORD = re.compile(rb"[A-Za-z_]+")


class Words(MapReduceServer):
    """Counts the words in all messages, giving one (word, count) pair per word."""

    def map(self, source: bytes) -> Iterable[tuple[bytes, int]]:
        return Counter(WORD.findall(source)).items()

    def add(self, one: int, other: int) -> int:
        return one + other


class Sum(ReduceServer):
    """Sums the numbers in groups of 50."""

    every = 50

    def add(self, one: int, other: int) -> int:
        return one + other


class Join(ReduceServer):
    """Concatenates all messages in the order sent. This is associative but not commutative."""

    def lines(self, one: bytes, other: bytes) -> bytes:
        return one + b"," + other
