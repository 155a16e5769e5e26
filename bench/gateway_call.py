"""The latency of sequential HTTP calls through a gateway, compared with calls from the Python client."""

from __future__ import annotations

from socket import create_connection
from statistics import median
from time import perf_counter_ns
from urllib.parse import urlsplit

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask

PAYLOAD_BYTES = 100


def measure(*, smoke: bool, rounds: int) -> Figure:
    common = {"calls": 50 if smoke else 3_000, "payload_bytes": PAYLOAD_BYTES, "warm_up": 20 if smoke else 500}
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        url = fleet.gateway(etcd)
        palm, baseline = alternate(
            rounds,
            lambda: median(ask("bench.gateway_call:echo", url=url, **common)) / 1e3,
            lambda: median(ask("bench.client:echo", etcd=etcd, **common)) / 1e3,
        )
    target = "at most 2.0 of a call by Python's client"
    return compared("gateway_call", "µs (median)", palm, baseline, target, lambda _, ratio: ratio <= 2.0, **common)


def echo(url: str, calls: int, payload_bytes: int, warm_up: int) -> list[int]:
    """Return the time (ns) of each call. Uses a raw socket, because Python's HTTP clients take as long as the
    gateway.
    """
    address, payload, times = urlsplit(url), b"x" * payload_bytes, []
    head = f"POST /call/echo.echo HTTP/1.1\r\nHost: {address.netloc}\r\nContent-Length: {payload_bytes}\r\n\r\n"
    request = head.encode() + payload
    with create_connection((address.hostname, address.port), timeout=60) as connection:
        for number in range(warm_up + calls):
            begin = perf_counter_ns()
            connection.sendall(request)
            answer = connection.recv(1 << 16)
            while not answer.endswith(b"\r\n\r\n" + payload):
                answer += connection.recv(1 << 16)
            if number >= warm_up:
                times.append(perf_counter_ns() - begin)
    return times
