"""A `TimedServer` gives the results of a plain loop, in the same order, whatever the batches, faults and interleaving.

A state is the list of its key's steps, so it shows every step that is lost, repeated or out of order.
"""

from __future__ import annotations

import json
import re
import time
from collections import Counter
from math import inf
from random import Random
from typing import Any

import pytest

import palm
from palm import Record, RecordBatch
from palm.errors import LateEvent
from palm.named_jobs.stored_records import RecordKind
from palm.named_jobs.streams.tables import StateTable
from palm.named_jobs.streams.waiting_count import load_waiting
from palm.wire.streams import NO_TIMER
from tests.named_jobs.distance import DISTANT
from tests.named_jobs.supervision import HEARTBEAT_S, Supervisor, generate_fault, small_simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

KEYS = ["tea", "tea", "jam", "oil", "rye"]


class Rules:
    """The user's functions. A step that `fails` raises, until the operator has fixed the code."""

    def __init__(self, salt: float) -> None:
        self.salt, self.is_fixed = salt, False

    def fails(self, name: str) -> bool:
        return not self.is_fixed and Random(f"{self.salt} {name}").random() < 0.1

    def on_event(self, state: dict | None, event: dict, now: float) -> tuple[dict | None, list[dict]]:
        if self.fails(event["name"]):
            raise ValueError(event["name"])
        seen = [*(state["seen"] if state else ()), event["name"]]
        due = None if event["delay"] is None else now + event["delay"]
        state = {"key": event["key"], "seen": seen, "due": due, "repeats": event["repeats"]}
        result = {"key": event["key"], "now": now, "seen": seen}
        return None if event["deletes"] else state, [result] * event["results"]

    def on_due(self, state: dict, now: float, is_ending: bool) -> tuple[dict | None, list[dict]]:
        if self.fails(name := f"{state['key']}@{now:.0f}"):
            raise ValueError(name)
        seen = [*state["seen"], name]
        later = state | {"seen": seen, "due": now + 1, "repeats": state["repeats"] - 1}
        result = {"key": state["key"], "now": now, "seen": seen, "is_ending": is_ending}
        return later if state["repeats"] else None, [result]


class Judge:
    """Drops the late events, sorts the others, and fires the due timers before each.

    A key whose timer has failed does nothing more, because the timer fails again until the code is fixed.
    """

    def __init__(self, rules: Rules, events: list[dict], late: float, *, is_finished: bool) -> None:
        self.rules, self.results, self.failed, self.late = rules, [], [], []
        self.states: dict[str, dict] = {}
        self.timers: dict[str, float] = {}
        self.stopped_keys: set[str] = set()
        watermarks, accepted = dict.fromkeys(sorted({event["partition"] for event in events}), -inf), []
        for event in events:
            (self.late if event["at"] < watermarks[event["partition"]] else accepted).append(event)
            watermarks[event["partition"]] = max(watermarks[event["partition"]], event["at"] - late)
        self.watermark = inf if is_finished else min(watermarks.values())
        self.newest = max(event["at"] for event in accepted)
        for event in sorted(accepted, key=lambda event: (event["at"], event["partition"])):
            if event["at"] < self.watermark:
                self._fire_until(event["at"])
                self._step(event["key"], event["at"], event)
        self._fire_until(self.watermark)

    def _fire_until(self, until: float) -> None:
        while self.timers and (first := min((due, key) for key, due in self.timers.items()))[0] <= until:
            self._step(first[1], self.timers.pop(first[1]), None)

    def _step(self, key: str, now: float, event: dict | None) -> None:
        if key in self.stopped_keys:
            reach("an event waits behind a failed timer")
            return
        try:
            if event is None:
                state, results = self.rules.on_due(self.states[key], now, now > self.newest)
            else:
                state, results = self.rules.on_event(self.states.get(key), event, now)
        except ValueError as error:
            reach("an event fails" if event else "a timer fails")
            self.failed.append(str(error))
            if event is None:
                self.stopped_keys.add(key)
            return
        self.results += results
        self.states.pop(key, None)
        self.timers.pop(key, None)
        if state is not None:
            self.states[key] = state
        if state is not None and state["due"] is not None:
            if state["due"] <= now:
                reach("a timer is due at once")
            self.timers[key] = max(now, state["due"])


