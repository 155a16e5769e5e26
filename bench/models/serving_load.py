"""The load of the serving benchmarks: connections that each send their next request when the last is answered.

It shares the cores with the system under test, so it uses plain streams, which cost far less than an HTTP client.
"""

from __future__ import annotations

import asyncio
import json
import re
from itertools import cycle
from random import Random
from statistics import median
from time import perf_counter
from typing import NamedTuple
from urllib.parse import urlsplit

import uvloop

from bench.models.serving_models import DIMENSIONS

_SENTENCE = "a small red kite rose over the field while two dogs ran along the river"
_CONTENT_LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)


class Endpoint(NamedTuple):
    url: str
    takes_lists: bool = False
    """Whether a request holds its text in a list, as BentoML's batching requires."""


class Load(NamedTuple):
    requests_per_s: float
    median_ms: float


def apply_load(endpoint: Endpoint, connections: int, seconds: float) -> Load:
    """Send at least one request on each connection. Raises ConnectionError unless every answer is a vector."""
    url, requests = urlsplit(endpoint.url), cycle(_requests(endpoint))
    latencies: list[float] = []

    async def keep_sending(until: float) -> None:
        reader, writer = await asyncio.open_connection(url.hostname, url.port)
        try:
            while True:
                sent_at = perf_counter()
                writer.write(next(requests))
                await _read_vector(reader)
                latencies.append(perf_counter() - sent_at)
                if perf_counter() >= until:
                    return
        finally:
            writer.close()

    async def run() -> float:
        began = perf_counter()
        async with asyncio.timeout(seconds + 60):
            await asyncio.gather(*(keep_sending(began + seconds) for _ in range(connections)))
        return perf_counter() - began

    took_s = uvloop.run(run())
    return Load(len(latencies) / took_s, median(latencies) * 1e3)


def _requests(endpoint: Endpoint) -> list[bytes]:
    url, rng = urlsplit(endpoint.url), Random(0)
    requests = []
    for _ in range(100):
        text = " ".join(rng.choices(_SENTENCE.split(), k=10))
        body = json.dumps({"text": [text] if endpoint.takes_lists else text})
        headers = f"Host: {url.netloc}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        requests.append(f"POST {url.path} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode())
    return requests


async def _read_vector(reader: asyncio.StreamReader) -> None:
    head = await reader.readuntil(b"\r\n\r\n")
    length = _CONTENT_LENGTH.search(head)
    body = await reader.readexactly(int(length[1])) if length else b""
    if not head.startswith(b"HTTP/1.1 200") or body.count(b",") != DIMENSIONS - 1:
        raise ConnectionError(f"the answer is not a vector: {head + body!r:.500}")
