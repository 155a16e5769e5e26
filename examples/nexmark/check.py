"""Runs Nexmark queries 1, 2, 5 and 7 on an open stream, and compares their results with a serial computation.
Runs queries 3, 4, 6, 9 and 11 on finite sources, and compares their results with DuckDB's (`pip install duckdb`).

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

from queries import ROUTES, Auction, Bid, Person  # type: ignore[import-not-found]  # in this directory

from palm import Client, Merge

TIMEOUT_S = 30

SALES = """WITH sale AS (
    SELECT auction.id, seller, category, expires, bidder, price FROM auction JOIN bid ON bid.auction = auction.id
    WHERE bid.at >= auction.at AND bid.at < expires
    QUALIFY row_number() OVER (PARTITION BY auction.id ORDER BY price DESC, bid.at) = 1
)"""
SQL = {
    3: """SELECT name, state, auction.id FROM person JOIN auction ON seller = person.id
        WHERE category = 10 AND state IN ('OR', 'ID', 'CA')""",
    4: f"""{SALES} SELECT category, sum(price) OVER so_far // count(*) OVER so_far FROM sale
        WINDOW so_far AS (PARTITION BY category ORDER BY expires)""",
    6: f"""{SALES} SELECT seller, sum(price) OVER latest // count(*) OVER latest FROM sale
        WINDOW latest AS (PARTITION BY seller ORDER BY expires ROWS 9 PRECEDING)""",
    9: f"{SALES} SELECT id, bidder, price FROM sale",
    11: """WITH gap AS (SELECT *, bid.at - lag(bid.at) OVER (PARTITION BY bidder ORDER BY bid.at) AS pause FROM bid),
        numbered AS (SELECT *, count(*) FILTER (pause >= 10) OVER (PARTITION BY bidder ORDER BY gap.at) AS n FROM gap)
        SELECT bidder, count(*), min(numbered.at), max(numbered.at) FROM numbered GROUP BY bidder, n""",
}


def generate(count: int) -> list[Bid]:
    """Return 20 bids for each second, up to a second out of order. Newer auctions get most of them."""
    rng = random.Random(28)
    return [
        Bid(n // 30 + rng.randrange(10), rng.randrange(500), rng.randrange(100, 300), 1000 + n / 20 - rng.random())
        for n in range(count)
    ]


def generate_tables(count: int) -> dict[str, list[Any]]:
    """Return the bids with their auctions, each of which misses its first and last bids, and a few sellers."""
    rng = random.Random(29)
    return {
        "person": [Person(id, f"person {id}", ["OR", "ID", "CA", "WA", "NY"][id % 5]) for id in range(8)],
        "auction": [
            Auction(id, rng.randrange(8), 10 + rng.randrange(2), 988 + id * 1.5, 997 + id * 1.5 + rng.random() * 4)
            for id in range(count // 30 + 10)
        ],
        "bid": generate(count),
    }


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


def in_duckdb(query: int, tables: dict[str, list[Any]]) -> list[Any]:
    import duckdb  # only these queries need it

    with duckdb.connect() as database:
        for name, rows in tables.items():
            shape = [{column: type(value).__name__ for column, value in vars(rows[0]).items()}]
            structure = json.dumps(shape).replace('"str"', '"varchar"').replace('"float"', '"double"')
            data = json.dumps(list(map(vars, rows)))
            database.execute(
                f"CREATE TABLE {name} AS SELECT unnest(from_json(?, '{structure}'), max_depth := 2)", [data]
            )
        return sorted(database.execute(SQL[query]).fetchall())


def in_palm(client: Client, name: str, query: int, tables: dict[str, list[Any]]) -> list[Any]:
    names = ["person", "auction"] if query == 3 else ["auction", "bid"]
    source = tables["bid"] if query == 11 else Merge(**{one: tables[one] for one in names})
    outcomes = client.run(name, source, ROUTES[query], returns=dict).outcomes()
    results = [result for outcome in outcomes for result in outcome.results]
    if query == 9:
        return sorted((sale["auction"]["id"], sale["bid"]["bidder"], sale["bid"]["price"]) for sale in results)
    return sorted(tuple(result.values()) for result in results)


def run(client: Client, query: int, count: int = 5_000) -> tuple[list[Any], list[Any]]:
    """Return the results of the cluster and the expected ones, both sorted."""
    name = f"nexmark-{query}-{uuid.uuid4().hex[:8]}"
    if query in SQL:
        tables = generate_tables(count)
        return in_palm(client, name, query, tables), in_duckdb(query, tables)
    bids = generate(count)
    expected = serial(query, bids)
    feed = Feed(bids, len(expected))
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
            judge = "DuckDB" if query in SQL else "a serial computation"
            print(f"query {query}: {len(results)} results, {verdict} {judge}{last}")