def server_for(rules: Rules, lateness: float, slow_s: float, options: dict) -> type:
    class Timed(palm.TimedServer):
        late = lateness

        def key(self, event: dict) -> str:
            return event["key"]

        def time(self, event: dict) -> int:
            return event["at"]

        @palm.function(**options)
        def add(self, state: dict | None, event: dict) -> tuple[dict | None, list[dict]]:
            assert self.message.record.partition == event["partition"]
            time.sleep(slow_s * (event["key"] == "jam"))
            return rules.on_event(state, event, self.now)

        def due(self, state: dict) -> float | None:
            return state["due"]

        def on_due(self, state: dict) -> tuple[dict | None, list[dict]]:
            return rules.on_due(state, self.now, self.is_ending)

    return Timed


class Plain(palm.RegisteredServer):
    def same(self, value: dict) -> dict:
        return value

    def unwrap(self, merged: dict) -> dict:
        return merged[self.message.record.source]


class Topic:
    """A source whose partitions are never read to their ends, so that none is idle, and a sink."""

    def __init__(self, events: list[dict], batch_size: int) -> None:
        self.events, self.batch_size, self.offered = events, batch_size, 0
        self.results: dict[str, dict] = {}

    def read(self, position: int | None) -> RecordBatch | None:
        start = position or 0
        if start == len(self.events) < self.offered:
            return None
        events = self.events[start : min(self.offered, start + self.batch_size)]
        time.sleep(0.01 if events else HEARTBEAT_S)
        records = {index: Record(partition=event["partition"]) for index, event in enumerate(events)}
        partitions = {event["partition"]: False for event in self.events}
        return RecordBatch(events, start + len(events), None, records, partitions)

    def ack(self, position: int) -> None:
        pass

    def write(self, output: palm.Output) -> None:
        for id, payload in output:
            assert self.results.setdefault(id, json.loads(payload)) == json.loads(payload), "an id has two results"


class Partition(Topic):
    """One partition of a topic as a source of its own."""

    def __init__(self, topic: Topic, number: int) -> None:
        super().__init__([event for event in topic.events if event["partition"] == number], topic.batch_size)
        self._topic = topic

    def read(self, position: int | None) -> RecordBatch | None:
        topic = self._topic
        self.offered = sum(event in self.events for event in topic.events[: topic.offered])
        self.offered += topic.offered > len(topic.events)
        return super().read(position)


def generate_events(rng: Random, partition_count: int) -> list[dict]:
    return [
        {
            "name": f"e{number}",
            "key": rng.choice(KEYS),
            "partition": number if number < partition_count else rng.randrange(partition_count),
            "at": number // 2 - rng.choice([0, 0, 0, 1, 2, 5]),
            "delay": rng.choice([None, -1, 0, 1, 1, 2, 6]),
            "repeats": rng.choice([0, 0, 1, 12]),
            "results": rng.choice([0, 1, 1, 2]),
            "deletes": rng.random() < 0.1,
        }
        for number in range(30)
    ]


def check_waiting_count(supervisor: Supervisor) -> None:
    """The count that an operator sees equals the number of stored events after every commit."""
    with supervisor.sim.journal.transaction(read_only=True) as tx:
        query = "SELECT job, stage, owner FROM palm_stream_stages JOIN palm_jobs ON job = id WHERE shape = 'timers'"
        for job, stage, owner in tx.execute(query):
            rows = StateTable(job, RecordKind.AGENDA - stage).page(tx, 10_000, until=NO_TIMER - 1)
            assert load_waiting(tx, job, stage, owner) == sum(bool(value) for _, _, value in rows)


def check_round(supervisor: Supervisor, topic: Topic, judge: Judge) -> None:
    def is_at_rest() -> bool:
        check_waiting_count(supervisor)
        if not supervisor.is_at_rest(min(topic.offered, len(topic.events))):
            return False
        states = dict(supervisor.jobs.stream("job").states(returns=dict))
        failed = len(list(supervisor.jobs.failures("job")))
        expected = len(judge.results), judge.states, len(judge.failed + judge.late)
        return (len(topic.results), states, failed) == expected

    has_rested = supervisor.wait_until(is_at_rest)
    assert list(topic.results.values()) == judge.results
    stream = supervisor.jobs.stream("job")
    failed: list[Any] = list(stream.failed_events())
    late = [json.loads(one.payload) for one in failed if isinstance(one.error, LateEvent)]
    assert sorted(late, key=topic.events.index) == judge.late
    assert sorted(
        re.findall(r"ValueError: (\S+)", str(one.error))[0] for one in failed if one.sequence is None
    ) == sorted(judge.failed)
    assert has_rested


