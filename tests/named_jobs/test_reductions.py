"""The cases of reductions in named jobs that `test_model_of_totals.py` does not generate."""

from __future__ import annotations

import base64
import json
import sqlite3
import tracemalloc
from contextlib import closing, suppress
from decimal import Decimal

import pyarrow.parquet
import pytest

import palm
from palm import Files, HandlerFailed, Table
from palm.errors import BadRequest
from palm.named_jobs.unfinished import ReducedMessages
from palm.testing import Simulation

BROKEN: set[object] = set()


def checked(value):
    if value in BROKEN:
        raise ValueError("broken")
    return value


class Words(palm.MapReduceServer):
    def map(self, line: str) -> list[tuple[str, int]]:
        return [(word, 1) for word in checked(line).split()]

    def add(self, one: int, other: int) -> int:
        return checked(one + other)

    @palm.function(finish=lambda word, count: {"word": checked(word), "n": count})
    def rows(self, one: int, other: int) -> int:
        return one + other


class Groups(Words):
    every = 2


class Frequencies(palm.MapReduceServer):
    def map(self, row: dict) -> list[tuple[int, int]]:
        return [(row["n"], 1)]

    def add(self, one: int, other: int) -> int:
        return one + other


class Untyped(palm.MapReduceServer):
    def map(self, line):
        return [(word, 1) for word in line.split()] + [("text", 1)]

    def add(self, one, other):
        return one + other


class Prices(palm.RegisteredServer):
    def price(self, line: str) -> tuple[bytes, Decimal, dict]:
        return line.encode(), Decimal("1.50"), {"a": 1}

    def items(self, line: str) -> tuple[bytes, ...]:
        return line.encode(), b"1"

    def as_text(self, payload: bytes) -> bytes:
        return json.dumps([base64.b64decode(json.loads(payload)[0]).decode(), "more", None]).encode()


@pytest.fixture(autouse=True)
def servers(sim: Simulation) -> None:
    BROKEN.clear()
    for server in Words, Groups, Frequencies, Untyped, Prices:
        sim.serve(server, name=server.__name__.lower())


def execute(sim: Simulation, sql: str) -> list[tuple]:
    with closing(sqlite3.connect(sim.folder / "shop.db")) as connection, connection:
        return connection.execute(sql).fetchall()


def table(sim: Simulation, **options) -> Table:
    return Table("counts", url=f"sqlite:///{sim.folder}/shop.db", **options)


def results(client) -> list[bytes]:
    return [result for outcome in client.named_jobs.outcomes("job") for result in outcome.results]


def test_each_run_repeats_an_accepted_failed_key_and_keeps_each_other_key_once(sim: Simulation) -> None:
    client, path = sim.client(), sim.folder / "counts.jsonl"
    BROKEN.add(2)
    for _ in range(2):
        [failure] = client.run("job", ["a b", "b c"], "words.add", into=Files(path), max_failures=1).failures()
        assert "key b'b'" in str(failure.error)
        assert path.read_text().split() == ['["a",1]', '["c",1]']
        assert client.named_jobs.info("job").failed_results == len(list(client.named_jobs.failures("job"))) == 1
    BROKEN.clear()
    run = client.run("job", ["a b", "b c"], "words.add", into=Files(path), max_failures=None)
    assert path.read_text().split() == ['["a",1]', '["c",1]', '["b",2]']
    assert (run.ledger.delivered, list(run.failures())) == (2, [])


def test_key_that_fails_in_one_group_is_kept_in_the_others(sim: Simulation) -> None:
    client = sim.client()
    BROKEN.add(2)
    client.run("job", ["a", "a", "a", "b"], "groups.add", max_failures=1)
    assert results(client) == [b'["a",1]', b'["b",1]']
    BROKEN.clear()
    client.run("job", ["a", "a", "a", "b"], "groups.add")
    assert results(client) == [b'["a",1]', b'["b",1]', b'["a",2]']


