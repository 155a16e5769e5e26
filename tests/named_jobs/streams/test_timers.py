"""A `TimedServer`'s behaviour with real time, endless timers and deploys. Its order has a model of its own."""

import asyncio
import json
import time

import pytest

import palm
from palm import KeyedServer, TimedServer, Window, WindowedServer
from palm.errors import BadRequest, JobChanged
from palm.named_jobs.streams import sender
from palm.testing import Simulation, simulate


class Alarms(TimedServer):
    """An event is `[key, time]`. A key's alarm goes off ten seconds after its last event, and gives `[key, now]`."""

    def key(self, event: list) -> str:
        return event[0]

    def set(self, alarm: list | None, event: list) -> tuple[list, None]:
        return [event[0], self.now + 10], None

    def due(self, alarm: list) -> float:
        return alarm[1]

    def on_due(self, alarm: list) -> tuple[None, list[list]]:
        assert self.now >= alarm[1]
        return None, [[alarm[0], self.now]]


class EventAlarms(Alarms):
    def time(self, event: list) -> float:
        return event[1]


class Schedule:
    """A source that offers each `(second, event)` once that second has come, and a sink that notes the second too."""

    def __init__(self, events, end_s=0):
        self.events, self.end_s, self.began, self.written = events, end_s, None, {}

    def elapsed_s(self):
        self.began = time.time() if self.began is None else self.began
        return time.time() - self.began

    def read(self, position):
        start, now = 0 if position is None else position + 1, self.elapsed_s()
        if start == len(self.events) and now >= self.end_s:
            return None
        if due := [
            (index, event) for index, (second, event) in enumerate(self.events) if index >= start and second <= now
        ]:
            return due
        time.sleep(0.25)
        return []

    def ack(self, position):
        pass

    def write(self, output):
        self.written.update((id, (int(self.elapsed_s()), json.loads(payload))) for id, payload in output)


def results(run):
    return [json.loads(result) for outcome in run.outcomes() for result in outcome.results]


def test_idle_watermark_continues_at_the_speed_of_the_clock():
    class Idle(EventAlarms):
        idle = 3

    source = Schedule([(0, ["a", 100]), (0, ["b", 104])], end_s=20)
    with simulate(Idle, name="alarms") as sim:
        sim.client().run("job", source, "alarms.set", into=source)
    assert list(source.written.values()) == [(3 + 6, ["a", 110]), (3 + 10, ["b", 114])]


def test_timers_follow_the_clock_without_a_time_method():
    source = Schedule([(0, ["a"]), (1, ["b"]), (6, ["a"])], end_s=20)
    with simulate(Alarms) as sim:
        sim.client().run("job", source, "alarms.set", into=source)
    assert [(second, key) for second, (key, _) in source.written.values()] == [(11, "b"), (16, "a")]


def test_outage_fires_no_timer_that_a_stored_event_has_moved():
    source = Schedule([(second, ["a"]) for second in range(0, 25, 4)], end_s=40)
    with simulate(Alarms) as sim:
        sim.at(2, lambda: sim.freeze("alarms[0]", 25))
        sim.client().run("job", source, "alarms.set", into=source)
    assert [second for second, _ in source.written.values()] == [24 + 10]


def test_timer_is_not_early_because_of_rounding():
    with simulate(EventAlarms, name="alarms") as sim:
        run = sim.client().run("job", [[str(n), 1.7e9 + n / 7] for n in range(50)], "alarms.set", max_failures=None)
        assert len(results(run)) == 50 and not list(run.failures())


@pytest.mark.parametrize(("period", "count", "advice"), [(0, 0, "still due"), (1, 1000, "self.is_ending")])
def test_timer_that_never_ends_fails(period, count, advice):
    class Periodic(EventAlarms):
        def on_due(self, alarm: list) -> tuple[list, float]:
            return [alarm[0], self.now + period], self.now

    with simulate(Periodic, name="alarms") as sim:
        run = sim.client().run("job", [["a", 0]], "alarms.set", max_failures=None)
        [failure] = run.failures()
        assert (
            results(run) == list(range(10, 10 + count)) and advice in str(failure.error) and failure.payload == b'"a"'
        )


