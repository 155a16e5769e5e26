"""A named job keeps its guarantees to its source, functions, sinks and operator, at whichever step a fault comes.

`test_model.py` compares the final contents of real sinks, after faults at random times. Here the jobs are small, the
faults come at the job's own steps, and every call and outcome is checked. Each message meets a fate in each round, and
the operator retries the failures between rounds, while the job runs or after it has finished.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple

import pytest

import palm
from palm import Record, Unreadable
from palm.errors import DeadlineExpired, HandlerFailed, JobChanged, ResultRejected, UnreadableRecord
from palm.named_jobs import commit
from palm.payloads.declared import StringForm
from palm.testing import Simulation
from tests.named_jobs.distance import DISTANT, round_trips_s
from tests.named_jobs.supervision import (
    HEARTBEAT_S,
    SHORT_KEEP_S,
    THIS_JOB,
    Fault,
    Supervisor,
    generate_fault,
    small_simulation,
)
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

DEADLINE_S, SLOW_S = 0.8, 0.3
SINKS = ["journal", "quick", "lingering"]
FATES = ["one", "one", "slow", "dependent", "none", "several", "raises", "late", "rejected", "rejected", "rejected"]
ERRORS = {"raises": HandlerFailed, "late": DeadlineExpired}
FAILURES_WITHOUT_INPUT = """SELECT sequence FROM palm_failures AS failure
    WHERE NOT EXISTS (SELECT 1 FROM palm_inputs WHERE job = failure.job AND sequence BETWEEN start AND stop - 1)"""


class Guard(NamedTuple):
    """How the table in the journal's database rejects a result. Without a constraint, its sink does."""

    constraint: str
    good: int | None
    bad: int | None


GUARDS = [
    Guard("", 0, 0),
    Guard("NOT NULL", 0, None),
    Guard("NOT NULL ON CONFLICT ROLLBACK", 0, None),
    Guard("REFERENCES palm_jobs DEFERRABLE INITIALLY DEFERRED", None, -1),
]

RUNNING: list[Job] = []


@dataclass
class Message:
    """A message from the source, and its state so far."""

    sequence: int
    payload: Any
    record: Record
    lacking: set[str]
    """The sinks that do not have its results yet."""
    fate: str = ""
    rejected_by: set[str] = field(default_factory=set)
    results: list[str] = field(default_factory=list)
    error: type | None = None


class Work(palm.RegisteredServer):
    """The payload's hint makes the job convert strings to JSON, and leave other payloads as they are."""

    @palm.function(concurrency=64)
    def as_text(self, payload: int | str) -> Iterator[str]:
        yield from RUNNING[0].on_call(payload, self.message)

    @palm.function(concurrency=64)
    def as_json(self, payload: int | str) -> Iterator[list[str]]:
        yield from ([result] for result in RUNNING[0].on_call(payload, self.message))


class Source(palm.Connector):
    """Its position is the number of deliveries. With ids of its own, it may deliver a message again."""

    def __init__(self, job: Job) -> None:
        self._job = job

    def read(self, position: int | None) -> palm.Batch | list | None:
        job, start = self._job, position or 0
        messages = job.deliveries[start : start + job.batch_size]
        if not messages and job.is_complete:
            return None
        time.sleep(job.read_s if messages else HEARTBEAT_S)
        if not messages:
            return []
        payloads, stop = [message.payload for message in messages], start + len(messages)
        if job.style == "pairs":
            return list(enumerate(payloads, start + 1))
        records, following = {}, Record()
        for index, record in enumerate(message.record for message in messages):
            records |= {index: record} if record != following else {}
            following = Record(file=record.file, line=record.line and record.line + 1)
        ids = [job.id_of(message) for message in messages] if job.style == "ids" else None
        with job.supervisor.step("read"):
            return palm.RecordBatch(payloads, stop, ids, records, source_id=job.source_id)

    def ack(self, position: int) -> None:
        self._job.on_ack(position)


class Generator:
    def __init__(self, job: Job) -> None:
        self._job = job

    def __iter__(self) -> Iterator[Any]:
        job, index = self._job, 0
        while index < len(job.deliveries) or not job.is_complete:
            if index < len(job.deliveries):
                yield job.deliveries[index].payload
                index += 1
            else:
                time.sleep(HEARTBEAT_S / 2)


