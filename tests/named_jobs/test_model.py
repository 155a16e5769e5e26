"""One property of the whole path of a named job, from its source to its last sink.

Each example runs a generated job under faults. An operator then repairs the functions and tables and retries the
failures. After both runs, the sinks must hold what a plain loop over the source has written to a database of its own.
`test_model_of_totals.py` does the same for routes with a reduction.

The rules about values, damaged files and PostgreSQL's errors need other inputs. They are in `tests/connectors`, in
`test_type_matrix.py`, `test_damaged_files.py` and `test_passing_errors.py`.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import sqlite3
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from itertools import groupby

import pytest

from palm import Files, JobTakenOver, NoSuchJob, RegisteredServer, Table
from palm.errors import HarnessError
from palm.testing import Simulation
from tests.named_jobs.distance import DISTANT, choose_round_trip, round_trips_s
from tests.named_jobs.pipelines import (
    IDLE_S,
    SEEN,
    SERVERS,
    SLOW_S,
    Generated,
    Observed,
    Pipeline,
    Topic,
    as_row,
    expected_rows,
    generate,
)
from tests.support.examples import ALL, thinned
from tests.support.rare_states import reach

SEEDS_IN_CI = [0, 1, 3, 6, 7, 10, 11, 12, 13, 19, 20, 23, 21164747]
"""Cheap examples that have every route, source, sink and rare state between them. A long one takes seconds."""
COMMIT_WITHIN_S = 10
"""How long a job that holds unfinished messages may go without finishing one."""
FAULT_S = {"kill client": 5, "kill server": 15, "second client": 5, "journal down": 4, "lock": 12}
"""How much longer that may take after each fault."""

COLUMNS = "value INTEGER, part TEXT, slow TEXT, fails TEXT, at INTEGER"
SCHEMA = [
    f"CREATE TABLE latest (name TEXT COLLATE NOCASE UNIQUE, {COLUMNS})",
    f"CREATE TABLE log (name TEXT, {COLUMNS}, palm_id TEXT UNIQUE)",
    "CREATE TABLE refused (part TEXT)",
]
REFUSE = "CREATE TRIGGER no_{0} BEFORE {0} ON latest WHEN NEW.part IN refused BEGIN SELECT RAISE(ABORT, 'no'); END"


class Writer(RegisteredServer):
    def lock(self, path: str) -> None:
        """Hold the write lock of a database, as another application would."""
        with closing(sqlite3.connect(path, isolation_level=None)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            time.sleep(FAULT_S["lock"] - 1)
            connection.execute("COMMIT")


class Collect:
    """A sink that may get a result again, but only with the same id."""

    def __init__(self) -> None:
        self.results: set[tuple[str, str]] = set()

    def write(self, output) -> None:
        # Limit in docs/named-jobs.md: "A write that is repeated after a crash has the same results and the same ids."
        self.results.update((id, as_row(json.loads(payload))["part"]) for id, payload in output)


class Example:
    """Runs one generated job in a simulation, and checks the rules."""

    servers = SERVERS

    def __init__(self, sim: Simulation, job: Pipeline) -> None:
        self.sim, self.job, self.collect = sim, job, Collect()
        self.database = f"{sim.folder}/other.db"
        self.ended: list[tuple[float, int]] = []
        """The number of committed outcomes, about once a second."""
        SEEN[0] = Observed()
        for name in dict.fromkeys(stage.partition(".")[0] for stage in job.route):
            sim.serve(self.servers[name], name=name, instances=1 + len(job.orders) % 2)
        sim.serve(Writer, name="writer")
        self.client, self.operator = sim.async_client(), sim.client(name="operator")
        self.began = sim.now
        self.refused = self._create_tables()

    def clock(self) -> float:
        return self.sim.now - self.began

    @contextmanager
    def connect(self, sink: str):
        """Yield a function that executes a statement in the database of a sink."""
        if sink.startswith("journal"):
            with self.sim.journal.transaction() as tx:
                yield tx.execute
        else:
            with closing(sqlite3.connect(self.database)) as connection, connection:
                yield lambda *statement: connection.execute(*statement).fetchall()

    def _create_tables(self) -> set[str]:
        """Returns the parts that the other database refuses until it is repaired."""
        items = [item for order in self.job.orders for item in self.job.items_of(order)]
        refused = {item["part"] for item in items if item["fails"] == "sink"}
        for database in ("journal", "other"):
            with self.connect(database) as execute:
                for statement in SCHEMA:
                    execute(statement)
        with self.connect("other") as execute:
            execute(REFUSE.format("INSERT"))
            execute(REFUSE.format("UPDATE"))
            for part in refused:
                execute("INSERT INTO refused VALUES (?)", [part])
        return refused if "other table" in self.job.sinks and not self.job.is_windowed else set()

    def source(self):
        if self.job.source == "file":
            path = self.sim.folder / "in.jsonl.gz"
            if not path.exists():
                path.write_bytes(gzip.compress("\n".join(map(json.dumps, self.job.orders)).encode()))
            return Files(path)
        if self.job.source == "list":
            return self.job.orders
        return {"generator": Generated, "topic": Topic}[self.job.source](self.job, self.clock)

    def sinks(self) -> list:
        url = f"sqlite:///{self.database}"
        sinks = {
            "journal table": Table("latest", key="name"),
            "other table": Table("latest", key="name", url=url),
            "journal log": Table("log"),
            "other log": Table("log", url=url),
            "file": Files(self.sim.folder / "out.jsonl"),
            "folder": Files(self.sim.folder / "out" / "{id}.jsonl"),
        }
        return [self.collect, *map(sinks.get, self.job.sinks)]

    # -- running ------------------------------------------------------------------------------------------------------

    async def run(self, client) -> None:
        with suppress(JobTakenOver):
            await client.run("job", self.source(), self.job.route, into=self.sinks(), max_failures=None)

    def run_under_faults(self) -> None:
        async def inject(at_s: float, fault: str) -> None:
            await asyncio.sleep(at_s)
            if fault == "second client":
                await self.run(other)
            elif fault == "lock":
                await other.call("writer.lock", self.database, timeout=60)
            elif fault == "journal down":
                self.sim.journal_down(FAULT_S[fault] - 2)
            elif fault == "kill client":
                self.sim.crash(self.client)
            else:
                self.sim.restart(f"{self.job.route[-1].partition('.')[0]}[0]")

        async def main() -> None:
            await asyncio.gather(self.run(self.client), *(inject(*fault) for fault in self.job.faults))

        other = self.sim.async_client(name="other")
        self._sample()
        self.sim.complete(main(), timeout=1000)
        self.sim.run(5)

    def _sample(self) -> None:
        with suppress(NoSuchJob, HarnessError):  # the job has not begun, or is in a transaction
            ledger = self.operator.named_jobs.info("job").ledger
            self.ended.append((self.clock(), ledger.sent - ledger.in_flight))
        if not self.ended or self.ended[-1][1] < len(self.job.orders):
            self.sim.at(self.sim.now + 1.001, self._sample)

    def repair_and_retry(self) -> None:
        SEEN[0].is_repaired = not self.job.is_windowed  # a retried event would be late
        with self.connect("other") as execute:
            execute("DELETE FROM refused")
        self.operator.named_jobs.retry("job")
        self.sim.complete(self.run(self.client), timeout=1000)

    # -- the rules ----------------------------------------------------------------------------------------------------

    def check_sinks(self, rows: list[dict], refused: set[str]) -> None:
        parts = Counter(part for _, part in self.collect.results)
        assert parts == Counter(row["part"] for row in rows), "each result has one id"
        assert len(dict(self.collect.results)) == len(rows), "each id has one result"
        for sink in self.job.sinks:
            if not sink.endswith("table"):
                assert sorted(self.read(sink)) == sorted(map(cells_of, rows)), f"the {sink} has each result once"
            elif refused and sink == "other table":
                check_table_with_refusals(self.read(sink), list(map(cells_of, rows)), refused)
            else:
                assert last_updates(self.read(sink)) == last_updates(map(cells_of, rows)), "the last update wins"

    def read(self, sink: str) -> list[tuple]:
        if sink in ("file", "folder"):
            paths = self.sim.folder.glob("out.jsonl" if sink == "file" else "out/*.jsonl")
            return [cells_of(as_row(json.loads(line))) for path in paths for line in path.read_text().splitlines()]
        with self.connect(sink) as execute:
            return execute(f"SELECT name, value, part FROM {'latest' if sink.endswith('table') else 'log'}")

    def commit_within_s(self) -> float:
        job = self.job
        if not job.is_stream:
            return COMMIT_WITHIN_S
        # Limit in docs/guarantees.md: "A stream starts with a batch of 16 messages, and lets later batches
        # take twice as long as its quickest one."
        slow_items = [sum(item["slow"] is not None for item in job.items_of(order)) for order in job.orders]
        first_batches = (slow_items[start : start + 16] for start in range(len(slow_items)))  # after any restart
        return max(COMMIT_WITHIN_S, 2 * SLOW_S * max(map(sum, first_batches), default=0))

    def check_work_is_done(self) -> None:
        job = self.job
        commit_within_s = self.commit_within_s()
        for ended, samples in groupby(self.ended, key=lambda sample: sample[1]):
            times = [at_s for at_s, _ in samples]
            if ended < len(job.orders):
                since_s = max(times[0], job.due_s[ended])
                excuses = [FAULT_S[kind] for at_s, kind in job.faults if since_s - FAULT_S[kind] <= at_s <= times[-1]]
                excuses.append(round_trips_s(self.sim, 100))  # closed windows are committed before further messages
                assert times[-1] - since_s <= commit_within_s + sum(excuses), "work that has arrived is done"
        assert all(len(threads) <= 1 for threads in SEEN[0].generator_threads), "a generator stays on one thread"
        # Limit in docs/named-jobs.md: "A restart repeats the messages that were in flight, and those whose results
        # had arrived but were not yet committed (about the last 25 ms of results)."
        if not job.faults:
            assert set(SEEN[0].calls.values()) <= {1}, "no function runs twice without a fault"

    def note_rare_states(self) -> None:
        job = self.job
        items = [job.items_of(order) for order in job.orders]
        slow_s = SLOW_S * sum(item["slow"] is not None for group in items for item in group)
        has_table = any(sink.endswith("table") for sink in job.sinks)
        is_partly_failed = any(len({item["fails"] in job.route[1:] for item in group}) == 2 for group in items)
        states = {
            "a part of a message fails before a keyed table": job.is_stream and has_table and is_partly_failed,
            "an old total is retried": "totals.add" in job.route and self.refused,
            "a generator waits": job.source == "generator" and job.due_s[-1] > 2 * COMMIT_WITHIN_S,
            "a stream turns slow": job.is_stream and slow_s > 2 * COMMIT_WITHIN_S,
            "a partition's backlog outlasts idle": job.is_windowed and job.source == "topic" and slow_s > 2 * IDLE_S,
        }
        states |= {kind: at_s < self.ended[-1][0] - 1 for at_s, kind in job.faults}
        for state in filter(states.get, states):
            reach(state)


def cells_of(row: dict) -> tuple:
    return row["name"], row["value"], row["part"]


def last_updates(rows) -> list[tuple]:
    """Apply the rows in order to a table like the job's, and return what it holds."""
    with closing(sqlite3.connect(":memory:")) as judge:
        judge.execute(SCHEMA[0])
        for row in rows:
            judge.execute("INSERT OR REPLACE INTO latest (name, value, part) VALUES (?, ?, ?)", row)
        return judge.execute("SELECT lower(name), value, part FROM latest ORDER BY 1").fetchall()


