"""Every sink ends with what a plain loop over the source would write, however its job delivers the results.

The model plays the job. Messages finish in any order, some results are rejected, and the process crashes at any step
of a write or of `finish`, which it then repeats. Each job has two sinks, which share the journal.
`destinations.py` has the storage of each kind of sink.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from palm import JobTakenOver, JournalError
from palm.connectors.files.formats import line_batches, parquet_format
from palm.connectors.files.storage import upload_buffer
from palm.connectors.files.storage.locations import Location
from palm.connectors.sql import stored_keys
from palm.errors import ResultRejected
from palm.journal.urls import open_journal
from palm.named_jobs import job_records
from palm.named_jobs.connector import JobContext, Output
from palm.named_jobs.records import pack, result_ids
from tests.connectors.destinations import Destination, Folders, Records, Result, Tables
from tests.connectors.topics import Topics
from tests.direct.buckets import ROOT, Store, object_store
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

MESSAGES, CHUNK_MESSAGES = 14, 5
CELLS = [None, "tea", "café", "a, b", 'say "hi"', "two\nlines", "tab\t", "=1"]


class Killed(BaseException):
    pass


class Process:
    """Has the job's journal, and is killed once it has taken `steps_left` steps that change stored data."""

    def __init__(self, journal: Any, patch: pytest.MonkeyPatch) -> None:
        self.journal, self.url, self.dialect = journal, journal.url, journal.dialect
        self.steps_left: int | None = None
        patch.setattr(os, "fsync", lambda descriptor: None)
        for owner, name in (Location, "rename_without_sync"), (os, "remove"):
            patch.setattr(owner, name, self._as_step(getattr(owner, name)))

    def connect(self, store: Store, rng: Random) -> None:
        """Make each request a step. The delays are real, and just long enough to reorder and throttle the requests."""
        delays = Random(rng.random())
        store.delay_s = lambda: delays.uniform(0.00001, 0.0003)
        store.max_at_once = rng.choice([2, 32])
        store.retries = 40
        store.on_request = lambda request: self.take_step()

    def _as_step(self, function: Callable) -> Callable:
        def step(*arguments: Any) -> None:
            self.take_step()
            function(*arguments)
            self.take_step()

        return step

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Any]:
        with self.journal.transaction(read_only=read_only) as tx:
            yield tx
            self.take_step()
        if not read_only:
            self.take_step()

    def read(self, queries: Any) -> Any:
        with self.transaction(read_only=True) as tx:
            return tx.execute_batch(queries)

    def take_step(self) -> None:
        if self.steps_left is not None:
            self.steps_left -= 1
            if self.steps_left < 0:
                raise Killed


