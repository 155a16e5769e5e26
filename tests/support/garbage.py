"""Finds the payloads that only the garbage collector would free.

Python starts its collector by the number of objects and not by their size, so large payloads in reference cycles pile
up. As a script, this runs the `palm` command without the collector, and answers `ask` on the socket in its first
argument.
"""

from __future__ import annotations

import gc
import runpy
import sys
import threading
from multiprocessing.connection import Client, Listener
from types import FrameType, FunctionType

from google.protobuf.message import Message

PAYLOAD_BYTES = 200_000


def cycles_with_payloads() -> list[str]:
    """Collect the garbage, and describe the reference cycles that have kept a payload."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    garbage = {id(value): value for value in gc.garbage}
    gc.garbage.clear()
    referrers: dict[int, list[int]] = {key: [] for key in garbage}
    for key, value in garbage.items():
        for referent in gc.get_referents(value):
            referrers.get(id(referent), []).append(key)
    holders = [key for key, value in garbage.items() if _has_payload(value)]
    cycles = [[_name(garbage[key]) for key in _nearest_cycle(holder, referrers)] for holder in holders]
    del garbage
    gc.collect()
    return sorted({frozenset(names): " <- ".join(names) for names in cycles}.values())


def _has_payload(container: object) -> bool:
    for value in gc.get_referents(container):
        if type(value) in (bytes, bytearray, memoryview, str) and len(value) >= PAYLOAD_BYTES:
            return True
        if issubclass(type(value), Message) and value.ByteSize() >= PAYLOAD_BYTES:
            return True
        if not gc.is_tracked(value) and not isinstance(value, type) and _has_payload(value):
            return True
    return False


def _nearest_cycle(key: int, referrers: dict[int, list[int]]) -> list[int]:
    path: list[int] = []
    while key not in path:
        path.append(key)
        key = next(iter(referrers[key]), key)
    return path[path.index(key) :]


def _name(value: object) -> str:
    if isinstance(value, FrameType):
        return f"frame of {value.f_code.co_qualname}"
    return value.__qualname__ if isinstance(value, FunctionType) else type(value).__name__


def ask(address: str) -> list[str]:
    """Return `cycles_with_payloads` of the process that runs this script."""
    with Client(address) as connection:
        return connection.recv()


def _answer(listener: Listener) -> None:
    while True:
        with listener.accept() as connection:
            connection.send(cycles_with_payloads())


if __name__ == "__main__":
    del sys.path[0]
    gc.set_threshold(0)
    threading.Thread(target=_answer, args=(Listener(sys.argv.pop(1)),), daemon=True).start()
    runpy.run_module("palm", run_name="__main__")