def check_table_with_refusals(stored: list[tuple], rows: list[tuple], refused: set[str]) -> None:
    """Each key has its last update from a message without a refused part, or a later one that was not refused."""
    # Limit in docs/reference/connectors.md: "A result that the table rejects fails only its own message."
    failed_orders = {part.partition(".")[0] for part in refused}
    stored_by_key = {name.lower(): (value, part) for name, value, part in stored}
    allowed: dict[str, list[tuple | None]] = {}
    for name, value, part in rows:
        updates = allowed.setdefault(name.lower(), [None])
        if part.partition(".")[0] not in failed_orders:
            updates.clear()
        if part not in refused:
            updates.append((value, part))
    assert stored_by_key.keys() <= allowed.keys()
    for key, updates in allowed.items():
        assert stored_by_key.get(key) in updates, "a refused part costs other messages nothing"


def check_example(seed: int) -> None:
    job = generate(seed)
    with Simulation(seed=seed) as sim:
        choose_round_trip(sim, seed)
        example = Example(sim, job)
        example.run_under_faults()
        example.check_sinks(expected_rows(job, is_repaired=False), example.refused)
        example.check_work_is_done()
        example.repair_and_retry()
        example.check_sinks(expected_rows(job, is_repaired=True), set())
        example.note_rare_states()


@pytest.mark.reaches(
    DISTANT,
    "a part of a message fails before a keyed table",
    "an old total is retried",
    "a generator waits",
    "a stream turns slow",
    "a partition's backlog outlasts idle",
    *FAULT_S,
)
@pytest.mark.timeout(0 if ALL else 900)  # all the examples are one test, so that their rare states add up
def test_sinks_hold_what_a_plain_loop_writes(pytestconfig: pytest.Config) -> None:
    first = int(pytestconfig.getoption("hypothesis_seed") or 0)  # `nox -s seeds` passes a new one
    for seed in range(first, first + (1000 if ALL else 24)) if ALL or first else thinned(SEEDS_IN_CI):
        try:
            check_example(seed)
        except Exception as error:
            error.add_note(f"to repeat: python -c 'from {__name__} import *; check_example({seed})'")
            raise