class Job:
    """Delivers the results of one job to one of its sinks."""

    def __init__(self, rng: Random, process: Process, context: JobContext, destination: Destination) -> None:
        self.rng, self.process, self.destination = rng, process, destination
        self.context = context._replace(journal=process, check_owner=self.check_owner)
        self.is_owner, self.output_numbers = True, count(1)
        self.order = rng.choice(["sequences", "sequences", "ranks"])
        self.sink = destination.new_sink()
        self.sink.open(self.context)

    def check_owner(self, tx: Any) -> None:
        if not self.is_owner:
            raise JobTakenOver("taken over")

    def execute(self, sql: str) -> None:
        with self.process.journal.transaction() as tx:
            tx.execute(sql, [self.context.id])

    def restart(self) -> None:
        self.sink.close()
        self.sink = self.destination.new_sink()
        self.sink.open(self.context)

    def survive_crashes(self, action: Callable[[], None]) -> None:
        for steps in *self.rng.choices(range(8), k=self.rng.choice([0, 0, 1, 2])), None:
            self.process.steps_left = steps
            try:
                return action()
            except Killed:
                reach("a crash")
            finally:
                self.process.steps_left = None
            self.destination.check_after_crash()
            self.restart()

    def output_of(self, results: list[Result], bad_payload: bytes | None = None) -> Output:
        if self.order == "sequences":
            order = [result.sequence for result in results]
        else:
            order = [result.row["n"] for result in results]
        ids, payloads = [result.id for result in results], list(map(self.destination.encode, results))
        if bad_payload is not None:
            ids, payloads, order = [*ids, "bad"], [*payloads, bad_payload], [*order, 10**6]
        return Output(f"{next(self.output_numbers):012d}", ids, payloads, **{self.order: order})

    def write(self, output: Output) -> None:
        if self.sink.is_in(self.process):
            with self.process.journal.transaction() as tx:
                self.sink.write_in(tx, output)
                self.process.take_step()
        else:
            self.sink.write(output)

    def deliver(self, results: list[Result]) -> None:
        rng, destination, is_external = self.rng, self.destination, not self.sink.is_in(self.process)
        self.execute("INSERT INTO palm_sinks VALUES (?, 0, 0) ON CONFLICT DO NOTHING")  # as the job's first seal does
        if destination.bad_payloads and rng.random() < 0.3:
            reach("a result is rejected")
            with pytest.raises((ResultRejected, JournalError)) as caught:
                self.write(self.output_of(results, rng.choice(destination.bad_payloads)))
            assert caught.type is ResultRejected or not is_external and caught.value.reason == "data"
            destination.check(is_finished=False)
        output = self.output_of(results)
        if destination.is_fenced and is_external and rng.random() < 0.2:
            self.is_owner = False
            pytest.raises(JobTakenOver, self.write, output)
            self.is_owner = True
            destination.check(is_finished=False)
        self.survive_crashes(lambda: self.write(output))
        if is_external and rng.random() < 0.3:  # the process has died before it could note the write
            self.restart()
            self.write(output)
        destination.written += results
        destination.check(is_finished=False)

    def finish(self) -> None:
        """The job is run again later, as after a retry. A failover may lose the record of a merge in between."""
        self.survive_crashes(lambda: self.sink.finish())
        self.destination.check(is_finished=True)
        if self.rng.random() < 0.2:
            self.execute("DELETE FROM palm_merged_files WHERE job = ?")
        self.sink.close()


def generate_messages(rng: Random, has_partial_rows: bool) -> list[list[Result]]:
    messages, numbers = [], count()
    for sequence in range(MESSAGES):
        ids = result_ids(rng.choice(["m{}", "../{}", ".{} 100%", "a/b{}"]).format(sequence), rng.choice([1, 1, 1, 2]))
        key, results = rng.choice(["tea", "Tea", "jam"]), []
        for id in ids:
            names = rng.sample("ab", rng.randint(0, 2)) if has_partial_rows else "ab"
            cells = {name: rng.choice(CELLS[not has_partial_rows :]) for name in names}
            results.append(Result(sequence, id, {"k": key, "half": rng.randrange(2), "n": next(numbers), **cells}))
        messages.append(results)
    return messages


def create_job(journal: Any, messages: list[list[Result]], encode: Callable[[Result], bytes]) -> JobContext:
    """Store a job and its results, in which a Kafka sink looks up the newest record of a key."""
    token, columns = (
        uuid.uuid4().hex,
        "name, token, namespace, source, route, sinks, owner, state, created_at, updated_at",
    )
    with journal.transaction() as tx:
        insert = f"INSERT INTO palm_jobs ({columns}) VALUES (?, ?, '', '', '', '', '', '', 0, 0) RETURNING id"
        [(id,)] = tx.execute(insert, [token, token])
        for start in range(0, MESSAGES, CHUNK_MESSAGES):
            chunk = messages[start : start + CHUNK_MESSAGES]
            sequences = [results[0].sequence for results in chunk]
            ids = [results[0].id[: -2 if results[1:] else None] for results in chunk]
            inputs = [id, start, start + len(chunk), pack(ids), pack(("", [b""] * len(chunk)))]
            tx.execute("INSERT INTO palm_inputs VALUES (?, ?, ?, 0, ?, ?)", inputs)
            data = pack((sequences, [list(map(encode, results)) for results in chunk]))
            tx.execute("INSERT INTO palm_results VALUES (?, ?, 0, ?)", [id, start, data])
    return JobContext(token, token, journal, is_sink=True, id=id)


