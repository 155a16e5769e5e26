"""Events that are written in order and on time are never late, however long a source or an earlier stage takes.

The opposite must hold too: a source that says that it has nothing does not delay the results of the others.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

import palm
from palm import Merge, Window
from palm.connectors.kafka.kafka_source import KafkaSource
from palm.connectors.kafka.kafka_topic import Topic
from palm.testing import Simulation
from tests.named_jobs.distance import choose_round_trip, round_trips_s
from tests.named_jobs.streams.unreliable_sources import Log, PollingSource, generator_of, serve_topics
from tests.support.examples_from_seeds import random_examples

LATE_S = 3
"""Covers the time for which a stall cannot be told from a slow answer."""
LAST_EVENT_S, END_S = 44, 60


class Clock:
    """Counts the seconds from the moment at which the job first uses its source."""

    def __init__(self) -> None:
        self._began: float | None = None

    def elapsed_s(self) -> float:
        if self._began is None:
            self._began = time.time()
        return time.time() - self._began


class Results:
    """A sink that notes the second at which it gets each event's name."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.seconds: dict[str, float] = {}

    def write(self, output: palm.Output) -> None:
        for result in map(json.loads, output.payloads):
            for name in result.get("value", result)["name"].split():
                assert name not in self.seconds
                self.seconds[name] = self._clock.elapsed_s()


class EndingKafka:
    """Reads a topic as `Kafka` does, which the simulator refuses, and ends at `END_S`."""

    def __init__(self, topic: str, clock: Clock) -> None:
        self._source = KafkaSource(Topic("simulated", topic, None, {}), "group", follow=True, tombstones=False)
        self._clock = clock

    def read(self, position: Any) -> Any:
        return self._source.read(position) if self._clock.elapsed_s() < END_S else None

    def ack(self, position: Any) -> None:
        pass


class Plain(palm.RegisteredServer):
    def unwrap(self, event: dict) -> dict:
        return event.get(self.message.record.source, event)


def joined(first: dict, second: dict) -> dict:
    return first | {"name": f"{first['name']} {second['name']}"}


def windowed_server(its_window: Window, time_of: Any = lambda event: event["at"]) -> type:
    class Windowed(palm.WindowedServer):
        window = its_window

        def time(self, event: dict) -> float:
            return time_of(event)

        def add(self, first: dict, second: dict) -> dict:
            return joined(first, second)

    return Windowed


class Sorted(palm.TimedServer):
    def key(self, event: dict) -> int:
        return 0

    def time(self, event: dict) -> float:
        return event["at"]

    def add(self, state: dict | None, event: dict) -> tuple[dict | None, dict | None]:
        return None, event


class Sessions(Sorted):
    """A session has the time of its first event, and ends five seconds after its last."""

    def add(self, session: dict | None, event: dict) -> tuple[dict | None, dict | None]:
        return (joined(session, event) if session else event) | {"last": self.now}, None

    def due(self, session: dict) -> float:
        return session["last"] + 5

    def on_due(self, session: dict) -> tuple[None, dict]:
        return None, session


def generate_source(kind: str, rng: Random, clock: Clock, patch: pytest.MonkeyPatch) -> tuple[Any, list[Log]]:
    """Return a source and its two logs. One log is busy, and the other has an outage and may be quiet before it."""
    start = rng.choice([0, 4, 12]) if kind in ("generator", "list and generator") else rng.choice([4, 12])
    outage = range(start, start + rng.choice([8, 20]))
    quiet = range(2, rng.choice([2, start]))
    seconds = [second for second in range(outage.stop + 1) if second not in quiet]
    busy = Log("busy", list(range(LAST_EVENT_S + 1)), clock.elapsed_s, END_S)
    stalling = Log("stalling", seconds, clock.elapsed_s, END_S, outage, rng.choice([0, 2]) * ("topic" in kind))
    if kind == "one topic" and rng.random() < 0.5:  # the whole cluster is down
        busy.outage, busy.flush_s = outage, stalling.flush_s
    serve_topics(patch, {"both": [busy, stalling], "busy": [busy], "stalling": [stalling]})
    sources = {
        "list and generator": lambda: Merge(busy=busy.events(), stalling=generator_of(stalling)),
        "generator": lambda: Merge(busy=PollingSource(busy), stalling=generator_of(stalling)),
        "class": lambda: Merge(busy=PollingSource(busy), stalling=PollingSource(stalling)),
        "partitioned class": lambda: PollingSource(busy, stalling),
        "one topic": lambda: EndingKafka("both", clock),
        "two topics": lambda: Merge(busy=EndingKafka("busy", clock), stalling=EndingKafka("stalling", clock)),
    }
    return sources[kind](), [busy, stalling]


@pytest.mark.parametrize(
    "kind", ["two topics", "one topic", "list and generator", "generator", "class", "partitioned class"]
)
@random_examples(2)
def test_outage_of_a_source_makes_no_event_late(kind: str, seed: int) -> None:
    rng, clock = Random(seed), Clock()
    # Limit in docs/streams.md: "An `idle` that you set also applies to a generator that is waiting, so choose one above
    # its longest pause."
    idle_s = rng.choice([None, 4 if "topic" in kind or "partitioned" in kind else 40])
    timed = type("Timed", (Sorted,), {"late": LATE_S, "idle": idle_s})
    server = rng.choice([timed, windowed_server(Window(10, late=LATE_S, idle=idle_s))])
    results = Results(clock)
    with pytest.MonkeyPatch.context() as patch, Simulation(seed=seed) as sim:
        choose_round_trip(sim, seed)
        source, logs = generate_source(kind, rng, clock, patch)
        sim.serve(Plain)
        sim.serve(server, name="stage")
        run = sim.client().run("job", source, ["plain.unwrap", "stage.add"], into=results, max_failures=None)
        assert [event.payload for event in run.stream.failed_events()] == []
    assert results.seconds.keys() == {event["name"] for log in logs for event in log.events()}
    if "generator" not in kind and idle_s != 40:
        latest_s = END_S - 5 + round_trips_s(sim, 20)
        assert results.seconds["busy39"] < latest_s, "a source that has nothing holds the watermark"


