"""Two stages of `STAGE_S` seconds each. `first` has equal instances, and `second` has a leader and workers."""

import os
import time

from palm import ButterflyServer, RegisteredServer

STAGE_S = float(os.environ.get("STAGE_S", "0.002"))


def first(payload: bytes) -> bytes:
    return payload + b"!"


def second(payload: bytes) -> bytes:
    return payload[::-1]


class First(RegisteredServer):
    def stamp(self, message: bytes) -> bytes:
        time.sleep(STAGE_S)
        return first(message)


class Second(ButterflyServer):
    def turn(self, message: bytes) -> bytes:
        time.sleep(STAGE_S)
        return second(message)
