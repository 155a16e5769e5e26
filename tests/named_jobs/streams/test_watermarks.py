"""Watermarks of partitions, events from the future, and repairing a stream, in simulated named jobs."""

import json
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import KeyedServer, Record, RecordBatch, ReduceServer, Table, Window, WindowedServer
from palm.errors import BadRequest, ResultRejected
from palm.named_jobs.streams import earlier_stages
from palm.testing import simulate
from tests.support.examples import scaled

FAR = 40_000_000


class Count(WindowedServer):
    """Counts events of the form `[time, 1]`."""

    window = Window(10, idle=30)

    def time(self, event: list[int]) -> int:
        return event[0]

    def add(self, one: list[int], other: list[int]) -> list[int]:
        return [one[0], one[1] + other[1]]


class Topic:
    """A source that offers each `(second, partition, time)` in the given order, once that second has come."""

    def __init__(self, schedule, partitions=1, end_s=0, on_read=lambda elapsed_s: None, batch=3):
        self.schedule, self.partitions, self.end_s, self.on_read = schedule, partitions, end_s, on_read
        self.began, self.batch = None, batch

    def elapsed_s(self):
        self.began = time.monotonic() if self.began is None else self.began
        return time.monotonic() - self.began

    def read(self, position):
        time.sleep(0.25)
        start, now = position or 0, self.elapsed_s()
        self.on_read(now)
        if start == len(self.schedule) and now >= self.end_s:
            return None
        due = [entry for entry in self.schedule[start:] if entry[0] <= now]
        read, unread = due[: self.batch], {partition for _, partition, _ in due[self.batch :]}
        return RecordBatch(
            [[at, 1] for _, _, at in read],
            start + len(read),
            records={index: Record(partition=partition) for index, (_, partition, _) in enumerate(read)},
            partitions={partition: partition not in unread for partition in range(self.partitions)},
        )

    def ack(self, position):
        pass


class Results:
    """A sink that keeps `(start, count)` of each window, and rejects the windows that start at `rejected`."""

    def __init__(self, clock=lambda: 0, rejected=()):
        self.windows, self.ids, self.seconds, self.clock, self.rejected = [], [], [], clock, rejected

    def write(self, output):
        windows = [(window["start"], window["value"][1]) for window in map(json.loads, output.payloads)]
        if any(start in self.rejected for start, _ in windows):
            raise ResultRejected("no")
        self.windows += windows
        self.ids += output.ids
        self.seconds += [int(self.clock())] * len(output)


@settings(max_examples=scaled(16))
@given(st.permutations([0, 1, 2] * 10), st.floats(0.1, 3))
def test_windows_do_not_depend_on_interleaving_or_a_restart(order, kill_at):
    """Each partition has the times 0, 5, 10 and so on, but partition 0 ends with an event that is out of order."""
    schedule = [(0, partition, 5 * order[:index].count(partition)) for index, partition in enumerate(order)]
    sink = Results()
    with simulate(Count, name="count") as sim:
        client = sim.client()
        sim.at(kill_at, lambda: sim.crash(client))
        run = client.run("job", Topic([*schedule, (0, 0, 31)], partitions=4), "count.add", into=sink, max_failures=None)
        # Limit in docs/named-jobs.md: "A write that is repeated after a crash has the same results and the same ids."
        assert sorted(set(sink.windows)) == [(start, 6) for start in range(0, 50, 10)] and run.stream.late == 1


@pytest.mark.parametrize(("first", "wait_s"), [([], 5), ([(0, 1, 0)], 30)], ids=["empty", "idle"])
def test_quiet_partition_holds_windows_back_for_a_limited_time(first, wait_s):
    source = Topic([*first, *((second, 0, 10 * second) for second in range(wait_s + 3))], partitions=2)
    sink = Results(source.elapsed_s)
    with simulate(Count, name="count") as sim:
        sim.client().run("job", source, "count.add", into=sink)
    assert sink.seconds[0] == wait_s and len(sink.windows) == wait_s + 3