def test_async_functions_have_their_own_time_and_retries():
    tries = []

    class Awaiting(EventAlarms):
        @palm.function(retries=1)
        async def set(self, alarm: list | None, event: list) -> tuple[list, None]:
            await asyncio.sleep(0.1)
            return [event[0], self.now + 10], None

        async def on_due(self, alarm: list) -> tuple[None, list[list]]:
            tries.append(alarm[0])
            await asyncio.sleep(0.1)
            assert tries.count(alarm[0]) == 2
            return None, [[alarm[0], self.now]]

    with simulate(Awaiting, name="alarms") as sim:
        assert results(sim.client().run("job", [["a", 1], ["b", 2]], "alarms.set")) == [["a", 11], ["b", 12]]


def test_timers_that_are_due_together_fire_in_pages_and_can_be_stopped(monkeypatch):
    monkeypatch.setattr(sender, "MAX_BATCH", 50)
    fired = []

    class Counting(EventAlarms):
        def on_due(self, alarm: list) -> tuple[None, str]:
            fired.append(alarm[0])
            time.sleep(0.001)
            return None, alarm[0]

    class Stopping:
        def write(self, output):
            if not stopped:
                stopped.append(len(fired))
                raise OSError("no disk")

    keys, stopped = [f"{n:03}" for n in range(500)], []
    with simulate(Counting, name="alarms") as sim:
        with pytest.raises(OSError, match="no disk"):
            sim.client().run("job", [[key, 0] for key in keys], "alarms.set", into=Stopping())
        assert 0 < len(fired) < 250
        run = sim.client().run("job", [[key, 0] for key in keys], "alarms.set", into=Stopping())
        assert [result.decode() for outcome in run.outcomes() for result in outcome.results] == keys


def test_expired_keys_leave_nothing_in_the_journal():
    with simulate(EventAlarms, name="alarms") as sim:
        sim.client().run("job", [[str(n), n] for n in range(100)], "alarms.set", max_failures=None)
        with sim.journal.transaction(read_only=True) as tx:
            assert tx.execute("SELECT count(*) FROM palm_stream_states WHERE stage NOT IN (-100, -131)") == [(1,)]


def test_results_of_timers_feed_windows_and_their_failures_are_retried():
    broken = {"b"}

    class Count(WindowedServer):
        window = Window(100)

        def time(self, alarm: list) -> float:
            assert alarm[0] not in broken
            return alarm[1]

        def add(self, one: list, other: list) -> list:
            return [one[0] + other[0], one[1]]

    events, route = [["a", 0], ["b", 100], ["c", 5]], ["alarms.set", "count.add"]
    with simulate(type("Sorted", (EventAlarms,), {"late": float("inf")}), name="alarms") as sim:
        sim.serve(Count)
        client = sim.client()
        assert [window["value"][0] for window in results(client.run("job", events, route, max_failures=None))] == ["ac"]
        assert client.named_jobs.info("job").failed_results == 1
        broken.clear()
        assert client.named_jobs.retry("job") == 1
        run = client.run("job", events, route, max_failures=None)
        assert [window["value"][0] for window in results(run)] == ["ac", "b"] and not list(run.failures())


@pytest.mark.parametrize("base", [Alarms, EventAlarms])
@pytest.mark.parametrize("is_fixed_in_time", [True, False])
def test_failed_timer_fires_before_the_next_events_of_its_key(caplog, base, is_fixed_in_time):
    source, is_retry = Schedule([(0, ["a", 0]), (11, ["b", 11]), (15, ["a", 15]), (27, ["a", 27])]), False

    class Failing(base):
        def on_due(self, alarm: list) -> tuple[None, list[list]]:
            assert alarm[0] == "b" or is_retry or (is_fixed_in_time and source.elapsed_s() > 14)
            return super().on_due(alarm)

    with simulate(Failing, name="alarms") as sim:
        client = sim.client()
        client.run("job", source, "alarms.set", max_failures=None)
        assert client.named_jobs.retry("job") == (not is_fixed_in_time)
        assert sum("holds back the later events" in text for text in caplog.messages) == (not is_fixed_in_time)
        is_retry = True
        run = client.run("job", source, "alarms.set", max_failures=None)
        times = [now for key, now in results(run) if key == "a"]
        assert [round(now - times[0]) for now in times] == [0, 15, 27] and not list(run.failures())


