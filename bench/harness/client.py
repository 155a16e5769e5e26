"""The PALM clients of the benchmarks. Each function runs in a separate process."""

from __future__ import annotations

from itertools import repeat
from time import monotonic, perf_counter, perf_counter_ns, sleep
from typing import Iterator

from palm import Client
from palm.core.client.window import WINDOW

START_S = 30.0


def stream(
    etcd: str, route: list[str], messages: int, payload_bytes: int, window: int, warm_up: int, record: str = ""
) -> float:
    """Return the messages per second along the route. `record` is a file for `palm calibrate`."""
    payload = b"x" * payload_bytes
    with Client(etcd, window=_window(window), record=record) as client:
        _exhaust(client, route, payload, warm_up)
        begin = perf_counter()
        _exhaust(client, route, payload, messages)
        return messages / (perf_counter() - begin)


def timed(
    etcd: str,
    server: str,
    instances_here: int,
    route: list[str],
    messages: int,
    payload_bytes: int,
    window: int,
    warm_up: int,
    record: str = "",
) -> tuple[float, float]:
    """Return the messages per second and the p99 latency (ms) of a route that echoes its payloads.

    Latency runs from reading a payload to delivering its result. `record` is a file for `palm calibrate`.
    """
    instances(etcd, server, instances_here)
    rest = b"x" * (payload_bytes - 8)

    def stamped() -> Iterator[bytes]:
        for _ in range(messages):
            yield perf_counter_ns().to_bytes(8, "big") + rest

    with Client(etcd, window=_window(window), record=record) as client:
        _exhaust(client, route, b"x" * payload_bytes, warm_up)
        times = []
        begin = perf_counter()
        for result in client.map(stamped(), route):
            times.append(perf_counter_ns() - int.from_bytes(result[:8], "big"))
        rate = messages / (perf_counter() - begin)
    return rate, sorted(times)[-(-99 * len(times) // 100) - 1] / 1e6


def instances(etcd: str, server: str, count: int) -> dict[str, str]:
    """Wait until a server has `count` instances and, if it is parallel, a leader. Returns their roles by pid."""
    end = monotonic() + START_S
    with Client(etcd) as client:
        while monotonic() < end:
            registered = [instance for instance in client.instances() if instance.server == server]
            if len(registered) == count and ({instance.role for instance in registered} != {"worker"}):
                return {str(instance.pid): instance.role for instance in registered}
            sleep(0.02)
    raise RuntimeError(f"{count} instances of {server!r} did not register within {START_S:g} s: {registered}")


def _exhaust(client: Client, route: list[str], payload: bytes, messages: int) -> None:
    taken = 0
    for _ in client.map(repeat(payload, messages), route):
        taken += 1
    assert taken == messages, f"got {taken} results for {messages} messages"


def _window(size: int) -> int:
    """Return the client's default window, which grows by itself, if `size` is the size at which it starts."""
    return WINDOW if size == WINDOW else size