def test_burst_after_a_silence_waits_for_every_partition():
    class Patient(Count):
        window = Window(10)

    source = Topic([(0, 0, 0), (0, 1, 0), (60, 0, 15), (60, 0, 25), (62, 1, 15)], partitions=2, end_s=80)
    sink = Results(source.elapsed_s)
    with simulate(Patient, name="count") as sim:
        sim.client().run("job", source, "count.add", into=sink)
    assert sink.windows == [(0, 2), (10, 2), (20, 1)] and sink.seconds[:2] == [62, 62 + 5]


def test_quiet_partition_becomes_idle_although_the_other_has_pauses():
    source = Topic([(0, 1, 0), *((second, 0, 10 * second) for second in range(0, 48, 8))], partitions=2)
    sink = Results(source.elapsed_s)
    with simulate(Count, name="count") as sim:
        sim.client().run("job", source, "count.add", into=sink)
    assert sink.seconds[0] == 30


def test_partition_is_not_idle_while_its_events_wait_for_a_slow_stage():
    class Slow(Count):
        window = Window(10)

        def add(self, one: list[int], other: list[int]) -> list[int]:
            time.sleep(0.1)
            return super().add(one, other)

    schedule = [(0, 1, 0), *((0, 0, at) for at in range(100)), *[(4, 0, 100)] * 50, (4, 1, 1)]
    with simulate(Slow, name="count") as sim:
        run = sim.client().run(
            "job", Topic(schedule, partitions=2, end_s=20, batch=200), "count.add", max_failures=None
        )
        assert run.stream.late == 0


@pytest.mark.parametrize(("shift", "has_middle"), [(0, False), (-20, False), (20, False), (0, True)])
def test_idle_stage_leaves_its_window_open_for_the_results_of_earlier_ones(shift, has_middle):
    """The last stage may be in another time zone, or follow a stage that has no `idle`."""

    class Middle(WindowedServer):
        window = Window(20)

        def time(self, result: dict) -> float:
            return result["start"]

        def add(self, one: dict, other: dict) -> dict:
            return one

    class Last(Middle):
        window = Window(40, idle=1)

        def time(self, result: dict) -> float:
            return result["start"] + shift

    source, route = Topic([(3 * n, 0, 10 * n) for n in range(12)]), ["count.add", *["middle.add"] * has_middle]
    with simulate(Count, name="count") as sim:
        if has_middle:
            sim.serve(Middle, name="middle")
        sim.serve(Last, name="last")
        assert sim.client().run("job", source, [*route, "last.add"], max_failures=None).stream.late == 0


