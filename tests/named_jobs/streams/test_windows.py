"""`Window` arithmetic, and `WindowedServer` in simulated named jobs."""

from __future__ import annotations

import json
import time
from datetime import datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm import LateEvent, RegisteredServer, Window, WindowedServer, WindowResult
from palm.core.windows import WindowSpec
from palm.errors import BadRequest, JobChanged
from palm.named_jobs.streams.sender import MAX_BATCH, MIN_BATCH, BatchSize
from palm.testing import simulate
from scenarios.durable.stream import ROUTE, Minutes, Users, clicks, observed, serial


class Lists(WindowedServer):
    """Concatenates lists whose first item is their time."""

    window = Window(10, late=2, idle=5)

    def time(self, event: list[float]) -> float:
        return event[0]

    def add(self, one: list[float], other: list[float]) -> list[float]:
        if 13 in other:
            raise ValueError("unlucky")
        return one + other


class Timed:
    """A source that offers each `(seconds, payload)` once that much time has passed, and is finished at `end_s`."""

    def __init__(self, schedule: list[tuple[float, Any]], end_s: float = 0) -> None:
        self._schedule = schedule
        self._end_s = end_s
        self._began: float | None = None

    def elapsed_s(self) -> float:
        self._began = time.monotonic() if self._began is None else self._began
        return time.monotonic() - self._began

    def read(self, position: int | None) -> list[tuple[int, Any]] | None:
        start, now = 0 if position is None else position + 1, self.elapsed_s()
        if start == len(self._schedule) and now >= self._end_s:
            return None
        due = [(n, payload) for n, (at, payload) in enumerate(self._schedule[start:], start) if at <= now]
        if not due:
            time.sleep(min(0.5, self._schedule[start][0] - now) if start < len(self._schedule) else 0.5)
        return due

    def ack(self, position: int) -> None:
        pass


class Log:
    """A sink that notes when each window arrives."""

    def __init__(self, source: Timed) -> None:
        self.windows: list[tuple[int, float, object]] = []
        self._source = source

    def write(self, output) -> None:
        results = [json.loads(payload) for _, payload in output]
        self.windows += [(int(self._source.elapsed_s()), one["start"], one["value"]) for one in results]


def windows_of(run) -> list[dict[str, object]]:
    return [json.loads(result) for outcome in run.outcomes() for result in outcome.results]


@given(st.integers(-100, 100), st.integers(1, 20), st.integers(1, 20))
def test_event_is_in_exactly_the_windows_that_contain_its_time(at: int, size: int, step: int) -> None:
    step = min(step, size)
    wanted = [start + size for start in range(-200 * step, 200, step) if start <= at < start + size]
    assert list(WindowSpec(size, step, 0, None).ends_of(at)) == wanted


@pytest.mark.parametrize(
    ("size", "options", "expected_text"),
    [
        (0, {}, "size=0"),
        ("1m", {}, "size='1m'"),
        (float("nan"), {}, "size=nan"),
        (10, {"late": -1}, "late=-1"),
        (10, {"idle": 0}, "idle=0"),
        (10, {"step": 11}, "would be in no window"),
        (3600, {"step": 1}, "more than 1000 windows"),
    ],
)
def test_invalid_window_is_rejected(size: float, options: dict[str, float], expected_text: str) -> None:
    with pytest.raises(BadRequest, match=expected_text):
        Window(size, **options)


def test_keyed_stream_with_sliding_windows_equals_the_serial_computation() -> None:
    events = clicks(400)
    with simulate(Users, name="users", instances=3) as sim:
        sim.serve(Minutes, name="minutes", instances=2)
        client = sim.client()
        run = client.run("clicks", events, ROUTE, max_failures=None)
        assert observed(client, "clicks") == serial(events)
        assert run.stream.late == run.ledger.failed == 39


def test_window_closes_by_watermark_then_by_idle_timeout_and_at_the_end() -> None:
    """The event at 9 is out of order but in time. Those at 8 and 15 come after their windows have closed."""
    source = Timed([(0, [1]), (1, [11.9]), (2, [9]), (3, [12]), (4, [8]), (20, [15]), (21, [20])], end_s=23)
    log = Log(source)
    with simulate(Lists, name="lists") as sim:
        run = sim.client().run("times", source, "lists.add", into=log, max_failures=None)
        assert log.windows == [(3, 0, [1, 9]), (9, 10, [11.9, 12]), (23, 20, [20])]
        assert [(event.payload, type(event.error)) for event in run.stream.failed_events()] == [
            (b"[8]", LateEvent),
            (b"[15]", LateEvent),
        ]
        assert [failure.payload for failure in run.failures()] == [[8], [15]] and run.stream.late == 2


def test_generator_that_pauses_delivers_its_events_before_the_idle_timeout() -> None:
    def pausing():
        yield from ([1], [2])
        time.sleep(3)
        yield [3]
        time.sleep(60)
        yield [4]

    with simulate(Lists, name="lists") as sim:
        run = sim.client().run("times", pausing(), "lists.add", max_failures=None)
        assert [window["value"] for window in windows_of(run)] == [[1, 2, 3]] and run.stream.late == 1


def test_outage_of_the_journal_or_the_server_does_not_count_as_idle() -> None:
    """Both last longer than `idle`, while the source has an event every second."""
    source = Timed([(n, [n / 10]) for n in range(40)])
    with simulate(Lists, name="lists") as sim:
        sim.at(3, lambda: sim.journal_down(10))
        sim.at(20, lambda: sim.freeze("lists[0]", 10))
        run = sim.client().run("times", source, "lists.add")
        assert [window["value"] for window in windows_of(run)] == [[n / 10 for n in range(40)]]


