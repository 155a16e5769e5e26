"""Runs Nexmark queries 1, 2, 5 and 7 on an open stream, and compares their results with a serial computation.

python examples/nexmark/check.py [BIDS]    # after starting the servers in queries.py
"""

from __future__ import annotations

import json
import random
import sys
import time
import uuid
from collections import Counter, defaultdict
from typing import Any

from queries import ROUTES, Bid  # type: ignore[import-not-found]  # in this directory

from palm import Client

TIMEOUT_S = 30


def generate(count: int) -> list[Bid]:
    """Return 20 bids for each second, up to a second out of order. Newer auctions get most of them."""
    rng = random.Random(28)
    return [
        Bid(n // 30 + rng.randrange(10), rng.randrange(500), rng.randrange(100, 300), 1000 + n / 20 - rng.random())
        for n in range(count)
    ]


class Feed:
    """A source and a sink. The source stays open until the sink has the expected number of results."""

    def __init__(self, bids: list[Bid], expected: int) -> None:
        self.results: dict[str, Any] = {}
        self._bids = bids
        self._expected = expected
        self._written_at = time.monotonic()

    def read(self, position: int | None) -> list[tuple[int, Bid]] | None:
        start = 0 if position is None else position + 1
        if start >= len(self._bids) and len(self.results) >= self._expected:
            return None
        if time.monotonic() - self._written_at > TIMEOUT_S:
            raise TimeoutError(f"only {len(self.results)} of {self._expected} results have arrived")
        return list(enumerate(self._bids[start : start + 500], start))

    def ack(self, position: int) -> None:
        """A broker would be told here that it may forget these bids."""

    def write(self, output: Any) -> None:
        self.results.update((id, json.loads(payload)) for id, payload in output)
        self._written_at = time.monotonic()


def serial(query: int, bids: list[Bid]) -> list[Any]:
    if query == 1:
        return [vars(bid) | {"price": bid.price * 908 // 1000} for bid in bids]
    if query == 2:
        return [vars(bid) for bid in bids if bid.auction % 7 == 0]
    windows: dict[float, list[Bid]] = defaultdict(list)
    for bid in bids:
        for start in [bid.at // 2 * 2 - back for back in range(0, 10, 2)] if query == 5 else [bid.at // 10 * 10]:
            windows[start].append(bid)
    answer = []
    for start, inside in windows.items():
        counts = Counter(bid.auction for bid in inside)
        scores = list(counts.items()) if query == 5 else [(bid.bidder, bid.price) for bid in inside]
        top = max(score for _, score in scores)
        answer.append([start, top, sorted(id for id, score in scores if score == top)])
    return answer


def run(client: Client, query: int, count: int = 5_000) -> tuple[list[Any], list[Any]]:
    """Return the results of the cluster and those of the serial computation, both sorted."""
    bids = generate(count)
    expected = serial(query, bids)
    feed = Feed(bids, len(expected))
    name = f"nexmark-{query}-{uuid.uuid4().hex[:8]}"
    client.run(name, feed, ROUTES[query], into=feed)
    results = list(feed.results.values())
    if query in (5, 7):
        results = [[result["start"], result["value"]["score"], sorted(result["value"]["ids"])] for result in results]
    return sorted(results, key=str), sorted(expected, key=str)


if __name__ == "__main__":
    with Client() as client:
        for query in ROUTES:
            results, expected = run(client, query, *map(int, sys.argv[1:2]))
            verdict = "matching" if results == expected else "NOT matching"
            last = f"; the last is {results[-1]}" if results else ""
            print(f"query {query}: {len(results)} results, {verdict} a serial computation{last}")
