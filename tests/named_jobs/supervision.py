"""Keeps a named job running under faults, for the models that play its operator.

A model works in rounds. It feeds the source or gives a command, waits until the job has come to rest, and then compares
everything that a user can see with its own prediction. No fault may change that prediction.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any, NamedTuple

import pytest

from palm import JobTakenOver, JournalError
from palm.named_jobs import (
    commit,
    iterator_source,
    job_records,
    outbox,
    page_limits,
    queues,
    reader,
    runner,
    sender,
    waiting_results,
)
from palm.named_jobs.streams import partitions, watermarks
from palm.named_jobs.streams import sender as stream_sender
from palm.sim.journal import Standby
from palm.sim.user_code.effects import Effect, LoseReply, Refuse, effect
from palm.testing import Simulation
from tests.named_jobs.distance import choose_round_trip, round_trips_s
from tests.support.rare_states import reach

HEARTBEAT_S, IDLE_S, SHORT_KEEP_S, POLL_S, REST_WITHIN_S = 0.25, 1.0, 0.1, 0.1, 30

LIMITS = [
    ([commit], "CHUNK_MESSAGES", [1, 2, 3, 5]),
    ([commit], "CHUNK_BYTES", [4, 1000, 1000]),
    ([queues, waiting_results], "MAX_BACKLOG", [3, 1000, 1000]),
    ([queues], "MAX_BACKLOG_BYTES", [150, 100_000, 100_000]),
    ([reader], "MAX_REMEMBERED_IDS", [8]),
    ([outbox], "MAX_OUTPUT_BYTES", [100, 10_000]),
    ([outbox], "MAX_OUTPUT_COMMITS", [2, 1000]),
    ([sender], "ROTATE_AFTER_MESSAGES", [2, 1000]),
    ([iterator_source], "BATCH_RECORDS", [2, 1000]),
    ([iterator_source], "IDLE_WAIT_S", [HEARTBEAT_S]),
    ([runner], "HEARTBEAT_INTERVAL_S", [HEARTBEAT_S]),
    ([runner], "STREAM_KEEP_S", [SHORT_KEEP_S]),
    ([runner], "STOP_WAIT_S", [2 * HEARTBEAT_S]),
    ([stream_sender], "MIN_BATCH", [1, 3, 16]),
    ([stream_sender], "TARGET_BATCH_S", [0.05, 0.05, 1]),
    ([stream_sender], "RESET_CHECK_INTERVAL_S", [HEARTBEAT_S]),
    ([partitions], "ROUND_S", [0.05]),
    ([partitions], "MIN_PARTITIONS", [1]),
    ([partitions], "MAX_PARTITIONS", [1, 2]),
    ([partitions], "MAX_REQUEST_EVENTS", [2, 1000, 1000]),
    ([partitions], "REQUEST_BYTES", [300, 100_000]),
    ([page_limits], "PAGE_ROWS", [2]),
    ([job_records], "ROWS_PER_STATEMENT", [2, 1024]),
    ([watermarks], "PARTITION_IDLE_S", [IDLE_S]),
]
"""Small values for sizes and intervals, so that a few messages meet every limit within a few simulated seconds."""


@contextmanager
def small_simulation(rng: Random) -> Iterator[Simulation]:
    with pytest.MonkeyPatch.context() as patch:
        for modules, name, values in LIMITS:
            value = rng.choice(values)
            for module in modules:
                patch.setattr(module, name, value)
        patch.setattr(page_limits, "PAGE_BYTES", 20)  # a further choice would change the example of every seed
        logging.disable(logging.CRITICAL)  # formatting the tracebacks would take a tenth of the time
        try:
            seed = rng.randrange(2**32)
            with Simulation(seed=seed) as sim:
                choose_round_trip(sim, seed)
                yield sim
        finally:
            logging.disable(logging.NOTSET)


THIS_JOB = "namespace = 'palm' AND name = ?"
_INSERT_NAMESAKE = """INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at,
    updated_at) VALUES ('other', ?, '', '', '["a.b"]', '[]', '', 'stopped', 0, 0)"""


class Broken(Exception):
    """A source or sink has failed once."""


class Fault(NamedTuple):
    """A fault that comes before or after the `count`th step of a kind."""

    action: str
    step: str
    phase: str
    count: int


def generate_fault(rng: Random) -> Fault:
    action, step = rng.choice(
        [
            *[("kill", "COMMIT")] * 3,
            *[("kill", "write")] * 2,
            ("lose reply", "COMMIT"),
            ("refuse", "COMMIT"),
            ("break", "write"),
            ("break", "read"),
            ("interrupt", "COMMIT"),
            ("take over", "COMMIT"),
            ("freeze and take over", "COMMIT"),
            ("freeze and take over", "write"),
        ]
    )
    phase = "before" if action in ("lose reply", "refuse") else rng.choice(["before", "after"])
    return Fault(action, step, phase, rng.randint(1, 6 if step == "COMMIT" else 2))


async def _cancel(task: asyncio.Task) -> None:
    task.cancel()
    await asyncio.wait([task])


class Supervisor:
    """Runs the job `name` in the background, and again whenever it stops. `run` takes a client and starts a run."""

    def __init__(self, sim: Simulation, name: str, run: Callable[[Any], Any]) -> None:
        self.sim, self.name, self._run = sim, name, run
        self.jobs = sim.client(name="operator").named_jobs
        self.client = sim.async_client()
        self._poll_s = POLL_S + round_trips_s(sim, 2)
        self.faults: list[Fault] = []
        self.has_had_fault = self.has_lost_commits = False
        self._standby: Standby | None = None
        self._tasks: list[asyncio.Task] = []
        self._steps = 0
        self._must_take_over = self._must_interrupt = self._must_break = False
        with sim.journal.transaction() as tx:
            tx.execute(_INSERT_NAMESAKE, [name])
        self._other_rows = self._dump()
        sim.cluster.world.observers.append(self._on_effect)

    def start(self) -> None:
        async def create_task() -> asyncio.Task:
            return asyncio.create_task(self._run(self.client))

        self._tasks.append(self.sim.complete(create_task()))

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Let faults come before and after the work of a source or sink."""
        with effect("http", name):
            self._break_if_due(name)
            yield
        self._break_if_due(name)

    def _break_if_due(self, name: str) -> None:
        if self._must_break:
            self._must_break = False
            raise Broken(name)

    def _on_effect(self, one: Effect, phase: str) -> LoseReply | Refuse | None:
        """Inject the next fault if its step has come."""
        if not self.faults or self.faults[0][1:3] != (one.description.split()[0], phase):
            return None
        self._steps += 1
        if self._steps < self.faults[0].count:
            return None
        action, self._steps, self.has_had_fault = self.faults.pop(0).action, 0, True
        reach(action)
        self._must_break |= action == "break"
        if action == "kill":
            self.sim.crash(self.client)
        if action == "freeze and take over":
            self.sim.freeze(self.client, 4 * self._poll_s)
        if action == "lose commits":
            self.has_lost_commits, self._standby = True, self.sim.cluster.world.journal.detach_standby()
        self._must_interrupt |= action == "interrupt"
        self._must_take_over |= action.endswith("take over")
        return {"lose reply": LoseReply(), "refuse": Refuse()}.get(action)

    def wait_until(self, is_done: Callable[[], bool]) -> bool:
        """Keep the job running until the condition holds, for at most `REST_WITHIN_S` and 1,000 round trips."""
        deadline = self.sim.now + REST_WITHIN_S + round_trips_s(self.sim, 1000)
        while self.sim.now < deadline:
            self.sim.run(self._poll_s)
            self._restart_if_stopped()
            if len(self._tasks) <= 1 and not (self._must_interrupt or self._standby) and is_done():
                return True
        return False

    def _restart_if_stopped(self) -> None:
        if self._standby is not None:
            self.sim.run(self._poll_s)
            standby, self._standby = self._standby, None
            self.sim.cluster.world.journal.fail_over(standby)
            self.sim.run(2 * HEARTBEAT_S + round_trips_s(self.sim, 20))  # until the job has noticed
            if all(task.done() and not task.exception() for task in self._tasks):  # its end may be lost
                self.start()
        if self._must_interrupt and len(self._tasks) <= 1:
            self._must_interrupt = False
            for task in self._tasks:
                self.sim.complete(_cancel(task))
        if self._must_take_over:
            self._must_take_over, self.client = False, self.sim.async_client()
            self.start()
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            if not (task.cancelled() or isinstance(task.exception(), self._expected_errors)):
                task.result()
            elif not self._tasks:
                if not (task.cancelled() or self.has_lost_commits):
                    info = self.jobs.info(self.name)
                    assert info.state == "finished" or (info.state, info.error[:8]) == ("stopped", "Broken: "), info
                self.start()

    @property
    def _expected_errors(self) -> tuple[type, ...]:
        """After a failover, a job whose source cannot go back asks to be run again."""
        return JobTakenOver, Broken, *[JournalError] * self.has_lost_commits

    @property
    def is_running(self) -> bool:
        return bool(self._tasks)

    def is_at_rest(self, sent: int) -> bool:
        """Whether the job has read so many messages, and has nothing left to send or write."""
        busy = [
            "palm_outbox WHERE job = jobs.id",
            "palm_rejected_results WHERE job = jobs.id AND is_queued",
            "palm_stream_stages WHERE job = jobs.id AND reset_to IS NOT NULL",
        ]
        conditions = "".join(f" AND NOT EXISTS (SELECT 1 FROM {rows})" for rows in busy)
        ended = "delivered + failed + expired + dead_lettered"
        sql = f"SELECT sent, {ended} FROM palm_jobs AS jobs WHERE {THIS_JOB} AND state <> 'stopped'{conditions}"
        return self.query(sql, self.name) == [(sent, sent)]

    def query(self, sql: str, *parameters: Any) -> list[tuple]:
        with self.sim.journal.transaction(read_only=True) as tx:
            return tx.execute(sql, parameters)

    def end(self, *, deletes_job: bool) -> None:
        """Check that the job has left the rows of earlier jobs alone, and that deleting it leaves none of its own."""
        self.sim.cluster.world.observers.remove(self._on_effect)
        if deletes_job:
            self.jobs.delete(self.name)
            assert self._dump() == self._other_rows
        else:
            assert self._dump() >= self._other_rows

    def _dump(self) -> set[tuple]:
        names = self.query("SELECT name FROM sqlite_master WHERE type = 'table' AND name LIKE 'palm%'")
        return {(name, *row) for (name,) in names for row in self.query(f"SELECT * FROM {name}")}
