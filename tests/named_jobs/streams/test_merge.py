"""`Merge` in the simulator. `test_model_of_timers.py` shows that its interleaving changes no result."""

import json
import sqlite3
import threading
import time
from contextlib import closing
from dataclasses import dataclass
from datetime import date

import pytest

from palm import Files, Merge, Query, RecordBatch, RegisteredServer, Table, TimedServer
from palm.errors import BadRequest, JobChanged, UnreadableRecord
from palm.named_jobs import queues
from palm.named_jobs.merge import partitions as merge_partitions
from palm.testing import simulate
from tests.named_jobs.streams.test_timers import Schedule, results


@dataclass
class Fare:
    code: str
    day: date
    tip: float | None


@dataclass
class Event:
    fare: Fare | None = None
    note: str | None = None
    blob: bytes | None = None


class Plain(RegisteredServer):
    def show(self, event: Event) -> str:
        return f"{self.message.record.source} {event.fare or event.note or event.blob}"

    def same(self, event: dict) -> dict:
        return event

    def inner(self, event: dict) -> dict:
        return event[self.message.record.source]


class Sorted(TimedServer):
    """Gives `[source, time]` for each event, which is a time."""

    def key(self, event: dict) -> int:
        return 0

    def time(self, event: dict) -> float:
        return event[self.message.record.source]

    def add(self, state: None, event: dict) -> tuple[None, list[list]]:
        return None, [[self.message.record.source, self.now]]


def test_hint_of_each_field_types_its_source(tmp_path):
    (tmp_path / "fares.csv").write_text("code,day,tip\n007,2026-01-02,\n")
    source = Merge(fare=Files(tmp_path / "fares.csv"), note=(note for note in [b"12", "12"]), blob=[b"\xff"])
    with simulate(Plain) as sim:
        outcomes = list(sim.client().run("job", source, "plain.show", returns=str).outcomes())
    expected = ["blob b'\\xff'", f"fare {Fare('007', date(2026, 1, 2), None)}", "note 12", "note 12"]
    assert sorted(result for outcome in outcomes for result in outcome.results) == expected
    assert all(outcome.id.startswith(f"{outcome.results[0].split()[0]}:") for outcome in outcomes)


def test_record_cannot_add_fields_to_its_payload():
    with simulate(Plain) as sim:
        run = sim.client().run("job", Merge(a=[b'1,"b":2', b"\xff", b"[1]"]), "plain.same", max_failures=None)
        assert results(run) == [{"a": '1,"b":2'}, {"a": [1]}]
        assert [type(failure.error) for failure in run.failures()] == [UnreadableRecord]


def test_untyped_results_keep_the_column_types_of_their_source(tmp_path):
    sink = Table("out", url=f"sqlite:///{tmp_path}/out.db")
    with simulate(Plain) as sim:
        sim.client().run("job", Merge(a=[{"data": b"\xff"}], b=[{"data": b"\0"}]), "plain.inner", into=sink)
    with closing(sqlite3.connect(tmp_path / "out.db")) as database:
        assert sorted(database.execute("SELECT data FROM out")) == [(b"\0",), (b"\xff",)]


class Counter:
    """A source of `count` numbers, which notes its threads and acknowledgements."""

    def __init__(self, count, step=1, size=10):
        self.count, self.step, self.size, self.source_id = count, step, size, "first"
        self.threads, self.acked, self.read_until, self.fails_at = set(), None, 0, None

    def read(self, position):
        self.threads.add(threading.get_ident())
        start = position or 0
        if start == self.fails_at:
            raise OSError("no network")
        self.read_until = min(start + self.size, self.count)
        numbers = [number * self.step for number in range(start, self.read_until)]
        return RecordBatch(numbers, self.read_until, source_id=self.source_id) if numbers else None

    def ack(self, position):
        self.threads.add(threading.get_ident())
        self.acked = position


def test_each_source_keeps_its_position_thread_and_identity():
    one, other = Counter(30), Counter(50)
    other.fails_at = 20
    with simulate(Plain) as sim:
        with pytest.raises(OSError, match="no network"):
            sim.client().run("job", Merge(one=one, other=other), "plain.same")
        assert len(one.threads) == len(other.threads) == 1 and one.threads != other.threads
        other.fails_at, other.source_id = None, "second"
        with pytest.raises(JobChanged, match="other was deleted and created again"):
            sim.client().run("job", Merge(one=one, other=other), "plain.same")
        other.source_id = "first"
        with pytest.raises(JobChanged, match="its source was Merge"):
            sim.client().run("job", Merge(other=other, one=one), "plain.same")
        found = results(sim.client().run("job", Merge(one=one, other=other), "plain.same"))
    for name, source in ("one", one), ("other", other):
        assert [event[name] for event in found if name in event] == list(range(source.count))
        assert source.acked == source.count