TIMES_OF_RESULTS = [
    lambda window: window["start"],
    lambda window: window["end"],
    lambda window: window["value"]["at"],
    lambda window: window["start"] - 40,
    lambda window: window["start"] + 100 - 10 * (window["start"] >= 30),  # the clocks go back
    lambda window: window["start"] / 2,
]


@pytest.mark.parametrize("kind", ["window", "window with idle", "sorted", "sessions", "sessions with idle"])
@random_examples(2)
def test_idle_stage_makes_no_result_of_an_earlier_stage_late(kind: str, seed: int) -> None:
    rng = Random(seed)
    idle_s = 8 if "idle" in kind else None
    time_of = rng.choice(TIMES_OF_RESULTS)
    if "window" in kind:
        earlier = windowed_server(Window(10, idle=idle_s))
    else:
        earlier = type("Timed", (Sessions if "sessions" in kind else Sorted,), {"idle": idle_s})

    class Stamp(palm.RegisteredServer):
        def value(self, result: dict) -> dict:
            return result["value"] | {"at": time_of(result)} if "window" in kind else result

    def events() -> Iterator[dict]:
        at = 0
        for number in range(14):
            yield {"name": str(number), "at": at}
            at += rng.choice([2, 2, 4, 9])
            time.sleep(rng.choice([0.5, 2, 3]))

    later = rng.choice([*[windowed_server(Window(30, idle=1))] * 3, type("Later", (Sorted,), {"idle": 0.5})])
    results = Results(Clock())
    with Simulation(seed=seed) as sim:
        choose_round_trip(sim, seed)
        for name, server in ("earlier", earlier), ("stamp", Stamp), ("later", later):
            sim.serve(server, name=name)
        run = sim.client().run(
            "job", events(), ["earlier.add", "stamp.value", "later.add"], into=results, max_failures=None
        )
        assert [event.payload for event in run.stream.failed_events()] == []
    assert results.seconds.keys() == set(map(str, range(14)))


class Gathering(palm.TimedServer):
    """Follows the clock. It passes the first event on, and reports the others together, `delay_s` after the first."""

    delay_s: float

    def key(self, event: dict) -> int:
        return 0

    def add(self, report: dict | None, event: dict) -> tuple[dict, dict | None]:
        if report is None:
            return event | {"name": "", "began": self.now}, event
        return joined(report, event), None

    def due(self, report: dict) -> float:
        return report["began"] + self.delay_s

    def on_due(self, report: dict) -> tuple[None, dict | None]:
        return None, report if report["name"] else None


def seconds_of_results(earlier: type, window: Window, event_count: int) -> dict[str, float]:
    """Send an event each second through two stages, and end the source after 15 seconds."""
    clock = Clock()
    results = Results(clock)
    source = PollingSource(Log("event", list(range(event_count)), clock.elapsed_s, end_s=15))
    with Simulation() as sim:
        sim.serve(earlier, name="earlier")
        sim.serve(windowed_server(window), name="later")
        assert (
            sim.client().run("job", source, ["earlier.add", "later.add"], into=results, max_failures=None).stream.late
            == 0
        )
    return results.seconds


@pytest.mark.parametrize(
    ("delay_s", "window", "closed_s"),
    [(10, Window(60, idle=2), 12), (990, Window(60, late=40, idle=2), 15), (3600, Window(3600, idle=2), 15)],
)
def test_idle_window_waits_for_a_timer_of_the_clock_that_is_due_within_the_longest_wait(delay_s, window, closed_s):
    seconds = seconds_of_results(type("Earlier", (Gathering,), {"delay_s": delay_s}), window, event_count=3)
    assert list(map(int, seconds.values())) == [closed_s] * 3


@pytest.mark.parametrize("delay_s", [1010, 3600])
def test_idle_window_does_not_wait_for_a_later_timer_of_the_clock(delay_s):
    earlier = type("Earlier", (Gathering,), {"delay_s": delay_s})
    assert int(seconds_of_results(earlier, Window(60, late=40, idle=2), event_count=1)["event0"]) == 2


def test_idle_window_waits_for_a_distant_timer_in_event_time():
    """The next event, or the end of the source, may make it due at once."""
    earlier = type("Earlier", (Gathering,), {"delay_s": 3600, "idle": 2, "time": Sorted.time})
    assert len(seconds_of_results(earlier, Window(60, idle=2), event_count=3)) == 3


@pytest.mark.parametrize(("live_for_s", "first_event_s"), [(70, 65), (5, 65), (70, 55)])
def test_long_idle_waits_for_a_generators_first_event_and_warns_after_a_minute(caplog, live_for_s, first_event_s):
    clock = Clock()
    results = Results(clock)
    live = Log("live", list(range(0, live_for_s, 4)), clock.elapsed_s, end_s=70)
    slow = Log("slow", [0], clock.elapsed_s, end_s=70, outage=range(first_event_s))
    with Simulation() as sim:
        sim.serve(Plain)
        sim.serve(windowed_server(Window(2, idle=3600)), name="stage")
        source = Merge(live=PollingSource(live), slow=generator_of(slow))
        sim.client().run("job", source, ["plain.unwrap", "stage.add"], into=results)
    assert "slow0" in results.seconds
    warnings = [text for text in caplog.messages if "the source slow" in text and "a lower `idle`" in text]
    assert len(warnings) == (first_event_s > 60)
