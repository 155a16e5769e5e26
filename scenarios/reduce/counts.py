"""Two word counts with the same results: a generator before a reduction, and a map-reduce before a formatter."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

from palm import MapReduceServer, ReduceServer, RegisteredServer

WORD = re.compile(rb"[A-Za-z_]+")


class Words(RegisteredServer):
    def of(self, source: bytes) -> Iterator[bytes]:
        """Yield each distinct word with its count, such as `word 12`."""
        for pair in Counter(WORD.findall(source)).items():
            yield b"%s %d" % pair

    def line(self, pair: tuple[bytes, int]) -> bytes:
        return b"%s %d" % pair


class Count(ReduceServer):
    def key(self, counted: bytes) -> bytes:
        return counted.partition(b" ")[0]

    def add(self, one: bytes, other: bytes) -> bytes:
        word, _, count = one.partition(b" ")
        return b"%s %d" % (word, int(count) + int(other.partition(b" ")[2]))


class MapCount(MapReduceServer):
    def map(self, source: bytes) -> Iterator[tuple[bytes, int]]:
        for word in WORD.findall(source):
            yield word, 1

    def add(self, one: int, other: int) -> int:
        return one + other
