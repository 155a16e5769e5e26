"""Servers that split messages and join their parts again, on any release."""

from palm import ReduceServer, RegisteredServer


class Split(RegisteredServer):
    def letters(self, message):
        for letter in message.decode():
            yield letter.encode()


class Join(ReduceServer):
    def both(self, one, other):
        return one + other