@pytest.mark.parametrize(
    ("route", "broken", "expected"),
    [
        (["words.rows", "frequencies.add"], {"b"}, [b"[2,1]", b"[1,2]"]),
        ("groups.add", {2, "b c"}, [b'["a",2]', b'["b",1]', b'["c",1]']),
    ],
)
def test_nothing_is_kept_if_the_failure_affects_the_other_results(sim: Simulation, route, broken, expected) -> None:
    client = sim.client()
    BROKEN.update(broken)
    with pytest.raises(HandlerFailed):
        client.run("job", ["a", "a", "b c"], route, max_failures=None)
    assert results(client) == [] and len(list(client.named_jobs.failures("job"))) == 1
    BROKEN.clear()
    client.run("job", ["a", "a", "b c"], route, max_failures=None)
    assert results(client) == expected


@pytest.mark.parametrize("has_stored_keys", [True, False])
def test_retry_does_not_replace_a_total_under_a_primary_key(sim: Simulation, has_stored_keys: bool) -> None:
    execute(sim, "CREATE TABLE counts (word TEXT PRIMARY KEY, n INTEGER)")
    client = sim.client()
    BROKEN.add("a")
    client.run("job", ["a a", "a"], "words.add", into=table(sim), max_failures=None)
    if not has_stored_keys:  # as after a run of release 0.6.0
        with sim.journal.transaction() as tx:
            tx.execute("DELETE FROM palm_stream_states")
    BROKEN.clear()
    client.named_jobs.retry("job")
    with pytest.raises(BadRequest, match="delete the job"):
        client.run("job", ["a a", "a"], "words.add", into=table(sim), max_failures=None)
    assert client.run("job", ["a a", "a"], "words.add", into=table(sim), max_failures=None).ledger.failed == 1
    assert execute(sim, "SELECT * FROM counts") == [("a", 2)]


@pytest.mark.parametrize(
    "runs",
    [
        [{"b"}, {"a b"}],
        [{"b"}, {"a b", "b c", "a c"}],
        [{"b", "a c"}, {"a b"}],
        [{"b", "c"}, {"c", "a b"}, {"b c"}],
        [{"b", "c"}, {"a b", "b c"}, {"c"}, {"b c"}],
    ],
)
@pytest.mark.parametrize("limits", [[0, 0, 0, 0], [None, 0, 0, 0], [0, None, 0, 1], [None] * 4])
def test_each_word_gets_one_total_whichever_words_and_lines_fail_in_each_run(sim: Simulation, runs, limits) -> None:
    """The totals are complete, unless the user has accepted failures and a retry had to be refused."""
    client, lines = sim.client(), ["a b", "b c", "a c"]
    for broken, limit in [*zip(runs, limits, strict=False), (set(), 0)]:
        BROKEN.clear()
        BROKEN.update(broken)
        with suppress(palm.NoSuchJob):
            client.named_jobs.retry("job")
        with suppress(HandlerFailed, BadRequest, palm.TooManyFailures):
            client.run("job", lines, "words.rows", max_failures=limit)
    with suppress(BadRequest):  # retries that have waited for the missing keys
        client.run("job", lines, "words.rows", max_failures=None)
    run = client.run("job", lines, "words.rows", max_failures=None)
    rows = list(map(json.loads, results(client)))
    assert len({row["word"] for row in rows}) == len(rows)
    if run.ledger.failed:
        assert set(limits) != {0} and all("cannot be retried" in str(one.error) for one in run.failures())
    else:
        assert {row["word"]: row["n"] for row in rows} == {"a": 2, "b": 2, "c": 2}