class Sink(palm.Connector):
    """Stores each output under its id, as a folder of files does, or in the journal's transaction."""

    def __init__(self, job: Job, name: str) -> None:
        self._job, self.name = job, name
        self.linger_s = 3 * HEARTBEAT_S if name == "lingering" else 0
        self.needs_earlier = (lambda result: b"dependent" in result) if name == "quick" else None
        self.outputs: dict[str, list[tuple[str, str]]] = {}
        self.expected: list[tuple[str, str]] = []
        self.is_finished = False

    def describe(self) -> str:
        return self.name

    def is_in(self, journal: Any) -> bool:
        return self.name == "journal"

    def write_in(self, tx: Any, output: palm.Output) -> None:
        guard, is_rejected = self._job.guard, self._is_rejected(output)
        rows = [(*result, guard.bad if is_rejected else guard.good) for result in self._decoded(output)]
        tx.executemany(f"INSERT INTO {self._job.name} VALUES (?, ?, ?)", rows)
        if is_rejected and not guard.constraint:
            raise ResultRejected("no")
        self.is_finished = False

    def write(self, output: palm.Output) -> None:
        if self._is_rejected(output):
            raise ResultRejected("no")
        with self._job.supervisor.step("write"):
            # Limit in docs/named-jobs.md: "A write that is repeated after a crash has the same results and the same
            # ids."
            if output.id in self.outputs:
                reach("an output is repeated")
            else:
                assert output.id > max(self.outputs, default=""), "later outputs must sort later"
                self.is_finished = False
            results = self._decoded(output)
            assert self.outputs.setdefault(output.id, results) == results, "an id stands for two outputs"

    def finish(self) -> None:
        self.is_finished = True

    def _decoded(self, output: palm.Output) -> list[tuple[str, str]]:
        assert (output.form is StringForm.TEXT) == (self._job.route == "work.as_text")
        results = [(id, self._job.decode(payload)) for id, payload in output]
        assert list(output.sequences) == [int(result.split()[0]) for _, result in results]
        return results

    def _is_rejected(self, output: palm.Output) -> bool:
        messages = [self._job.messages[sequence] for sequence in output.sequences]
        for message in messages:
            if message.fate == "dependent" and "quick" in self._job.sinks:
                assert not any(sequence < message.sequence for sequence in self._job.unfinished_new), "it must wait"
        return any(self.name in message.rejected_by for message in messages)

    def written(self) -> list[tuple[str, str]]:
        if self.name == "journal":
            return self._job.supervisor.query(f"SELECT id, result FROM {self._job.name}")
        results = [result for output in self.outputs.values() for result in output]
        # Limit in docs/guarantees.md: "Other sinks may receive some results again, in outputs with new
        # ids."
        return list(set(results)) if self._job.supervisor.has_lost_commits else results