def check_job(
    rng: Random, journal: Any, new_destination: Callable[[], Destination], store: Store | None = None
) -> None:
    destinations = [new_destination(), new_destination()]
    messages = generate_messages(rng, all(one.has_partial_rows for one in destinations))
    context = create_job(journal, messages, destinations[0].encode)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stored_keys, "MAX_PARAMETERS", rng.choice([2, 512]))
        patch.setattr(job_records, "ROWS_PER_STATEMENT", rng.choice([2, 1024]))
        patch.setattr(line_batches, "_BATCH_BYTES", rng.choice([50, 1000]))
        patch.setattr(parquet_format, "_SAMPLE_BATCHES", 1)
        process = Process(journal, patch)
        if store is not None:
            process.connect(store, rng)
        for job in [Job(rng, process, context, destination) for destination in destinations]:
            waiting = rng.sample(messages, len(messages))
            while waiting:
                job.deliver([result for _ in range(rng.randint(1, 4)) if waiting for result in waiting.pop()])
                if waiting and rng.random() < 0.3:
                    job.finish()
                    job.restart()
            job.finish()
        if destinations[1].can_be_shared:
            reach("two jobs with the same ids share a sink")
            again = [[one._replace(row=one.row | {"n": one.row["n"] + 100}) for one in results] for results in messages]
            job = Job(rng, process, create_job(journal, again, destinations[1].encode), destinations[1])
            job.deliver([*again[0], *again[1]])
            job.finish()


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Any]:
    with closing(open_journal(f"{tmp_path}/journal.db")) as opened:
        yield opened


@pytest.mark.reaches("a crash", "a result is rejected", "a file is merged again")
def test_files(journal: Any, tmp_path: Path) -> None:
    @random_examples(20)
    def check(seed: int) -> None:
        rng = Random(seed)
        check_job(rng, journal, lambda: Folders(rng, tmp_path))

    check()


@pytest.mark.reaches("a crash", "a result is rejected", "a file is merged again")
def test_files_in_a_bucket(journal: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    @random_examples(12)
    def check(seed: int) -> None:
        rng = Random(seed)
        monkeypatch.setattr(upload_buffer, "MAX_BUFFER_BYTES", rng.choice([40, 1 << 20]))
        with object_store() as store:
            store.vary_server(rng)
            check_job(rng, journal, lambda: Folders(rng, ROOT), store)

    check()


@pytest.mark.reaches(
    "a crash", "a result is rejected", "an update arrives after a later one", "two jobs with the same ids share a sink"
)
@pytest.mark.parametrize(("dialect", "examples"), [("sqlite", 16), ("postgresql", 4)])
def test_table(dialect: str, examples: int, journal: Any, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    @random_examples(examples)
    def check(seed: int) -> None:
        rng, is_external = Random(seed), next(numbers) % 2
        check_job(rng, journal if is_external else shop, lambda: Tables(rng, shop, url if is_external else None))

    url = f"sqlite:///{tmp_path}/shop.db" if dialect == "sqlite" else request.getfixturevalue("postgres_url")
    numbers = count()
    with closing(open_journal(url)) as shop:
        check()


@pytest.mark.reaches("a crash", "a result is rejected", "an update arrives after a later one")
def test_kafka(journal: Any) -> None:
    @random_examples(8)
    def check(seed: int) -> None:
        rng = Random(seed)
        keys = rng.choice(["id", "k", "k", "built", "built"])
        check_job(rng, journal, lambda: Records(rng, topics, keys))

    topics = Topics()
    check()
