"""Two stages of 2 ms each. `first` has equal instances, and `second` has a leader and workers."""

import time

from palm import ButterflyServer, RegisteredServer


def first(payload: bytes) -> bytes:
    return payload + b"!"


def second(payload: bytes) -> bytes:
    return payload[::-1]


class First(RegisteredServer):
    def stamp(self, message: bytes) -> bytes:
        time.sleep(0.002)
        return first(message)


class Second(ButterflyServer):
    def turn(self, message: bytes) -> bytes:
        time.sleep(0.002)
        return second(message)
