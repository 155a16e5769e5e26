"""The whole-path model of `test_model.py`, for routes with a `ReduceServer` or a `MapReduceServer`.

The first run reduces the orders that succeed in it. After the repair, the second run completes the keys that have
failed, and reduces the retried orders by themselves, unless that could give a key a second total.
"""

from __future__ import annotations

import base64
import io
import json
from argparse import Namespace
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import dataclass

import pytest

import palm
from palm.cli.jobs import _list as print_jobs
from palm.errors import BadRequest, HandlerFailed
from palm.testing import Simulation
from tests.named_jobs.distance import DISTANT, choose_round_trip
from tests.named_jobs.pipelines import SEEN, SERVERS, Pipeline, generate
from tests.named_jobs.test_model import Example
from tests.support.examples import ALL, thinned
from tests.support.rare_states import reach

ROUTES = {
    "reduce": ["orders.split", "sums.add"],
    "reduce, plain": ["orders.split", "sums.add", "rows.of_item"],
    "pairs": ["orders.split", "pairs.add"],
    "pairs, plain": ["orders.split", "pairs.add", "rows.of_pair"],
    "finish": ["orders.split", "pairs.finished"],
    "finish, plain": ["orders.split", "pairs.finished", "rows.of_item"],
}
SEEDS_IN_CI = [0, 2, 3, 5, 6, 17, 22, 24, 25, 59]
"""Cheap examples that have every route and rare state between them."""
REFUSE = "CREATE TRIGGER no BEFORE INSERT ON latest WHEN NEW.name IN refused BEGIN SELECT RAISE(ABORT, 'no'); END"

BROKEN: dict[str, set[str]] = {}
"""The keys for which each step after the reduction fails until the repair."""


@dataclass
class Row:
    name: str
    value: int


def row_for(step: str, name: str, value: int) -> Row:
    if name in BROKEN[step] and not SEEN[0].is_repaired:
        raise ValueError("broken")
    return Row(name, value)


def finish(name: bytes, value: int) -> Row:
    return row_for("finish", name.decode(), value)


class Sums(palm.ReduceServer):
    def key(self, item: Row) -> str:
        return item.name

    def add(self, one: Row, other: Row) -> Row:
        return Row(one.name, one.value + other.value)


class Pairs(palm.MapReduceServer):
    def map(self, item: Row) -> list[tuple[bytes, int]]:
        return [(item.name.encode(), item.value)]

    def add(self, one: int, other: int) -> int:
        return one + other

    @palm.function(finish=finish)
    def finished(self, one: int, other: int) -> int:
        return one + other


class Rows(palm.RegisteredServer):
    def of_item(self, item: Row) -> Row:
        return row_for("later", item.name, item.value)

    def of_pair(self, pair: tuple[bytes, int]) -> Row:
        return row_for("later", pair[0].decode(), pair[1])


class Orders(SERVERS["orders"]):
    def split(self, order: dict) -> Iterator[Row]:
        yield from (Row(item["name"], item["value"]) for item in super().split(order))


def total_of(result: list | dict) -> tuple[str, int]:
    if isinstance(result, list):
        return base64.b64decode(result[0]).decode(), result[1]
    return result["name"], result["value"]


class Totals(Example):
    servers = {"orders": Orders, "sums": Sums, "pairs": Pairs, "rows": Rows}

    def __init__(self, sim: Simulation, job: Pipeline) -> None:
        self.has_pairs = job.route[-1] == "pairs.add"
        self.raised: Exception | None = None
        super().__init__(sim, job)

    def _create_tables(self) -> set[str]:
        for database in ("journal", "other"):
            with self.connect(database) as execute:
                execute("CREATE TABLE latest (name BLOB UNIQUE, value INTEGER)")
                execute("CREATE TABLE log (name BLOB, value INTEGER, palm_id TEXT UNIQUE)")
        with self.connect("other") as execute:
            execute("CREATE TABLE refused (name BLOB)")
            execute(REFUSE)
            for name in BROKEN["sink"]:
                execute("INSERT INTO refused VALUES (?), (?)", [name, name.encode()])
        return BROKEN["sink"] if "other table" in self.job.sinks else set()

    def sinks(self) -> list:
        return super().sinks()[1:]

    async def run(self, client) -> None:
        try:
            await super().run(client)
        except (HandlerFailed, BadRequest) as error:
            self.raised = error

    def read(self, sink: str) -> list[tuple]:
        if sink in ("file", "folder"):
            paths = self.sim.folder.glob("out.jsonl" if sink == "file" else "out/*.jsonl")
            return [total_of(json.loads(line)) for path in paths for line in path.read_text().splitlines()]
        with self.connect(sink) as execute:
            rows = execute(f"SELECT name, value FROM {'latest' if sink.endswith('table') else 'log'}")
        assert all(isinstance(name, bytes) == self.has_pairs for name, _ in rows), "bytes stay bytes"
        return [(name.decode() if self.has_pairs else name, value) for name, value in rows]

    def check_totals(self, totals: list[tuple[str, int]], refused: set[str], rule: str) -> None:
        for sink in self.job.sinks:
            expected = [total for total in totals if sink != "other table" or total[0] not in refused]
            assert sorted(self.read(sink)) == sorted(expected), rule

    def check_failures(self, orders: int, keys: set[str]) -> None:
        jobs = self.operator.named_jobs
        failures = list(jobs.failures("job"))
        texts = [f"{one.error} {one.payload}" for one in failures if one.sequence is None]
        assert (len(failures) - len(texts), len(texts)) == (orders, len(keys)), "each failure is listed once"
        for key in keys:
            assert any(key in text or base64.b64encode(key.encode()).decode() in text for text in texts), "it is named"
        with redirect_stdout(io.StringIO()) as listing:
            print_jobs(jobs, Namespace(json=False))
        assert listing.getvalue().splitlines()[1].split()[4] == str(len(failures)), "`palm jobs` counts the failures"