def test_timers_that_only_delete_states_keep_no_later_window_open():
    class Expiring(TimedServer):
        idle = 1
        key, time = EventAlarms.key, EventAlarms.time

        def first(self, seen_at: float | None, event: list) -> tuple[float, list[list]]:
            return self.now, [event]

        def due(self, seen_at: float) -> float:
            return seen_at + 3600

    class Count(WindowedServer):
        window = Window(100, idle=2)
        time = EventAlarms.time

        def add(self, one: list, other: list) -> list:
            return one

    source = Schedule([(0, ["a", 0])], end_s=10)
    with simulate(Expiring) as sim:
        sim.serve(Count)
        sim.client().run("job", source, ["expiring.first", "count.add"], into=source, max_failures=None)
    assert [second for second, _ in source.written.values()] == [1 + 2]


class Keyed(KeyedServer):
    def key(self, event: list) -> str:
        return event[0]

    def set(self, alarm: list | None, event: list) -> tuple[list, None]:
        return [event[0], event[1] + 10], None


class Interrupted(Schedule):
    """Raises once, after its first two events."""

    def read(self, position):
        if position == 1 and self.end_s == 0:
            self.end_s = 1
            raise OSError("interrupted")
        return (super().read(position) or [])[:2] or None


def test_keyed_stage_becomes_timed_but_not_the_reverse():
    source = Interrupted([(0, ["a", 0]), (0, ["b", 30]), (0, ["b", 20])])
    with Simulation() as sim:
        sim.serve(Keyed, name="alarms")
        with pytest.raises(OSError, match="interrupted"):
            sim.client().run("job", source, "alarms.set")
        sim.crash("alarms[0]")
        sim.serve(EventAlarms, name="alarms")
        sim.run(15)
        assert results(sim.client().run("job", source, "alarms.set")) == [["a", 10], ["b", 30]]


def test_keyed_server_cannot_continue_a_job_with_timers():
    source = Interrupted([(0, ["a", 0]), (0, ["b", 1]), (0, ["b", 2])])
    with simulate(EventAlarms, name="alarms") as sim:
        with pytest.raises(OSError, match="interrupted"):
            sim.client().run("job", source, "alarms.set")
        assert sim.client().named_jobs.stream("job").state("a", returns=list) == ["a", 10]
        sim.crash("alarms[0]")
        sim.serve(Keyed, name="alarms")
        sim.run(15)
        with pytest.raises(JobChanged, match="had timers"):
            sim.client().run("job", source, "alarms.set")


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_instance_that_is_still_keyed_fails_no_event(is_upgraded):
    def replace_server(server):
        sim.crash("alarms[0]")
        sim.serve(server, name="alarms")

    source = Schedule([(n, [str(n), n]) for n in range(10)])
    with simulate(EventAlarms, name="alarms") as sim:
        client = sim.client()
        sim.at(1, lambda: replace_server(Keyed))
        sim.at(25 if is_upgraded else 100, lambda: replace_server(EventAlarms))
        if not is_upgraded:
            with pytest.raises(BadRequest, match="has instances that are not"):
                client.run("job", source, "alarms.set")
            sim.run(100)
        assert results(client.run("job", source, "alarms.set")) == [[str(n), n + 10] for n in range(10)]


@pytest.mark.parametrize(
    ("base", "settings", "text"),
    [(EventAlarms, {"late": -1}, "class Wrong has late=-1"), (Alarms, {"idle": 5}, "add def time")],
)
def test_invalid_settings_are_refused_at_the_start(base, settings, text):
    with pytest.raises(BadRequest, match=text), Simulation() as sim:
        sim.serve(type("Wrong", (base,), settings))