def test_source_with_the_lowest_watermark_is_read_first(monkeypatch):
    """Taking turns, the sparse source would be read to its end after a tenth of the dense one: a lead of 900."""
    monkeypatch.setattr(queues, "MAX_BACKLOG", 20)
    dense, sparse, leads = Counter(1000), Counter(100, step=10, size=5), []

    class Watching(Sorted):
        def add(self, state: None, event: dict) -> tuple[None, None]:
            leads.append(10 * sparse.read_until - dense.read_until)
            return None, None

    with simulate(Watching, name="sorted") as sim:
        sim.client().run("job", Merge(dense=dense, sparse=sparse), "sorted.add")
    assert len(leads) == 1100 and max(leads) < 700


def test_unread_source_holds_the_watermark_and_is_named_but_a_finished_one_does_not():
    class Unreachable(Counter):
        def read(self, position):
            time.sleep(0 if position else 20)
            return super().read(position)

    live, reasons = Schedule([(0, 1), (0, 5), (30, 9)], end_s=40), []
    with simulate(Sorted) as sim:
        client = sim.client()
        sim.at(15, lambda: reasons.append(client.named_jobs.watermark_holders()))
        sim.at(38, lambda: reasons.append(client.named_jobs.watermark_holders()))
        client.run("job", Merge(slow=Unreachable(2), live=live), "sorted.add", into=live)
    assert list(live.written.values()) == [
        *[(20, event) for event in (["slow", 0], ["slow", 1], ["live", 1])],
        (30, ["live", 5]),
        (40, ["live", 9]),
    ]
    reason = "the watermark of sorted.add waits for the source slow, which has not been read to its end"
    assert reasons == [[("job", reason)], []]


@pytest.mark.parametrize(
    ("idle_s", "is_live", "released_s"),
    [(None, True, 20), (None, False, 40), (30, True, 31)],
    ids=["beside a live source", "beside a list", "with idle"],
)
def test_endless_quiet_generator_holds_a_stage_for_a_limited_time(monkeypatch, caplog, idle_s, is_live, released_s):
    monkeypatch.setattr(merge_partitions, "MAX_STALL_BESIDE_LIVE_S", 19.9)
    monkeypatch.setattr(merge_partitions, "MAX_STALL_S", 40)
    live = Schedule([(second, second) for second in range(35)], end_s=45)

    def quiet():
        live.elapsed_s()
        time.sleep(45)
        yield from ()

    with simulate(type("Stage", (Sorted,), {"idle": idle_s}), name="sorted") as sim:
        sim.client().run("job", Merge(other=live if is_live else [0, 1], control=quiet()), "sorted.add", into=live)
    assert min(second for second, _ in live.written.values()) == released_s
    warnings = [text for text in caplog.messages if "the source control" in text and "`idle`" in text]
    assert len(warnings) == 1


@pytest.mark.parametrize(
    ("is_live", "limit_s"), [(True, 10), (False, 20)], ids=["beside a live source", "beside a list"]
)
def test_dropped_heartbeats_do_not_restart_the_wait_for_a_generator(monkeypatch, caplog, is_live, limit_s):
    monkeypatch.setattr(merge_partitions, "MAX_STALL_BESIDE_LIVE_S", 10)
    monkeypatch.setattr(merge_partitions, "MAX_STALL_S", 20)
    live = Schedule([(second, second) for second in range(30)])

    class Filter(RegisteredServer):
        def events(self, event: dict) -> dict | None:
            return None if "control" in event else event

    def heartbeats():
        while live.elapsed_s() < 30:
            yield "ping"
            time.sleep(3)

    with simulate(Sorted) as sim:
        sim.serve(Filter)
        source = Merge(other=live if is_live else [0, 1], control=heartbeats())
        sim.client().run("job", source, ["filter.events", "sorted.add"], into=live)
    assert limit_s <= min(second for second, _ in live.written.values()) <= limit_s + 4
    assert sum("the source control" in text for text in caplog.messages) == 1


def test_backlog_of_a_query_does_not_shorten_the_wait_for_a_generator(monkeypatch, tmp_path):
    monkeypatch.setattr(merge_partitions, "MAX_STALL_BESIDE_LIVE_S", 2)
    rows = Schedule([(second, second) for second in range(12)])

    class SlowQuery(Query):
        def open(self, job):
            pass

        def read(self, position):
            return rows.read(position)

    def slow():
        time.sleep(12)
        yield 0

    with simulate(Sorted) as sim:
        source = Merge(rows=SlowQuery("SELECT at FROM events", url=f"sqlite:///{tmp_path}/shop.db"), slow=slow())
        run = sim.client().run("job", source, "sorted.add", max_failures=None)
        assert run.stream.late == 0 and ["slow", 0] in results(run)


def test_files_of_a_source_may_cover_the_same_times(tmp_path):
    for name in "ab":
        (tmp_path / f"{name}.jsonl").write_text("".join(f"{json.dumps(n)}\n" for n in range(40)))
    with simulate(Sorted) as sim:
        run = sim.client().run("job", Merge(log=Files(tmp_path / "*.jsonl"), more=[7]), "sorted.add")
        assert [at for _, at in results(run)] == sorted([7, *range(40), *range(40)])


@pytest.mark.parametrize("sources", [{}, {"a": Merge(b=[])}, dict.fromkeys("ab", Counter(1))])
def test_sources_that_cannot_be_merged_are_refused(sources):
    with pytest.raises(BadRequest, match="Merge needs different sources"):
        Merge(**sources)
