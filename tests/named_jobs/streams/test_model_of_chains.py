"""A filter and two windows in a row give the results of a plain loop while the source is still open.

One partition may be busy with records that the filter drops. The operator replays the late events or resets the
watermark, the client is killed, and `keep` deletes everything but the failures.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from random import Random

import pytest

import palm
from palm import Record, RecordBatch, Window
from palm.errors import LateEvent
from tests.named_jobs.distance import DISTANT, round_trips_s
from tests.named_jobs.supervision import HEARTBEAT_S, IDLE_S, Supervisor, generate_fault, small_simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

SHORT, LONG = 10, 30

STAMPS = {
    "start": (lambda start, first_at: start, 0),
    "end": (lambda start, first_at: start + SHORT, 0),
    "first event": (lambda start, first_at: first_at, 0),
    "other time zone": (lambda start, first_at: start - 20, None),
    "other unit": (lambda start, first_at: start / 3, None),
    "constant": (lambda start, first_at: 25, None),
}
"""How the result of a short window gets its time, and 0 if that is always within the window, and so predictable."""


class Plain(palm.RegisteredServer):
    def wanted(self, event: dict) -> dict | None:
        return event if event["names"] else None


def servers(stamp: str) -> list[type]:
    class Short(palm.WindowedServer):
        window = Window(SHORT, idle=1000)

        def time(self, event: dict) -> float:
            return event["at"]

        def add(self, one: dict, other: dict) -> dict:
            return one | {"names": one["names"] + other["names"]}

    class Stamp(palm.RegisteredServer):
        def value(self, window: dict) -> dict:
            return {"at": STAMPS[stamp][0](window["start"], window["value"]["at"]), "names": window["value"]["names"]}

    class Long(Short):
        window = Window(LONG, idle=IDLE_S)

    return [Plain, Short, Stamp, Long]


class Topic:
    """Partition 0 has the events. If `is_noisy`, every read also has a record for the filter in partition 1."""

    def __init__(self, is_noisy: bool) -> None:
        self.is_noisy, self.is_complete = is_noisy, False
        self.events: list[dict] = []
        self.windows: dict[str, dict] = {}

    def read(self, position: list[int] | None) -> RecordBatch | None:
        start, reads = position or (0, 0)
        if self.is_complete:
            return None
        time.sleep(HEARTBEAT_S)
        events = self.events[start:]
        payloads = events + [{"at": 0, "names": []}] * self.is_noisy
        records = {index: Record(partition=int(not one["names"])) for index, one in enumerate(payloads)}
        return RecordBatch(payloads, [start + len(events), reads + self.is_noisy], None, records, {0: True, 1: True})

    def ack(self, position: list[int]) -> None:
        pass

    def write(self, output: palm.Output) -> None:
        self.windows.update((id, json.loads(payload)) for id, payload in output)


def judge(events: list[dict], stamp: str) -> tuple[dict[int, list[int]], list[dict]]:
    """Return the names in each long window that is known to be complete, by its end, and the late events."""
    watermark, shorts, late = 0, {}, []
    for event in events:
        start = event["at"] // SHORT * SHORT
        if start + SHORT <= watermark:
            late.append(event)
        else:
            shorts.setdefault(start, []).append(event)
        watermark = max(watermark, event["at"])
    del shorts[open_start := max(shorts)]
    time_of, offset = STAMPS[stamp]
    windows, times = {}, []
    for start, members in shorts.items():
        times.append(time_of(start, members[0]["at"]))
        windows.setdefault(times[-1] // LONG * LONG + LONG, []).extend(one["names"][0] for one in members)
    until = max(times) if offset is None else open_start + offset
    return {end: sorted(names) for end, names in windows.items() if end <= until}, late


@pytest.mark.reaches(
    DISTANT, "a partition is filtered out", "outcomes are pruned", "a correction is refused", "a gap", "an unusual time"
)
@random_examples(10)
def test_chained_windows_equal_a_plain_loop(seed: int) -> None:
    with small_simulation(rng := Random(seed)) as sim:
        stamp, topic = rng.choice(list(STAMPS)), Topic(is_noisy=rng.random() < 0.6)
        if STAMPS[stamp][1] is None:
            reach("an unusual time")
        for server in servers(stamp):
            sim.serve(server)
        if topic.is_noisy:
            reach("a partition is filtered out")
        keep = rng.choice([1, 1000])
        route = ["plain.wanted", "short.add", "stamp.value", "long.add"]
        supervisor = Supervisor(
            sim, "chain", lambda client: client.run("chain", topic, route, into=topic, keep=keep, max_failures=None)
        )
        times = [at - rng.choice([0, 0, 0, 12]) for at in range(15, rng.randrange(60, 4 * LONG), 5)]
        times.append(max(times) + rng.choice([5, 25, 2 * LONG]))
        if times[-1] - max(times[:-1]) > 2 * SHORT:
            reach("a gap")
        events = [{"at": at, "names": [name]} for name, at in enumerate(times)]
        complete, late = judge(events, stamp)
        supervisor.faults = [generate_fault(rng)]
        supervisor.start()
        for count in sorted(rng.sample(range(1, len(events)), 2)):  # the long stage becomes idle in each pause
            topic.events, resume_at = events[:count], sim.now + 2 * IDLE_S
            supervisor.wait_until(lambda resume_at=resume_at: sim.now >= resume_at)
        topic.events = events

        assert supervisor.wait_until(lambda: supervisor.query("SELECT 1 FROM palm_stream_stages WHERE stage = 3"))
        assert supervisor.wait_until(lambda: len(topic.windows) >= len(complete)), "a complete window stays open"
        rest_at = sim.now + 3 * IDLE_S + round_trips_s(sim, 30)
        supervisor.wait_until(lambda: sim.now >= rest_at)
        assert {one["end"]: sorted(one["value"]["names"]) for one in topic.windows.values()} == complete

        def kept() -> set[int]:
            outcomes = supervisor.jobs.outcomes("chain")
            return {name for one in outcomes if one.sequence is not None for name in one.payload["names"]}

        if keep == 1:
            reach("outcomes are pruned")
            assert supervisor.wait_until(lambda: kept() == {one["names"][0] for one in late}), "old successes are kept"

        # Both stages are reopened, so that only the first one can keep a correction from being counted twice.
        stream = supervisor.jobs.stream("chain")
        stream.reset_watermark(0, stage="long.add")
        if rng.random() < 0.5:
            stream.reset_watermark(0, stage="short.add")
            sim.run(4 * HEARTBEAT_S + round_trips_s(sim, 30))
            topic.events.append({"at": times[0], "names": [len(times)]})
        sim.run(4 * HEARTBEAT_S + round_trips_s(sim, 30))
        supervisor.jobs.retry("chain", late=True)
        supervisor.wait_until(lambda: not supervisor.query("SELECT 1 FROM palm_failures WHERE state = 'queued'"))
        topic.is_complete = True
        assert supervisor.wait_until(lambda: not supervisor.is_running)

        counts = Counter[int]()
        # Limit in docs/streams.md: "A late event or a reset reopens a closed window, which then gives a second,
        # corrected result with a new id."
        for window in topic.windows.values():
            counts |= Counter(window["value"]["names"])
        failed = list(stream.failed_events())
        assert all(isinstance(event.error, LateEvent) for event in failed)
        if any("twice" in str(event.error) for event in failed):
            reach("a correction is refused")
        counts.update(name for event in failed for name in json.loads(event.payload)["names"])
        assert counts == Counter(range(len(topic.events))), "each event is counted once, or reported"
