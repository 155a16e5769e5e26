"""A `finish` that yields gives several results for a key: all of them, once, or none."""

import json
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from random import Random

import pyarrow.parquet
import pytest

import palm
from palm import Files
from palm.errors import BadFrame, HandlerFailed
from palm.testing import Simulation
from palm.wire.fold import FINISH, check_table
from palm.wire.palm_pb2 import Fold
from tests.server.test_map_reduce import run, vary_limits
from tests.server.test_map_reduce_finish import finishing
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach


@dataclass
class Sale:
    customer: int
    id: int
    day: date
    price: Decimal


def servers_for(broken_in_finish, broken_in_next_stage):
    """The arguments are sets of ids, which the test may change between runs."""

    def latest_first(customer: int, sales: list[Sale]) -> Iterator[Sale]:
        time.sleep(0.05)
        for sale in reversed(sales[1:]):  # a customer with one sale has no row
            if sale.id in broken_in_finish:
                raise ValueError("broken")
            yield sale

    class Sales(palm.MapReduceServer):
        def map(self, sale: Sale) -> list[tuple[int, list[Sale]]]:
            return [(sale.customer, [sale])]

        @palm.function(finish=latest_first)
        def collect(self, left: list[Sale], right: list[Sale]) -> list[Sale]:
            return left + right

    class Audit(palm.RegisteredServer):
        def check(self, sale: Sale) -> Sale:
            if sale.id in broken_in_next_stage:
                raise ValueError("broken")
            return sale

    return Sales, Audit


def expected_rows(sales, broken):
    """Return the rows of each customer without a broken one."""
    collected = {}
    for sale in sales:
        collected.setdefault(sale.customer, []).append(vars(sale))
    rows = {customer: own[:0:-1] for customer, own in collected.items()}
    return {customer: own for customer, own in rows.items() if own and broken.isdisjoint(row["id"] for row in own)}


def written_rows(folder):
    rows = {}
    for path in sorted(folder.glob("*.parquet")):
        for row in pyarrow.parquet.read_table(path).to_pylist():
            rows.setdefault(row["customer"], []).append(row)
    return rows


@pytest.mark.reaches("a failed key", "a crash")
@pytest.mark.parametrize("kind", ["ordinary", "direct", "further stage"])
@random_examples(4)
def test_each_key_has_all_its_rows_once_or_none(kind, seed):
    rng = Random(seed)
    sales = [Sale(rng.randrange(12), id, date(2024, 1, 1 + id % 28), Decimal(id) / 4) for id in range(40)]
    broken = set(rng.sample(range(40), rng.choice([0, 2, 5])))
    route = ["sales.collect", "audit.check"] if kind == "further stage" else "sales.collect"
    servers = servers_for(set(), broken) if kind == "further stage" else servers_for(broken, set())
    with pytest.MonkeyPatch.context() as patch, Simulation(seed=seed) as sim:
        vary_limits(rng, patch)
        patch.setattr("palm.core.client.reduction_merge.MIN_FINISH_REQUESTS", rng.choice([1, 2, 64]))
        patch.setattr("palm.runtime.user_code.queues.fold.FULL_ANSWER_BYTES", rng.choice([1, 300, 10**6]))
        for name, server in zip(["sales", "audit"], servers, strict=True):
            sim.serve(server, name=name, instances=2, allow_files=[sim.folder])
        (sim.folder / "in.jsonl").write_text("".join(json.dumps(vars(sale), default=str) + "\n" for sale in sales))
        client, out = sim.client(), sim.folder / "out"

        def crash(target):
            sim.crash("client") if target == "client" else sim.restart(target)
            reach("a crash")

        def run_job():
            source, sink = Files(sim.folder / "in.jsonl"), Files(out / "{id}.parquet")
            return client.run("job", source, route, into=sink, direct=kind == "direct", max_failures=None)

        for target in "sales[0]", "client":
            sim.at(sim.now + rng.uniform(0, 0.8), lambda target=target: crash(target))
        while True:
            with suppress(HandlerFailed):
                run_job()
            expected = expected_rows(sales, broken)
            written = written_rows(out)
            if kind == "further stage":  # its results are in the order in which they end
                for rows in written.values():
                    rows.sort(key=lambda row: -row["id"])
            assert written == expected
            if expected == expected_rows(sales, set()):
                break
            reach("a failed key")
            assert list(client.named_jobs.failures("job"))
            if kind == "direct":  # it cannot be retried
                return
            broken.pop()
        assert run_job().ledger.delivered == len(sales)


