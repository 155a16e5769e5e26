"""Servers for client tests: generators, an at-most-once function, a reduction, and a record of the messages that
ran.
"""

from palm import MapReduceServer, ReduceServer, RegisteredServer, function


class Ferry(RegisteredServer):
    def words(self, message):
        yield from message.split()

    @function(at_most_once=True)
    def pay(self, message):
        return message

    def trace(self, message):
        return self.message.trace


class Sum(ReduceServer):
    def add(self, one: int, other: int) -> int:
        return one + other


class Tally(MapReduceServer):
    def map(self, line: str) -> list[tuple[str, int]]:
        return [(word, 1) for word in line.split()]

    def add(self, one: int, other: int) -> int:
        return one + other


class Notes(RegisteredServer):
    def __init__(self):
        super().__init__()
        self._notes = []

    def add(self, message):
        """Remember the message, and return all messages so far."""
        self._notes.append(message)
        return b" ".join(self._notes)