def test_later_window_stage_waits_for_the_idle_timeout_of_an_earlier_one() -> None:
    class Unpack(RegisteredServer):
        def value(self, result: WindowResult[None, list[float]]) -> list[float]:
            return result.value

    class Minute(Lists):
        window = Window(60, idle=1)

    source = Timed([(0, [1]), (0, [14])], end_s=10)
    log = Log(source)
    with simulate(Lists, name="lists") as sim:
        sim.serve(Unpack, name="unpack")
        sim.serve(Minute, name="minute")
        run = sim.client().run(
            "times", source, ["lists.add", "unpack.value", "minute.add"], into=log, max_failures=None
        )
        assert log.windows == [(6, 0, [1, 14])] and not run.stream.late


def test_event_that_cannot_be_added_or_timed_fails_alone() -> None:
    with simulate(Lists, name="lists") as sim:
        run = sim.client().run("times", [[1], [2, 13], [], [1e18], [3]], "lists.add", max_failures=None)
        assert windows_of(run) == [{"key": None, "start": 0, "end": 10, "value": [1, 3]}]
        unlucky, empty, huge = [str(failure.error) for failure in run.failures()]
    assert "unlucky" in unlucky and "IndexError" in empty and "must return seconds" in huge


def test_late_event_is_not_counted_again_by_a_retry() -> None:
    """The event is late for one of its two sliding windows, and in time for the other."""

    class Sliding(Lists):
        window = Window(10, step=5)

    class Retrying(Timed):
        def ack(self, position: int) -> None:
            if position == 1:
                retried.append(client.named_jobs.retry("times"))

    source, retried = Retrying([(0, [11]), (0, [9]), (20, [12])]), []
    with simulate(Sliding, name="lists") as sim:
        client = sim.client()
        run = client.run("times", source, "lists.add", max_failures=None)
        assert [window["value"] for window in windows_of(run)] == [[11, 9, 12], [11, 12]]
        [failure] = run.failures()
        assert isinstance(failure.error, LateEvent) and run.stream.late == 1 and retried == [1]


def test_window_result_that_fails_in_a_later_stage_is_kept() -> None:
    class Picky(RegisteredServer):
        def check(self, result: WindowResult[None, list[float]]) -> float:
            return 1 / result.start

    with simulate(Lists, name="lists") as sim:
        sim.serve(Picky, name="picky")
        run = sim.client().run("times", [[1], [11]], ["lists.add", "picky.check"], max_failures=None)
        [failure], [event] = run.failures(), run.stream.failed_events()
        assert windows_of(run) == [0.1] and failure.sequence is None and "ZeroDivisionError" in str(failure.error)
        assert json.loads(event.payload)["value"] == [1] and event.id == failure.id


def test_text_bytes_and_datetimes_work_in_windows() -> None:
    class Lines(WindowedServer):
        window = Window(0.1)

        def key(self, line):
            return line[-1:]

        def time(self, line):
            return datetime.fromisoformat("1970-01-01T00:00:0" + (line if isinstance(line, str) else line.decode())[:3])

        def text(self, one: str, other: str) -> str:
            return one + other

        def raw(self, one, other):
            return one + other

    with simulate(Lines, name="lines") as sim:
        for function, kind, value in (("text", str, str), ("raw", bytes, str.encode)):
            run = sim.client().run(function, ["0.3 x", "0.3 x"], f"lines.{function}", returns=WindowResult[kind, kind])
            assert [*run.outcomes()][-1].results == [WindowResult(value("x"), 0.3, 0.4, value("0.3 x0.3 x"))]


def test_changed_window_size_under_an_old_name_is_refused() -> None:
    class Wider(Lists):
        window = Window(20)

    with simulate(Lists, name="lists") as sim:
        client = sim.client()
        client.run("times", [[1], [2, 13]], "lists.add", max_failures=None)
        client.named_jobs.retry("times")
        sim.upgrade("lists", Wider)
        sim.run(10)
        with pytest.raises(JobChanged, match="had windows of 10 s every 10 s, but now has windows of 20 s.*start over"):
            client.run("times", [[1], [2, 13]], "lists.add", max_failures=None)


def test_windowed_server_needs_a_window_and_a_time() -> None:
    class NoWindow(Lists):
        window = 60

    class NoTime(WindowedServer):
        window = Window(1)

        def add(self, one, other): ...

    for kind, expected_text in ((NoWindow, r"palm\.Window\(60\)"), (NoTime, r"add def time\(self, event\)")):
        with pytest.raises(BadRequest, match=expected_text), simulate(kind, name="wrong"):
            pass


@pytest.mark.parametrize(
    ("seconds_for", "event_bytes", "limit"),
    [
        (lambda count: count * 1e-5, 100, MAX_BATCH),
        (lambda count: count * 1e-5, 1 << 20, 32),
        (lambda count: count / 256, 100, 256),
        (lambda count: count * 20, 100, 2 * MIN_BATCH),
        (lambda count: max(1, count / 100) * 20, 100, 200),
    ],
    ids=["fast", "large", "4 ms", "20 s", "20 s on 100 workers"],
)
def test_batch_size_adapts_to_the_time_and_memory_of_events(seconds_for, event_bytes: int, limit: int) -> None:
    size = BatchSize()
    for _ in range(10):
        size.record(size.limit, seconds_for(size.limit), size.limit * event_bytes)
    assert size.limit == limit