def test_retry_of_a_message_that_a_kept_group_includes_is_refused(sim: Simulation) -> None:
    client, lines = sim.client(), ["a b", "b c"]
    BROKEN.add(2)
    client.run("job", lines, "groups.add", max_failures=None)
    BROKEN.symmetric_difference_update({2, "a b"})
    client.run("job", lines, "groups.add", max_failures=None)
    before = results(client)
    BROKEN.clear()
    client.named_jobs.retry("job")
    with pytest.raises(BadRequest, match="already include.*delete the job"):
        client.run("job", lines, "groups.add", max_failures=None)
    assert results(client) == before and client.named_jobs.info("job").ledger.failed == 1


def test_retry_of_every_message_fills_a_keyed_table(sim: Simulation) -> None:
    client = sim.client()
    BROKEN.add("a a")
    client.run("job", ["a a"], "words.rows", into=table(sim, key="word"), max_failures=None)
    BROKEN.clear()
    client.named_jobs.retry("job")
    client.run("job", ["a a"], "words.rows", into=table(sim, key="word"), max_failures=None)
    assert execute(sim, "SELECT * FROM counts") == [("a", 2)]


def test_items_of_a_tuple_reach_a_table_with_their_types(sim: Simulation) -> None:
    execute(sim, "CREATE TABLE counts (word BLOB UNIQUE, price REAL, extra JSON)")
    sim.client().run("job", ["two", ""], "prices.price", into=table(sim, key="word"))
    assert sorted(execute(sim, "SELECT * FROM counts")) == [(b"", 1.5, '{"a":1}'), (b"two", 1.5, '{"a":1}')]


@pytest.mark.parametrize("function", ["price", "items"])
def test_text_from_a_later_stage_does_not_inherit_the_bytes_of_a_tuple(sim: Simulation, function: str) -> None:
    execute(sim, "CREATE TABLE counts (word UNIQUE, note, extra)")
    sim.client().run(
        "job", ["word"], [f"prices.{function}", "prices.as_text"], into=table(sim, key="word"), max_failures=None
    )
    assert execute(sim, "SELECT * FROM counts") == [("word", "more", None)]


def test_tuple_of_any_length_reaches_a_table_as_bytes_and_keeps_its_released_type_in_parquet(sim: Simulation) -> None:
    execute(sim, "CREATE TABLE counts (word BLOB UNIQUE, n BLOB)")
    path = sim.folder / "counts.parquet"
    sim.client().run("job", ["two"], "prices.items", into=[table(sim, key="word"), Files(path)])
    assert execute(sim, "SELECT * FROM counts") == [(b"two", b"1")]
    assert pyarrow.parquet.read_table(path).to_pylist() == [{"value": ["dHdv", "MQ=="]}]


def test_bytes_and_text_in_pairs_without_hints_stay_apart(sim: Simulation) -> None:
    execute(sim, "CREATE TABLE counts (word UNIQUE, n INTEGER)")
    sim.client().run("job", [b"two \xff", b"two"], "untyped.add", into=table(sim, key="word"))
    assert dict(execute(sim, "SELECT * FROM counts")) == {b"two": 2, b"\xff": 1, "text": 2}


@pytest.mark.parametrize(("function", "warnings"), [("add", 2), ("rows", 0)])
def test_each_sink_that_puts_pairs_into_one_column_logs_the_remedy(sim: Simulation, caplog, function, warnings) -> None:
    sinks = [table(sim), Files(sim.folder / "counts.csv"), Files(sim.folder / "counts.jsonl")]
    sim.client().run("job", ["a b"], f"words.{function}", into=sinks)
    assert sum("finish=" in record.getMessage() for record in caplog.records) == warnings


def test_sent_messages_take_memory_only_for_their_gaps() -> None:
    messages = ReducedMessages()
    tracemalloc.start()
    for start in range(0, 20_000, 2_000):
        messages.add(range(start, start + 1_000))
        messages.add([start + 1_000, *range(start + 1_002, start + 2_000)])
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size < 10_000
    assert messages.finish([0, 1_000, 1_001, 1_999, 19_989]) == [0, 1_000, 1_002, 2_000, 19_999]