class Job:
    def __init__(self, sim: Simulation, rng: Random, name: str) -> None:
        self.sim, self.rng, self.name = sim, rng, name
        self.style = rng.choice(["numbered", "numbered", "ids", "ids", "pairs", "generator"])
        self.batch_size, self.read_s = rng.randint(1, 5), rng.choice([0, 0, 0.03])
        self.spread_s = rng.choice([0, 0.03])  # makes messages finish out of order, each in a commit of its own
        self.has_failovers = rng.random() < 0.25
        self.route = rng.choice(["work.as_text", "work.as_json"])
        self.sinks = {name: Sink(self, name) for name in rng.sample(SINKS, rng.choice([1, 2, 3, 3]))}
        self.options = {
            "keep": rng.choice([None, 1000, math.inf, SHORT_KEEP_S]),
            "window": rng.choice([None, None, 2]),
            "session": rng.choice(["", "mine"]),
            "headers": rng.choice([{}, {"tenant": name}]),
        }
        keep = self.options["keep"]
        self.prunes = keep == SHORT_KEEP_S or keep is None and self.style != "generator"  # which is not a stream
        self.fates, self.guard, self.source_id = rng.sample(FATES, 7), rng.choice(GUARDS), "original"
        self.messages: list[Message] = []
        self.deliveries: list[Message] = []
        self.unfinished_new: set[int] = set()
        """The slow messages whose first attempt has not returned."""
        self.is_complete = False
        self.round = self.acked = self.running = self.most_running = 0
        self.info: palm.JobInfo | None = None
        self.calls: list[tuple] = []
        with sim.journal.transaction() as tx:
            tx.execute(f"CREATE TABLE {name} (id TEXT, result TEXT, verdict BIGINT {self.guard.constraint})")
        self.supervisor = Supervisor(sim, name, self.run)
        RUNNING[:] = [self]

    def run(self, client: Any, **changes: Any) -> Any:
        source = Generator(self) if self.style == "generator" else Source(self)
        arguments = {"source": source, "route": self.route, "into": list(self.sinks.values())} | changes
        return client.run(self.name, deadline=DEADLINE_S, max_failures=None, **arguments, **self.options)

    def id_of(self, message: Message) -> str:
        if self.style in ("ids", "pairs"):
            return f"id {message.sequence}" if self.style == "ids" else str(message.sequence + 1)
        return f"{self.info.prefix}{message.sequence}"

    def decode(self, result: bytes) -> str:
        return result.decode() if self.route == "work.as_text" else json.loads(result)[0]

    # -- calls from the job -------------------------------------------------------------------------------------------

    def on_call(self, payload: int | str, envelope: Any) -> list[str]:
        message = self.messages[int(payload)]
        self.calls.append((message, payload, envelope.id, envelope.record, envelope.headers, envelope.session))
        time.sleep(self.spread_s * (message.sequence * 3 % 5))
        if message.fate == "slow":
            self.running += 1
            self.most_running = max(self.most_running, self.running)
            time.sleep(SLOW_S)
            self.running -= 1
            self.unfinished_new.discard(message.sequence)
        if message.fate == "late":
            time.sleep(DEADLINE_S + 0.1)
        if message.fate == "raises":
            raise ValueError(payload)
        return self._results_of(message)

    def on_ack(self, position: int) -> None:
        unfinished = self.unfinished_new & {message.sequence for message in self.deliveries[:position]}
        [(ended,)] = self.supervisor.query(
            "SELECT delivered + failed + expired + (SELECT count(*) FROM palm_failures WHERE job = id "
            f"AND state = 'queued') FROM palm_jobs WHERE {THIS_JOB}",
            self.name,
        )
        # Limit in docs/guarantees.md: "Inputs whose commit was lost are read again, so the source must
        # still have them."
        if not self.supervisor.has_lost_commits:
            assert not unfinished and ended > max(message.sequence for message in self.deliveries[:position])
        self.acked = max(self.acked, position)  # a process that was frozen may come late

    def _results_of(self, message: Message) -> list[str]:
        count = {"none": 0, "several": 2}.get(message.fate, 1 + message.sequence % 2 * (message.fate == "rejected"))
        return [f"{message.sequence} {message.fate} in round {self.round}, part {part}" for part in range(count)]

    # -- predictions --------------------------------------------------------------------------------------------------

    def feed(self) -> list[Message]:
        rng, first = self.rng, len(self.messages)
        for sequence in range(first, first + rng.randint(3, 9)):
            payload = rng.choice([sequence, str(sequence), b"%d" % sequence] * 3 + [Unreadable("no", b"raw")])
            record = rng.choice([Record(), *[Record(file="a", line=sequence + 1)] * 3, Record(file="b", line=1)])
            record = record if self.style in ("numbered", "ids") else Record()
            self.messages.append(Message(sequence, payload, record, set(self.sinks)))
            self.choose_fate(self.messages[-1])
            self.deliveries.append(self.messages[-1])
            # Limit in docs/guarantees.md: "After a restart, a job does not recognize a redelivered record
            # if `keep` has deleted its outcome."
            if self.style == "ids" and not self.prunes and rng.random() < 0.4:
                reach("a message is delivered again")
                self.deliveries.append(rng.choice(self.messages[-3:]))
        return self.messages[first:]

    def retry(self) -> list[Message]:
        failed = [message for message in self.messages if message.error not in (None, UnreadableRecord)]
        for message in failed:
            self.choose_fate(message)
        assert self.supervisor.jobs.retry(self.name) == len(failed)
        if not self.supervisor.is_running:
            self.check_outcomes([message for message in self.messages if message not in failed])
            assert self.supervisor.jobs.retry(self.name) == 0
            assert self.supervisor.jobs.info(self.name).state == ("stopped" if failed else "finished")
        return failed

    def choose_fate(self, message: Message) -> None:
        is_new, rng = not message.fate, self.rng
        message.fate = "unreadable" if isinstance(message.payload, Unreadable) else rng.choice(self.fates)
        message.rejected_by = set(rng.sample(SINKS, rng.randint(1, 2)) if message.fate == "rejected" else ())
        if is_new and message.fate == "slow":
            self.unfinished_new.add(message.sequence)

    def predict(self, message: Message) -> None:
        message.error = {**ERRORS, "unreadable": UnreadableRecord}.get(message.fate)
        message.results = [] if message.error else self._results_of(message)
        if not message.results:
            return
        if 0 < len(message.lacking) < len(self.sinks):
            reach("a retry is written only to some sinks")
        # A result that the journal's database rejects reaches no sink.
        takers = set() if "journal" in message.lacking & message.rejected_by else message.lacking - message.rejected_by
        for name in takers:
            suffixes = [""] if len(message.results) == 1 else ["/0", "/1"]
            ids = [self.id_of(message) + suffix for suffix in suffixes]
            self.sinks[name].expected += zip(ids, message.results, strict=True)
        message.lacking -= takers
        if message.lacking:
            message.results, message.error = [], ResultRejected

    # -- rounds -------------------------------------------------------------------------------------------------------

    def play_round(self, *, feeds: bool, retries: bool, finishes: bool) -> None:
        supervisor, jobs = self.supervisor, self.supervisor.jobs
        self.round, self.most_running = self.round + 1, 0
        messages = (self.retry() if retries else []) + (self.feed() if feeds else [])
        self.is_complete |= finishes
        supervisor.faults = [generate_fault(self.rng) for _ in range(self.rng.choice([0, 1, 1, 2]))]
        # Limit in docs/guarantees.md: "If the journal loses a whole named job, `run` raises `JobTakenOver`,
        # and the next `run` starts from the beginning."
        if self.round > 1 and self.has_failovers:
            supervisor.faults = [Fault("lose commits", "COMMIT", "before", self.rng.randint(1, 3))]
        if not supervisor.is_running:
            supervisor.start()
        has_rested = supervisor.wait_until(
            lambda: (
                supervisor.is_at_rest(len(self.messages))
                and (self.style == "generator" or self.acked == len(self.deliveries))
                and not (self.is_complete and supervisor.is_running)
            )
        )
        supervisor.faults = []
        info, self.info = self.info, jobs.info(self.name)
        for message in messages:
            self.predict(message)
        assert not info or (info.created_at, info.token) == (self.info.created_at, self.info.token)
        assert (self.info.state, self.info.error) == ("finished" if self.is_complete else "running", "")
        assert self.style == "generator" or self.acked == len(self.deliveries)
        silent_s = self.sim.journal.now() - self.info.updated_at
        longest_commit_s = round_trips_s(self.sim, 100)  # one that has to find several rejected results
        assert self.is_complete or silent_s < 3 * HEARTBEAT_S + longest_commit_s, "a heartbeat is due"
        self.check_outcomes(self.messages)
        self.check_calls(messages)
        for sink in self.sinks.values():
            assert sorted(sink.written()) == sorted(sink.expected), sink.name
            assert sink.is_finished or not self.is_complete
        assert has_rested, "the job makes no progress"

    def check_outcomes(self, ended: list[Message]) -> None:
        jobs, errors = self.supervisor.jobs, Counter(message.error for message in ended)
        counts = {"sent": len(self.messages), "delivered": errors[None], "expired": errors[DeadlineExpired]}
        counts |= {"failed": len(ended) - errors[None] - errors[DeadlineExpired], "dead_lettered": 0}
        assert jobs.info(self.name).ledger._asdict() == counts | {"in_flight": len(self.messages) - len(ended)}
        expected = [
            (one.sequence, self.id_of(one), getattr(one.payload, "raw", one.payload), one.results, one.error)
            for one in ended
        ]
        assert not self.supervisor.query(FAILURES_WITHOUT_INPUT)  # reading them would never end
        outcomes = list(map(self._fields_of, jobs.outcomes(self.name)))
        assert list(map(self._fields_of, jobs.failures(self.name))) == [one for one in expected if one[-1]]
        if self.prunes:
            # Limit in docs/named-jobs.md: "`keep=SECONDS` makes a running job delete successful outcomes after that
            # time."
            expected = [one for one in expected if one[-1] or one in outcomes]
        assert outcomes == expected

    def _fields_of(self, outcome: palm.Outcome) -> tuple:
        assert getattr(outcome.error, "sequence", outcome.sequence) == outcome.sequence
        error = type(outcome.error) if outcome.error else None
        return outcome.sequence, outcome.id, outcome.payload, list(map(self.decode, outcome.results)), error

    def check_calls(self, messages: list[Message]) -> None:
        calls, self.calls = self.calls, []
        for message, payload, *envelope in calls:
            assert payload == (message.payload if isinstance(message.payload, str) else message.sequence)
            assert envelope == [self.id_of(message), message.record, self.options["headers"], self.options["session"]]
        # Limit in docs/named-jobs.md: "A restart repeats the messages that were in flight, and those whose results
        # had arrived but were not yet committed (about the last 25 ms of results)."
        if not self.supervisor.has_had_fault:
            sent = [message.sequence for message in messages if message.fate != "unreadable"]
            assert sorted(message.sequence for message, *_ in calls) == sorted(sent), "each function runs once"
            assert self.most_running <= (self.options["window"] or 64)

    def check_pruning(self) -> None:
        """Only the chunks that have a failure are left."""
        reach("outcomes are pruned")
        self.sim.run(4 * HEARTBEAT_S + round_trips_s(self.sim, 40))
        failed = [message.sequence for message in self.messages if message.error]
        for outcome in self.supervisor.jobs.outcomes(self.name):
            assert any(abs(outcome.sequence - sequence) < commit.CHUNK_MESSAGES for sequence in failed)

    def check_changed_arguments(self) -> None:
        sinks = list(self.sinks.values())
        changes = [{"source": [0]}, {"route": "work.other"}, {"into": sinks[1:]}, {"into": [*sinks[1:], *sinks]}]
        for change in changes[: 4 if sinks[1:] else 3]:
            with pytest.raises(JobChanged):
                self.sim.complete(self.run(self.supervisor.client, **change))
        if self.style == "generator":
            self.deliveries = self.rng.choice([self.deliveries[:-1], self.deliveries * 2, self.deliveries[::-1]])
            with pytest.raises(JobChanged):
                self.sim.complete(self.run(self.supervisor.client))
        assert self.supervisor.jobs.info(self.name) == self.info

    def check_replaced_source(self) -> None:
        """The job takes no record from a source that was created again, even in a new run."""
        reach("the source is replaced")
        self.source_id, self.deliveries = "another", self.deliveries * 2
        for _ in range(2):
            with pytest.raises(JobChanged):
                self.supervisor.wait_until(lambda: False)
            assert self.supervisor.jobs.info(self.name).ledger == self.info.ledger
            self.supervisor.start()
        self.source_id, self.deliveries = "original", self.deliveries[: len(self.deliveries) // 2]
        self.supervisor.wait_until(lambda: self.supervisor.is_at_rest(len(self.messages)))

    def play(self, *, deletes_job: bool) -> None:
        rng = self.rng
        self.play_round(feeds=True, retries=False, finishes=rng.random() < 0.2)
        if not self.is_complete:
            if self.prunes:
                self.check_pruning()
            if self.style in ("numbered", "ids") and rng.random() < 0.3:
                self.check_replaced_source()
            self.play_round(feeds=True, retries=rng.random() < 0.8, finishes=rng.random() < 0.5)
        for is_last in False, True:
            self.play_round(feeds=False, retries=True, finishes=is_last)
        self.check_changed_arguments()
        self.supervisor.end(deletes_job=deletes_job)


@pytest.mark.reaches(
    DISTANT,
    "an output is repeated",
    "a message is delivered again",
    "a retry is written only to some sinks",
    "outcomes are pruned",
    "the source is replaced",
    *["kill", "lose reply", "refuse", "break", "interrupt", "lose commits", "take over", "freeze and take over"],
)
@random_examples(16)
def test_faults_change_nothing_for_source_functions_sinks_and_operator(seed: int) -> None:
    """The first job stays in the journal, where the second must neither read nor change its rows."""
    with small_simulation(rng := Random(seed)) as sim:
        sim.serve(Work, name="work")
        Job(sim, rng, "first").play(deletes_job=False)
        sim.run(DEADLINE_S + 0.1)
        Job(sim, rng, "second").play(deletes_job=True)
