"""A stream's states, windows, watermark, failures and results are those of a plain loop after every round.

In each round, events arrive, or the operator retries failures, replays late events or resets the watermark. Functions
and a sink fail for other events in each round, some functions are slow, and the client meets faults. `judge.py` has the
plain loop.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
from math import inf
from random import Random
from typing import Any

import pytest

import palm
from palm import Record, Window
from palm.errors import LateEvent, ResultRejected
from palm.testing import Simulation
from tests.named_jobs.distance import DISTANT
from tests.named_jobs.streams.judge import FAR_FUTURE, Judge, apply_to_state
from tests.named_jobs.supervision import HEARTBEAT_S, IDLE_S, Supervisor, generate_fault, small_simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

KEYED_ROUTES = [
    ["keyed.update"],
    ["keyed.update", "plain.check"],
    ["plain.split", "keyed.update"],
    ["plain.split", "keyed.update", "plain.check"],
]
WINDOWED_ROUTES = [
    ["windows.add"],
    ["windows.add", "plain.report"],
    ["plain.split", "windows.add"],
    ["keyed.update", "windows.add", "plain.report"],
]
SLOW_S = 0.25

RUNNING: list[Stream] = []


class Plain(palm.RegisteredServer):
    def split(self, event: dict) -> Iterator[dict]:
        RUNNING[0].on_call("plain.split", event, self.message)
        yield from RUNNING[0].judge.messages[event["sequence"]].parts

    def check(self, event: dict) -> dict:
        RUNNING[0].on_call("plain.check", event, self.message)
        return event

    def report(self, window: dict) -> dict:
        time.sleep(SLOW_S * RUNNING[0].is_slow("plain.report", window["key"]))
        if RUNNING[0].fails("plain.report", window["key"]):
            raise ValueError(window["key"])
        return window


class Keyed(palm.KeyedServer):
    def key(self, event: dict) -> str:
        time.sleep(SLOW_S * RUNNING[0].is_slow("key", event["name"]))
        return event["key"]

    def update(self, seen: list[str] | None, event: dict) -> tuple[list[str] | None, list[dict]]:
        RUNNING[0].on_call("keyed.update", event, self.message)
        return apply_to_state(seen, event)


def windowed_server(its_window: Window) -> type:
    class Windows(palm.WindowedServer):
        window = its_window

        def key(self, event: dict) -> str:
            return event["key"]

        def time(self, event: dict) -> int:
            RUNNING[0].on_call("time", event, self.message)
            return event["at"]

        def add(self, one: dict, other: dict) -> dict:
            RUNNING[0].on_call("windows.add", other, self.message)
            return {"names": [*names_in(one), other["name"]]}

    return Windows


def names_in(value: dict) -> list[str]:
    return value.get("names") or [value["name"]]


class Source:
    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def read(self, position: int | None) -> palm.Batch | None:
        stream, start = self._stream, position or 0
        if start == stream.offered and stream.is_complete:
            return None
        time.sleep(stream.read_s if start < stream.offered else HEARTBEAT_S)
        events = [message.parts[0] for message in stream.judge.messages[start : stream.offered]]
        events, unread = events[: stream.batch_size], {event["partition"] for event in events[stream.batch_size :]}
        at_end = {number: number in stream.quiet - unread for number in stream.partitions if number is not None}
        batch = palm.RecordBatch(events, start + len(events), None, dict(enumerate(map(record_of, events))), at_end)
        if events:
            with stream.supervisor.step("read"):
                return batch
        return batch

    def ack(self, position: int) -> None:
        pass


def record_of(event: dict) -> Record:
    return Record(partition=event["partition"], line=event["sequence"] + 1)


class Sink(palm.Connector):
    """Appends to a table of the journal, either in the job's transaction or like a sink in another database."""

    def __init__(self, stream: Stream, name: str, *, is_in_journal: bool) -> None:
        self._stream, self.name, self.is_in_journal = stream, name, is_in_journal
        self._rows: list[tuple] = []

    def describe(self) -> str:
        return self.name

    def is_in(self, journal: Any) -> bool:
        return self.is_in_journal

    def write_in(self, tx: Any, output: palm.Output) -> None:
        tx.executemany(f"INSERT INTO {self._stream.name} VALUES (?, ?, ?)", self._rows_of(output))

    def write(self, output: palm.Output) -> None:
        rows = self._rows_of(output)
        with self._stream.supervisor.step("write"):
            # Limit in docs/named-jobs.md: "A write that is repeated after a crash has the same results and the same
            # ids."
            self._rows += [row for row in rows if row[:2] not in [known[:2] for known in self._rows]]

    def _rows_of(self, output: palm.Output) -> list[tuple]:
        assert self._stream.is_windowed or output.types["deletes"] == "bool", "the source's types are lost"
        if self.name == "picky" and any(self._stream.fails("sink", json.loads(one)["key"]) for one in output.payloads):
            raise ResultRejected("no")
        return list(zip(output.ids, output.payloads, output.ranks or [0] * len(output), strict=True))

    def results(self, key: str) -> tuple[list[dict], dict[str, dict]]:
        """Return all results, and those on which a table with this key would end."""
        rows = self._stream.supervisor.query(f"SELECT * FROM {self._stream.name}") if self.is_in_journal else self._rows
        assert len({id for id, _, _ in rows}) == len(rows), "an id stands for two results"
        results, latest, ranks = [], {}, Counter[str]()
        for _, payload, rank in rows:
            results.append(result := self._stream.decode(payload))
            if not rank or rank >= ranks[result[key]]:  # a result without a rank is always written, and leaves no mark
                latest[result[key]], ranks[result[key]] = result, max(rank, ranks[result[key]])
        return results, latest


