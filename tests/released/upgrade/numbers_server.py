"""A map-reduce for clients of any release."""

from palm import MapReduceServer


class Numbers(MapReduceServer):
    def map(self, text: bytes) -> list[tuple[int, int]]:
        return [(int(word), 1) for word in text.split()]

    def add(self, one: int, other: int) -> int:
        return one + other