@pytest.mark.parametrize(
    ("window", "time_of"),
    [
        (Window(4, idle=1), lambda start: start / 10),
        (Window(1, idle=1), lambda start: 0),
        (Window(10, late=15, idle=1), lambda start: start + start % 20 / 10 - 10 * (start == 50) + 1),
        (Window(30, late=20, idle=1), lambda start: start + 100 - 20 * (start >= 50)),
        (Window(10, idle=1), lambda start: start // 30 * 30),
    ],
    ids=["counts windows", "constant", "goes back within `late`", "the clocks go back", "rounded down"],
)
def test_idle_stage_with_an_unusual_time_makes_no_result_of_an_earlier_one_late(window, time_of):
    class Last(WindowedServer):
        def time(self, result: dict) -> float:
            return time_of(result["start"])

        def add(self, one: dict, other: dict) -> dict:
            return one

    Last.window = window
    source = Topic([(3 * n, 0, 10 * n) for n in range(8)])
    with simulate(Count, name="count") as sim:
        sim.serve(Last, name="last")
        assert sim.client().run("job", source, ["count.add", "last.add"], max_failures=None).stream.late == 0


def test_idle_stage_waits_for_a_result_that_a_keyed_stage_holds_back():
    class Previous(KeyedServer):
        def key(self, result: dict) -> int:
            return 0

        def swap(self, previous: dict | None, result: dict) -> tuple[dict, dict | None]:
            return result, previous

    class Last(WindowedServer):
        window = Window(30, idle=1)

        def time(self, result: dict) -> float:
            return result["start"]

        def add(self, one: dict, other: dict) -> dict:
            return one

    source = Topic([(3 * n, 0, at) for n, at in enumerate([0, 10, 20, 30, 40, 100, 110])])
    with simulate(Count, name="count") as sim:
        sim.serve(Previous, name="previous")
        sim.serve(Last, name="last")
        assert (
            sim.client().run("job", source, ["count.add", "previous.swap", "last.add"], max_failures=None).stream.late
            == 0
        )


@pytest.mark.parametrize(
    ("shift", "last_at", "closed_s"),
    [(0, 30, 1), (-60, 30, 1 + 5 + 30 + 10), (0, 25, 60)],
    ids=["complete", "unpredictable", "incomplete"],
)
def test_idle_stage_after_one_without_idle_waits_only_for_a_reason(monkeypatch, caplog, shift, last_at, closed_s):
    """The source falls silent while the first stage holds its last event."""
    monkeypatch.setattr(earlier_stages, "MAX_STALL_S", 5)

    class First(Count):
        window = Window(10)

    class Last(WindowedServer):
        window = Window(30, idle=1)

        def time(self, result: dict) -> float:
            return result["start"] + shift

        def add(self, one: dict, other: dict) -> dict:
            return one

    class Closings:
        def write(self, output):
            seconds.append(int(source.elapsed_s()))

    source, seconds = Topic([(0, 0, at) for at in (0, 10, 20, last_at)], end_s=60, batch=4), []
    with simulate(First, name="count") as sim:
        sim.serve(Last, name="last")
        assert (
            sim.client().run("job", source, ["count.add", "last.add"], into=Closings(), max_failures=None).stream.late
            == 0
        )
    assert seconds[0] == closed_s
    assert any("count.add still holds events" in text for text in caplog.messages) == (closed_s > 1)


@pytest.mark.parametrize(("ahead", "failed"), [({}, [1]), ({"ahead": None}, [2])])
def test_time_in_milliseconds_fails_alone_unless_the_limit_is_lifted(ahead, failed):
    class Limited(Count):
        window = Window(10, **ahead)

    with simulate(Limited, name="count") as sim:
        run = sim.client().run("job", [[1, 1], [1_800_000_000_000, 1], [2, 1]], "count.add", max_failures=None)
        assert [failure.sequence for failure in run.failures()] == failed
        assert ("not milliseconds" in str(next(run.failures()).error)) == (not ahead)


@pytest.mark.parametrize("gap_s", [0, 2])
def test_stream_may_count_milliseconds_throughout(gap_s):
    """The events arrive together or one by one, and the last one comes a day later."""
    start, sink = 1_800_000_000_000, Results()
    times = [start, start + 1, start + 12, start + 86_400_000]
    with simulate(Count, name="count") as sim:
        source = Topic([(index * gap_s, 0, at) for index, at in enumerate(times)])
        assert sim.client().run("job", source, "count.add", into=sink, max_failures=None).ledger.failed == 0
    assert sink.windows == [(start, 2), (start + 10, 1), (start + 86_400_000, 1)]


@pytest.mark.parametrize("gap_s", [0, 2])
def test_first_event_in_milliseconds_makes_no_other_late(gap_s):
    sink = Results()
    with simulate(Count, name="count") as sim:
        source = Topic([(index * gap_s, 0, at) for index, at in enumerate([1_800_000_000_000, 1, 2, 11])])
        sim.client().run("job", source, "count.add", into=sink, max_failures=None)
    assert sink.windows[:2] == [(0, 2), (10, 1)]


def test_events_can_walk_into_the_future_with_the_watermark():
    with simulate(Count, name="count") as sim:
        run = sim.client().run(
            "job", [[at, 1] for at in range(0, 4_000_000_000, 30_000_000)], "count.add", max_failures=None
        )
        assert run.ledger.failed == 0


def test_reset_and_replay_repair_a_running_stream():
    """The event at FAR closes the first window early, and makes the next two events late."""

    def operate(elapsed_s):
        if elapsed_s > 5 and not seen:
            stream = client.named_jobs.stream("job")
            seen.append((stream.watermark(), stream.late))
            stream.reset_watermark()
            assert client.named_jobs.retry("job", late=True) == 2

    schedule = [(0, 0, 1), (0, 0, FAR), (1, 0, 2), (1, 0, 11), (20, 0, 12), (70, 0, 25)]
    seen, sink = [], Results()
    with simulate(Count, name="count") as sim:
        client = sim.client()
        run = client.run("job", Topic(schedule, on_read=operate), "count.add", into=sink, max_failures=None)
        assert seen == [(FAR, 2)] and run.stream.late == run.ledger.failed == 0
    assert sink.windows == [(0, 1), (0, 2), (10, 2), (20, 1), (FAR, 1)] and len(set(sink.ids)) == 5


def test_replay_adds_a_late_event_only_to_the_windows_that_missed_it():
    class Sliding(Count):
        window = Window(10, step=5)

    events, sink = [[6, 1], [11, 1], [9, 1]], Results()
    with simulate(Sliding, name="count") as sim:
        client = sim.client()
        client.run("job", events, "count.add", into=sink, max_failures=None)
        client.named_jobs.retry("job", late=True)
        assert client.run("job", events, "count.add", into=sink, max_failures=None).ledger.delivered == 3
    assert sink.windows == [(0, 1), (5, 3), (10, 1), (0, 2)]


def test_reset_needs_a_watermark_and_a_time():
    with simulate(Count, name="count") as sim:
        stream = sim.client().run("job", [], "count.add").stream
        assert stream.watermark() is None
        with pytest.raises(BadRequest, match="no watermark to reset"):
            stream.reset_watermark(5)
        with pytest.raises(BadRequest, match="seconds or a datetime"):
            stream.reset_watermark("5")


def test_rejected_window_is_a_failure_and_is_retried_at_that_sink_only():
    events, picky, other = [[1, 1], [11, 1], [21, 1]], Results(rejected=[10]), Results()
    with simulate(Count, name="count") as sim:
        client = sim.client()
        run = client.run("job", events, "count.add", into=[picky, other], max_failures=None)
        [failure] = run.failures()
        assert isinstance(failure.error, ResultRejected) and json.loads(failure.payload)["start"] == 10
        assert [outcome.error is None for outcome in run.outcomes() if outcome.sequence is None] == [True, True, False]
        picky.rejected = []
        assert client.named_jobs.retry("job") == 1
        assert not list(client.run("job", events, "count.add", into=[picky, other], max_failures=None).failures())
    assert picky.windows == [(0, 1), (20, 1), (10, 1)] and other.windows == sorted(picky.windows)


class Sums(KeyedServer):
    def key(self, number: int) -> int:
        return 0

    def add(self, total: int | None, number: int) -> tuple[int, dict]:
        return (total or 0) + number, {"total": (total or 0) + number}


class Total(ReduceServer):
    def add(self, one: dict, other: dict) -> dict:
        return {"total": one["total"] + other["total"]}


@pytest.mark.parametrize(
    ("server", "payloads", "totals"), [(Sums, [1, 2, 3], [1, 3, 6]), (Total, [{"total": 1}, {"total": 2}], [3])]
)
def test_result_that_a_table_rejected_is_written_by_a_retry_without_running_again(server, payloads, totals):
    def execute(statement):
        with sim.journal.transaction() as tx:
            return tx.execute(statement)

    with simulate(server, name="server") as sim:
        client = sim.client()
        execute("CREATE TABLE totals (total INTEGER)")
        execute("CREATE TRIGGER no BEFORE INSERT ON totals WHEN NEW.total = 3 BEGIN SELECT RAISE(ABORT, 'no'); END")
        assert (
            len(list(client.run("job", payloads, "server.add", into=Table("totals"), max_failures=None).failures()))
            == 1
        )
        execute("DROP TRIGGER no")
        client.named_jobs.retry("job")
        assert not list(client.run("job", payloads, "server.add", into=Table("totals"), max_failures=None).failures())
        assert execute("SELECT total FROM totals ORDER BY 1") == [(total,) for total in totals]