def totals_of(orders: list[dict]) -> Counter[str]:
    totals = Counter[str]()
    for item in (item for order in orders for item in order["items"]):
        totals[item["name"]] += item["value"]
    return totals


def generate_totals(seed: int) -> Pipeline:
    """Generate a short job. An item that is marked as failing after the first stage breaks its key there."""
    job = generate(seed, ROUTES)
    del job.orders[40:], job.due_s[40:]
    steps = {"sink": "sink", "pairs.finished": "finish", "rows.of_item": "later", "rows.of_pair": "later"}
    broken = defaultdict[str | None, set[str]](set)
    for order in job.orders:
        for item in order["items"]:
            if order["fails"] == "orders.split" and seed % 4 < 2:
                item["name"] = f"new{item['name']}"  # so that the retry has keys of its own
            broken[steps.get(item["fails"])].add(item["name"])
    BROKEN.update({step: broken[step] for step in steps.values()})
    return job


def check_example(seed: int) -> None:
    job = generate_totals(seed)
    retried = [order for order in job.orders if order["fails"] == "orders.split"]
    first, second = totals_of([order for order in job.orders if order not in retried]), totals_of(retried)
    failed = (BROKEN["finish"] | BROKEN["later"]) & set(first)
    if failed and failed == set(first):  # with nothing to keep, no message ends, and the next run starts over
        failed_orders, after, second = 0, first + second, Counter()
    else:
        failed_orders, after = len(retried), first
    has_table = any(sink.endswith("table") for sink in job.sinks)
    may_overlap = first.keys() & second.keys() or "pairs.finished" in job.route and first and second
    is_refused = bool(may_overlap)
    with Simulation(seed=seed) as sim:
        choose_round_trip(sim, seed)
        example = Totals(sim, job)
        example.run_under_faults()
        rejected = example.refused & set(first) - failed
        assert isinstance(example.raised, HandlerFailed) == (bool(failed) and failed == set(first)), "no key is left"
        kept = [total for total in first.items() if total[0] not in failed]
        example.check_totals(kept, rejected, "a result fails alone")
        example.check_failures(failed_orders, failed | rejected)

        example.raised = None
        example.repair_and_retry()
        totals = [*after.items(), *([] if is_refused else second.items())]
        example.check_totals(totals, set(), "a retry completes the failed keys, and replaces no total")
        example.check_failures(len(retried) * is_refused, set())
        assert ("delete the job" in str(example.raised)) == is_refused, "a refusal has the remedy"
        ledger = example.operator.named_jobs.info("job").ledger
        assert (ledger.delivered, ledger.in_flight) == (len(job.orders) - len(retried) * is_refused, 0)
    states = {
        "a key fails": failed and kept,
        "a sink rejects a key": rejected,
        "a key and a message fail": failed and retried,
        "a retry is refused": is_refused,
        "a retry adds keys to a keyed table": has_table and first and second and not is_refused,
        "a sink that appends is spared a second total": not has_table and may_overlap,
    }
    for state in filter(states.get, states):
        reach(state)


@pytest.mark.reaches(
    DISTANT,
    "a key fails",
    "a sink rejects a key",
    "a key and a message fail",
    "a retry is refused",
    "a retry adds keys to a keyed table",
    "a sink that appends is spared a second total",
)
@pytest.mark.timeout(0 if ALL else 900)  # all the examples are one test, so that their rare states add up
def test_sinks_hold_the_totals_of_a_plain_loop(pytestconfig: pytest.Config) -> None:
    first = int(pytestconfig.getoption("hypothesis_seed") or 0)  # `nox -s seeds` passes a new one
    for seed in range(first, first + (1000 if ALL else 24)) if ALL or first else thinned(SEEDS_IN_CI):
        try:
            check_example(seed)
        except Exception as error:
            error.add_note(f"to repeat: python -c 'from {__name__} import *; check_example({seed})'")
            raise