class Stream:
    def __init__(self, sim: Simulation, rng: Random, name: str, route: list[str], window: Window) -> None:
        self.sim, self.rng, self.name, self.route, self.window = sim, rng, name, route, window
        self.is_windowed = "windows.add" in route
        self.partitions = rng.choice([[None], [0, 1]])
        self.batch_size, self.read_s = rng.choice([1, 3, 20]), rng.choice([0, 0, 0.03])
        self.picky = Sink(self, "picky", is_in_journal=rng.random() < 0.5)
        self.other = Sink(self, "other", is_in_journal=not self.picky.is_in_journal and rng.random() < 0.5)
        self.failing = [place for place in [*route, "time", "sink"] if rng.random() < 0.6]
        self.slow = rng.sample([*route, "time" if self.is_windowed else "key"], 2)
        self.judge = Judge([stage for stage in route if stage != "plain.report"], window, self.partitions, self.fails)
        self.options = {
            "keep": 1000,
            "session": name,
            "headers": {"job": name},
            "deadline": rng.choice([None] * 4 + [60]),
        }
        self.salt, self.offered, self.is_complete = rng.random(), 0, False
        self.quiet: set[int | None] = set()
        """The partitions that the source reports as read to their end."""
        self.ids: dict[tuple[str, str], str] = {}
        self.calls = Counter[tuple[str, str]]()
        with sim.journal.transaction() as tx:
            tx.execute(f"CREATE TABLE {name} (id TEXT, payload BYTEA, rank BIGINT)")
        self.supervisor = Supervisor(sim, name, self.run)
        RUNNING[:] = [self]

    def run(self, client: Any) -> Any:
        return client.run(
            self.name, Source(self), self.route, into=[self.other, self.picky], max_failures=None, **self.options
        )

    def fails(self, place: str, name: str) -> bool:
        return place in self.failing and Random(f"{self.salt} {place} {name}").random() < 0.3

    def is_slow(self, place: str, name: str) -> bool:
        return place in self.slow and Random(f"slow {self.salt} {place} {name}").random() < 0.3

    def on_call(self, place: str, event: dict, message: Any) -> None:
        name = event["name"]
        assert self.ids.setdefault((place, name), message.id) == message.id, "an event has changed its id"
        assert (message.record, message.session, message.headers) == (record_of(event), self.name, {"job": self.name})
        is_failing = self.fails(place, name)
        if place in ("plain.split", "plain.check", "keyed.update") and not is_failing:
            self.calls[place, name] += 1
        time.sleep(SLOW_S * self.is_slow(place, name))
        if is_failing:
            raise ValueError(name)

    def decode(self, payload: bytes) -> dict:
        result = json.loads(payload)
        if not self.is_windowed:
            return result
        assert result["start"] == result["end"] - self.window.size
        return {"name": f"{result['key']}@{result['end']:.0f}", "key": result["key"], "seen": names_in(result["value"])}

    # -- rounds -------------------------------------------------------------------------------------------------------

    def feed(self) -> None:
        rng, judge = self.rng, self.judge
        for sequence in range(self.offered, self.offered + rng.randint(3, 9)):
            common = {"sequence": sequence, "partition": rng.choice(self.partitions)}
            parts = [
                common
                | {
                    "name": f"{sequence}{letter}",
                    "key": rng.choice(["tea", "tea", "jam", "oil"]),
                    "at": rng.choice([FAR_FUTURE, *range(sequence - 12, sequence + 14), 0, 5, 10, 12]),
                    "results": rng.choice([0, 1, 1, 1, 2]),
                    "deletes": rng.random() < 0.15,
                }
                for letter in "abc"[: rng.randint(1, 3) if "plain.split" in self.route else 1]
            ]
            judge.add(parts)
        if self.is_windowed:
            self.quiet = set(rng.sample(self.partitions, rng.randint(0, len(self.partitions))))
        self.offered = len(judge.messages)

    def retry(self, late: bool = False) -> None:
        expected, count = self.judge.retry(late=late), self.supervisor.jobs.retry(self.name, late=late)
        assert count == expected or self.judge.corrected and count > expected  # a window may be corrected in steps

    def replay(self) -> None:
        self.retry(late=True)

    def reset_watermark(self) -> None:
        if self.judge.has_reached_windows:
            to = self.rng.choice([None, 0, 10, 100])
            self.judge.reset_watermark(-inf if to is None else to)
            self.supervisor.jobs.stream(self.name).reset_watermark(to)

    def finish(self) -> None:
        self.is_complete = True

    def play_round(self, action: Any) -> None:
        supervisor, judge = self.supervisor, self.judge
        if self.quiet and action != self.feed:  # otherwise, partitions would count as idle at unknown times
            self.quiet = set()
            self.sim.run(2 * HEARTBEAT_S)
        if self.rng.random() < 0.3:  # whatever the job knows must also be in its journal
            self.sim.crash(supervisor.client)
        self.salt = self.rng.random()
        self.calls.clear()
        action()
        judge.let_time_pass(self.quiet | {None}, is_finished=self.is_complete)
        supervisor.has_had_fault = False
        supervisor.faults = [generate_fault(self.rng) for _ in range(self.rng.choice([0, 1, 1, 2]))]
        if not supervisor.is_running:
            supervisor.start()
        has_rested = supervisor.wait_until(self.is_at_rest)
        supervisor.faults = []
        self.check_job()
        self.check_sinks()
        assert has_rested, "the stream makes no progress"

    def is_at_rest(self) -> bool:
        supervisor = self.supervisor
        if supervisor.query("SELECT 1 FROM palm_stream_failures WHERE is_queued = 2"):
            reach("an event is postponed")
        if not supervisor.is_at_rest(self.offered) or self.is_complete and supervisor.is_running:
            return False
        if not self.is_windowed:
            return True
        states = "palm_stream_states JOIN palm_jobs ON job = id WHERE name = ? AND stage = ?"
        [(open_count,)] = supervisor.query(f"SELECT count(*) FROM {states}", self.name, self.route.index("windows.add"))
        return open_count <= len(self.judge.open) and self._watermark() >= self.judge.watermark

    def _watermark(self) -> float:
        watermark = self.supervisor.jobs.stream(self.name).watermark()
        return -inf if watermark is None else watermark

    def check_job(self) -> None:
        jobs, judge = self.supervisor.jobs, self.judge
        stream, failed = jobs.stream(self.name), [n for n, one in enumerate(judge.messages) if one.has_failed]
        assert tuple(jobs.info(self.name).ledger) == (self.offered, self.offered - len(failed), len(failed), 0, 0, 0)
        failures = list(jobs.failures(self.name))
        assert [outcome.sequence for outcome in failures if outcome.sequence is not None] == failed
        rejected = [self.decode(one.payload) for one in failures if one.sequence is None and one.payload]
        assert self._summary_of(rejected) == self._summary_of(judge.rejected)
        kept = "palm_rejected_results JOIN palm_jobs ON job = palm_jobs.id WHERE name = ? AND sequence IS NOT NULL"
        [(kept_count,)] = self.supervisor.query(f"SELECT count(*) FROM {kept}", self.name)
        assert kept_count == sum(bool(message.rejected) for message in judge.messages), "written results are still kept"
        expected = [
            (sequence, one.stage, one.event["name"], one.is_late)
            for sequence, message in enumerate(judge.messages)
            for one in message.set_aside
        ]
        events = [
            (event.sequence, event.stage, json.loads(event.payload)["name"], isinstance(event.error, LateEvent))
            for event in stream.failed_events()
            if event.sequence is not None
        ]
        unreported = [event for event in stream.failed_events() if event.sequence is None]
        assert {self.decode(event.payload)["name"] for event in unreported} == judge.unreported
        assert [event.id for event in unreported] == [one.id for one in failures if one.payload is None]
        assert sorted(events) == sorted(expected)
        assert stream.late == sum(is_late for *_, is_late in expected)
        assert list(stream.states(returns=list)) == sorted(judge.states.items())
        assert stream.state("tea", returns=list) == judge.states.get("tea")
        assert self._watermark() == judge.watermark
        results = [self.decode(result) for outcome in jobs.outcomes(self.name) for result in outcome.results]
        assert self._summary_of(results) == self._summary_of(judge.accepted)
        # Limit in docs/streams.md: "After a crash, the function itself may run again for an event, so use
        # `self.message.id` to make its other side effects idempotent."
        assert self.supervisor.has_had_fault or max(self.calls.values(), default=0) <= 1, "a function has run twice"

    def check_sinks(self) -> None:
        judge = self.judge
        # A result that the journal's database rejects reaches no sink.
        others = judge.accepted if self.picky.is_in_journal else judge.produced
        for sink, expected in (self.picky, judge.accepted), (self.other, others):
            results, latest = sink.results("name" if self.is_windowed else "key")
            assert self._summary_of(results) == self._summary_of(expected), sink.name
            if self.is_windowed:
                assert {name: one["seen"] for name, one in latest.items()} == self._summary_of(expected), (
                    "an older one wins"
                )
                counts = Counter(result["name"] for result in results)
                # Limit in docs/streams.md: "A late event or a reset reopens a closed window, which then gives a second,
                # corrected result with a new id."
                assert {name for name in counts if counts[name] > 1} <= judge.corrected
            else:
                in_order = sorted(expected, key=lambda result: judge.order.index(result["name"]))
                assert latest == {one["key"]: one for one in in_order}, "an older one wins"

    def _summary_of(self, results: list[dict]) -> Any:
        """A window that is corrected may give results in between, so only its fullest one counts."""
        if self.is_windowed:
            return {one["name"]: one["seen"] for one in sorted(results, key=lambda one: len(one["seen"]))}
        return sorted(results, key=lambda result: result["name"])

    def play(self, rounds: int, *, deletes_job: bool) -> None:
        actions = [self.feed, self.feed, self.retry]
        if self.is_windowed:
            # Limit in docs/guarantees.md: "After `palm jobs reset-watermark`, a stage with `idle` may move
            # its watermark forward again."
            actions += [self.replay, self.replay, *[self.reset_watermark] * (2 if self.window.idle is None else 0)]
        for action in self.feed, *self.rng.choices(actions, k=rounds), self.finish, actions[2 + self.is_windowed]:
            self.play_round(action)
        self.supervisor.end(deletes_job=deletes_job)