@pytest.mark.reaches(
    DISTANT,
    "an event fails",
    "a timer fails",
    "an event waits behind a failed timer",
    "a timer is due at once",
    "sources are merged",
)
@random_examples(8)
def test_timed_stream_equals_a_plain_loop(seed: int) -> None:
    with small_simulation(rng := Random(seed)) as sim:
        rules, late = Rules(rng.random()), rng.choice([0, 2, 2, inf])
        sim.serve(server_for(rules, late, rng.choice([0, 0.1]), rng.choice([{}, {}, {}, {"timeout": 5}])))
        sim.serve(Plain)
        route = rng.choice([["timed.add"], ["timed.add", "plain.same"], ["plain.same", "timed.add"]])
        topic = Topic(generate_events(rng, rng.choice([1, 2])), rng.choice([1, 4, 30]))
        is_merged = topic.events[1]["partition"] and rng.random() < 0.7

        def run(client: Any) -> Any:
            if not is_merged:
                return client.run("job", topic, route, into=topic, keep=1000, max_failures=None)
            reach("sources are merged")
            sources = {name: Partition(topic, number) for number, name in enumerate(["zero", "one"])}
            return client.run(
                "job", palm.Merge(**sources), ["plain.unwrap", *route], into=topic, keep=1000, max_failures=None
            )

        supervisor = Supervisor(sim, "job", run)
        supervisor.start()
        for topic.offered in rng.randint(2, 29), 31:
            supervisor.faults = [generate_fault(rng) for _ in range(rng.randint(0, 2))]
            judge = Judge(rules, topic.events[: topic.offered], late, is_finished=topic.offered > 30)
            check_round(supervisor, topic, judge)

        supervisor.faults, rules.is_fixed = [], True
        assert supervisor.wait_until(lambda: not supervisor.is_running)
        assert supervisor.jobs.retry("job", late=True) == len(judge.failed + judge.late)
        supervisor.faults = [generate_fault(rng)]
        supervisor.start()
        assert supervisor.wait_until(lambda: not supervisor.is_running)
        assert not list(supervisor.jobs.failures("job")) and not supervisor.jobs.info("job").failed_results
        results = list(topic.results.values())
        for key in KEYS:
            times = [result["now"] for result in results if result["key"] == key]
            assert times == sorted(times), "time has gone back"
        applied = sorted(one["seen"][-1] for one in results if "is_ending" not in one)
        assert applied == sorted(event["name"] for event in topic.events for _ in range(event["results"]))
        supervisor.end(deletes_job=True)


class Outage(Rules):
    """Only timers fail, each in its first tries."""

    def __init__(self, salt: float) -> None:
        super().__init__(salt)
        self.tries = Counter[str]()

    def fails(self, name: str) -> bool:
        self.tries[name] += 1
        failing_tries = Random(f"{self.salt} {name}").choice([0, 0, 0, 0, 1, 2, 1000])
        return "@" in name and not self.is_fixed and self.tries[name] <= failing_tries


@pytest.mark.reaches(DISTANT, "a timer succeeds at its key's next event", "a timer succeeds in a retry")
@random_examples(5)
def test_failed_timers_change_no_step_of_their_keys(seed: int) -> None:
    """After a retry, each key has had the steps that it would have had without the failures, in the same order."""
    with small_simulation(rng := Random(seed)) as sim:
        rules = Outage(rng.random())
        sim.serve(server_for(rules, 5, 0, rng.choice([{}, {}, {"timeout": 5}])))
        events = generate_events(rng, 1)
        # A timer without a waiting event is retried at the time of the watermark, which would change its name.
        events += [events[0] | {"name": key, "key": key, "at": 40, "delay": None} for key in sorted(set(KEYS))]
        topic = Topic(events, rng.choice([1, 4, 30]))
        supervisor = Supervisor(
            sim, "job", lambda client: client.run("job", topic, "timed.add", into=topic, keep=1000, max_failures=None)
        )
        topic.offered = len(events) + 1
        for rules.is_fixed in False, True:
            supervisor.faults = [generate_fault(rng)]
            supervisor.start()
            assert supervisor.wait_until(lambda: not supervisor.is_running)
            if not rules.is_fixed and any(rules.tries[result["seen"][-1]] > 2 for result in topic.results.values()):
                reach("a timer succeeds at its key's next event")
            if supervisor.jobs.retry("job"):
                assert not rules.is_fixed
                reach("a timer succeeds in a retry")
        expected = Judge(rules, events, 5, is_finished=True).results
        for key in KEYS:
            steps = [result["seen"] for result in topic.results.values() if result["key"] == key]
            assert steps == [result["seen"] for result in expected if result["key"] == key]
        supervisor.end(deletes_job=True)