@pytest.mark.parametrize("direct", [False, True])
def test_rows_get_the_column_types_of_the_hint(sim: Simulation, direct):
    sim.serve(servers_for(set(), set())[0], name="sales", allow_files=[sim.folder])
    (sim.folder / "in.csv").write_text("customer,id,day,price\n" + "1,1,2024-01-02,1.50\n" * 3)
    sink = Files(sim.folder / "out/{id}.parquet")

    sim.client().run("job", Files(sim.folder / "in.csv"), "sales.collect", into=sink, direct=direct)

    table = pyarrow.parquet.read_table(sim.folder / "out")
    assert list(map(str, table.schema.types)) == ["int64", "int64", "date32[day]", "decimal128(38, 18)"]
    assert len(table) == 2


def test_rows_keep_the_order_of_their_keys_and_are_encoded_as_they_are_yielded():
    def count_up(key, count):
        row = {"key": key}
        for row["number"] in range(count):
            yield row
            yield None

    results, errors = run(finishing(count_up), [2, 0, 1], dict)
    assert (results, errors) == ([{"key": 2, "number": 0}, {"key": 2, "number": 1}, {"key": 1, "number": 0}], [])


def test_returned_iterator_gives_rows_and_a_list_stays_one_result():
    assert run(finishing(lambda key, _: iter([key, key])), [7], int) == ([7, 7], [])
    assert run(finishing(lambda key, _: [key, key]), [7], list) == ([[7, 7]], [])


def test_key_over_a_limit_fails_alone_and_its_generator_is_closed():
    closed = []
    rows_of_key = [[b"a"] * 65_536, [b"b"] * 65_537, [b"c" * (1 << 20)] * 32, [b"d" * (1 << 20)] * 32 + [b"d"]]

    def rows(key, _) -> Iterator[bytes]:
        try:
            yield from rows_of_key[key]
        finally:
            closed.append(key)

    results, errors = run(finishing(rows), range(4), None)
    assert Counter(result[:1] for result in results) == {b"a": 65_536, b"c": 32}
    assert [error.kind for error in errors] == ["TooManyResults", "PayloadTooLarge"]
    assert all('"Join many rows to a small table" in docs/from-beam-spark.md' in error.text for error in errors)
    assert sorted(closed) == [0, 1, 2, 3]


def test_keys_that_together_exceed_a_message_are_each_finished_once(monkeypatch):
    monkeypatch.setattr("palm.core.client.reduction_merge.MIN_FINISH_REQUESTS", 1)
    calls = []

    def rows(key, _) -> Iterator[bytes]:
        calls.append(key)
        yield from [bytes([key]) * (1 << 20)] * 7

    results, errors = run(finishing(rows), range(10), None)
    assert ([result[0] for result in results], errors) == (sorted(list(range(10)) * 7), [])
    assert calls == list(range(10))


def test_long_key_does_not_count_once_for_each_row():
    server = finishing(lambda key, _: iter([b""] * 2000), key_hint=str, pairs_of=lambda n: [("k" * 100_000, n)])
    assert run(server, [1], None) == ([b""] * 2000, [])


def test_rows_are_the_input_of_a_second_reduction(sim: Simulation):
    sim.serve(finishing(lambda key, count: iter(range(count))), name="first")
    sim.serve(finishing(None, pairs_of=lambda n: [(n, 1)]), name="second")
    pairs = sim.client().map([3, 2], ["first.add", "second.add"], returns=list)
    assert list(pairs) == [[0, 2], [1, 2], [2, 1]]


@pytest.mark.parametrize("counts", [[], [2], [1, 0]])
def test_answer_whose_counts_do_not_match_its_rows_is_rejected(counts):
    answer = Fold(key=[b"k"], value=[b"1"], first=[0], later_rows=[b"2"], later_row_counts=counts)
    with pytest.raises(BadFrame, match="counts of rows"):
        check_table(FINISH + answer.SerializeToString())
