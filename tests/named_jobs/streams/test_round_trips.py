"""A stream's round trips to its journal depend neither on the number of keys nor on the distance."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

import palm
from palm.journal.urls import open_journal
from palm.named_jobs.connector import Connector
from palm.named_jobs.streams import sender
from palm.named_jobs.streams.sender import BatchSize
from palm.named_jobs.streams.tables import StateTable
from palm.testing import simulate
from tests.named_jobs.streams.test_tables import INSERT_JOB
from tests.support.round_trips import counting_round_trips


class Keyed(palm.KeyedServer):
    call_s = 0.0

    def key(self, event: dict) -> int:
        return event["key"]

    def add(self, count: int | None, event: dict) -> tuple[int, int]:
        if self.call_s:
            time.sleep(self.call_s)
        return (count or 0) + 1, 1


class Windowed(palm.WindowedServer):
    window = palm.Window(60)
    key = Keyed.key

    def time(self, event: dict) -> float:
        return event["at"]

    def add(self, first: dict, second: dict) -> dict:
        return second


class Clocked(palm.TimedServer):
    key = Keyed.key

    def add(self, seen_at: float | None, event: dict) -> tuple[float, None]:
        return self.now, None

    def due(self, seen_at: float) -> float:
        return seen_at + 60

    def on_due(self, seen_at: float) -> tuple[None, float]:
        return None, seen_at


class Timed(Clocked):
    time = Windowed.time


def events(count: int) -> list[dict]:
    return [{"key": number * 7 % 1023, "at": number / 10} for number in range(count)]


@pytest.mark.parametrize("round_trip_ms", [20, 200])
@pytest.mark.parametrize(("server", "most"), [(Keyed, 58), (Windowed, 83), (Timed, 102), (Clocked, 113)])
def test_whole_stream_takes_few_round_trips(server: type, most: int, round_trip_ms: int) -> None:
    with simulate(server, name="stage") as sim:
        sim.journal.round_trip_ns = round_trip_ms * 1_000_000
        run = sim.client().run("job", events(2000), "stage.add")
        assert sim.journal.round_trips <= most
        assert run.ledger.delivered == 2000


@pytest.mark.parametrize("database", ["postgres_url", "pgbouncer_url"])
@pytest.mark.parametrize("count", [2, 3071])
def test_any_number_of_states_takes_the_same_round_trips(request, database: str, count: int) -> None:
    rows = [(number % 50, b"'%d?%%s" % number, b"\0%d" % number) for number in range(count)]
    states = {(end, key): value for end, key, value in rows}
    with counting_round_trips(request.getfixturevalue(database)) as trips, closing(open_journal(trips.url)) as journal:

        def transact(work, round_trips: int):
            """Run `work` in a transaction, whose commit is one of the `round_trips`."""
            before = trips.count
            with journal.transaction() as tx:
                result = work(tx)
            assert trips.count - before == round_trips
            return result

        with journal.transaction() as tx:
            table = StateTable(tx.execute(INSERT_JOB)[0][0], 0)
        transact(lambda tx: table.save(tx, rows), 1)
        assert transact(lambda tx: table.load(tx, states), 2) == states
        transact(lambda tx: table.archive(tx, sorted(rows), now=0), 1)
        assert transact(lambda tx: table.load_closed(tx, set(states)), 3) == states
        transact(lambda tx: table.save(tx, [(*state_key, None) for state_key in states]), 2)


@pytest.fixture
def batch_seconds(monkeypatch) -> list[tuple[int, float]]:
    """The size of each batch, and the duration by which the next one was sized."""
    batches = []
    record = BatchSize.record

    def observe(size: BatchSize, count: int, seconds: float, *others) -> None:
        batches.append((count, seconds))
        record(size, count, seconds, *others)

    monkeypatch.setattr(BatchSize, "record", observe)
    return batches


@pytest.mark.parametrize("round_trip_ms", [0, 200])
def test_batches_are_sized_by_the_functions_time_at_any_distance(batch_seconds, round_trip_ms: int) -> None:
    """The writer of the sink also waits for commits, which must not be taken off the function's time."""
    with simulate(type("Slow", (Keyed,), {"call_s": 0.02}), name="stage") as sim:
        sim.journal.round_trip_ns = round_trip_ms * 1_000_000
        sim.client().run("job", events(500), "stage.add", into=palm.Files(sim.folder / "{id}.jsonl"))
    assert {round(count, -1) for count, _ in batch_seconds[2:-1]} == {50}


def test_time_that_a_sink_spends_in_the_commit_is_not_discounted(batch_seconds) -> None:
    class SlowTable(Connector):
        def is_in(self, journal) -> bool:
            return True

        def write_in(self, tx, output: palm.Output) -> None:
            time.sleep(0.02 * len(output.payloads))

        write = write_in

    with simulate(Keyed, name="stage") as sim:
        sim.journal.round_trip_ns = 2_000_000
        sim.client().run("job", events(400), "stage.add", into=SlowTable())
    assert max(seconds for _, seconds in batch_seconds) > 4


@pytest.mark.parametrize("round_trip_ms", [0, 200])
def test_idle_window_closes_between_dropped_records_or_the_job_warns(monkeypatch, caplog, round_trip_ms: int) -> None:
    monkeypatch.setattr(sender, "OVERDUE_IDLE_S", 4)
    outputs, outputs_before_the_end = [], []

    class Filter(palm.RegisteredServer):
        def wanted(self, event: dict) -> dict | None:
            return event or None

    class Sink:
        write = outputs.append

    def source():
        yield from events(1)
        for _ in range(50):
            time.sleep(0.25)
            yield {}
        outputs_before_the_end.extend(outputs)

    with simulate(type("Idle", (Windowed,), {"window": palm.Window(60, idle=1)}), name="stage") as sim:
        sim.serve(Filter)
        sim.journal.round_trip_ns = round_trip_ms * 1_000_000
        sim.client().run("job", source(), ["filter.wanted", "stage.add"], into=Sink())
    warnings = [text for text in caplog.messages if "stage.add gets no events but is not idle" in text]
    # Limit in docs/streams.md: "A stage is not idle while the job has unprocessed records, because they may be its
    # events."
    assert (len(outputs_before_the_end), len(warnings)) == ((0, 1) if round_trip_ms else (1, 0))