def check_streams(seed: int, routes: list[list[str]], rounds: int) -> None:
    """The first job stays in the journal, where the second must neither read nor change its rows."""
    with small_simulation(rng := Random(seed)) as sim:
        idle = rng.choice([None, None, IDLE_S])
        window = Window(10, step=rng.choice([10, 5, 4]), late=rng.choice([0, 2]), idle=idle, ahead=1000)
        first, second = rng.sample(routes, 2)
        servers = {"plain": Plain, "keyed": Keyed, "windows": windowed_server(window)}
        for name in dict.fromkeys(stage.partition(".")[0] for stage in [*first, *second]):
            sim.serve(servers[name], name=name)
        Stream(sim, rng, "first", first, window).play(rounds, deletes_job=False)
        sim.run(1)
        Stream(sim, rng, "second", second, window).play(rounds, deletes_job=True)


@pytest.mark.reaches(
    DISTANT,
    "an event is postponed",
    "a message's results are written again",
    "a result without a message is written again",
)
@random_examples(4)
def test_keyed_stream_equals_a_plain_loop(seed: int) -> None:
    check_streams(seed, KEYED_ROUTES, 3)


@pytest.mark.reaches(
    DISTANT,
    "an event is postponed",
    "a window ends exactly at the watermark",
    "a window is corrected",
    "an event is replayed into only some of its windows",
    "a result without a message is written again",
)
@random_examples(6)
def test_windowed_stream_equals_a_plain_loop(seed: int) -> None:
    check_streams(seed, WINDOWED_ROUTES, 5)
