"""A map-reduce word count: one server splits files into words, and another adds up the counts.

palm run examples/reduce/words.py:Words
palm run examples/reduce/words.py:Count --workers 2
python examples/reduce/count.py
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

from palm import ReduceServer, RegisteredServer

WORD = re.compile(rb"[A-Za-z_]+")


class Words(RegisteredServer):
    def of(self, source: bytes) -> Iterator[bytes]:
        """Yield each distinct word of a file with its count, such as `word 12`."""
        for word, count in Counter(WORD.findall(source)).items():
            yield b"%s %d" % (word, count)


class Count(ReduceServer):
    """Adds up the counts, giving one result per word."""

    def key(self, counted: bytes) -> bytes:
        return counted.partition(b" ")[0]

    def add(self, one: bytes, other: bytes) -> bytes:
        word, _, count = one.partition(b" ")
        return b"%s %d" % (word, int(count) + int(other.partition(b" ")[2]))


class Sum(ReduceServer):
    """Sums the numbers in groups of 50."""

    every = 50

    def add(self, one: int, other: int) -> int:
        return one + other


class Join(ReduceServer):
    """Concatenates all messages in the order sent. This is associative but not commutative."""

    def lines(self, one: bytes, other: bytes) -> bytes:
        return one + b"," + other
