"""Passing a key from one task to the next. The models check it under faults."""

from __future__ import annotations

from contextlib import closing
from itertools import pairwise
from random import Random

import pytest

import palm
from palm.journal import pipeline
from palm.journal.urls import open_journal
from palm.tasks.dispatch.ended_keys import MAX_WAIT_NS, MIN_RUNNING_TASKS
from palm.tasks.dispatch.handover import Handover
from palm.tasks.dispatch.local_runner import Offer
from palm.tasks.dispatch.outcomes import Finished
from palm.tasks.queries import together
from palm.testing import Simulation
from tests.tasks.steps import SPANS, Steps
from tests.tasks.table_dispatcher import TableDispatcher


def gaps_s(key: int) -> list[float]:
    spans = [span for span in SPANS if span.id.startswith(f"{key}/")]
    return [later.start - earlier.end for earlier, later in pairwise(spans)]


def enqueue_for_keys(client: palm.Client, keys: int, count: int, max_s: float) -> None:
    random = Random(1)
    for key in range(keys):
        ids = [f"{key}/{index}" for index in range(count)]
        client.enqueue_many("steps.run", [random.uniform(max_s / 10, max_s) for _ in ids], ids=ids, key=key)


def test_long_tasks_of_many_keys_share_their_transactions(steps_sim: Simulation) -> None:
    enqueue_for_keys(steps_sim.client(), keys=80, count=8, max_s=1)
    steps_sim.run(1)
    starts, round_trips = len(SPANS), steps_sim.journal.round_trips
    steps_sim.run(2)
    assert steps_sim.journal.round_trips - round_trips < (len(SPANS) - starts) / 3
    assert all(0 < gap_s < MAX_WAIT_NS / 1e9 + 0.02 for key in range(80) for gap_s in gaps_s(key))


def test_task_does_not_wait_for_others_to_end_if_few_are_running(steps_sim: Simulation) -> None:
    enqueue_for_keys(steps_sim.client(), keys=MIN_RUNNING_TASKS, count=3, max_s=1)
    steps_sim.run(4)
    gaps = [gap_s for key in range(MIN_RUNNING_TASKS) for gap_s in gaps_s(key)]
    assert len(gaps) == 2 * MIN_RUNNING_TASKS and max(gaps) < 0.01


def test_successor_on_another_server_starts_at_once(steps_sim: Simulation) -> None:
    steps_sim.serve(Steps, name="other")
    client = steps_sim.client()
    tasks = [
        client.enqueue(f"{name}.run", 0.3, id=f"0/{name}{n}", key=0) for n in (1, 2) for name in ("steps", "other")
    ]
    tasks[-1].result()
    assert len(gaps_s(0)) == 3 and max(gaps_s(0)) < 0.05


@pytest.mark.parametrize("result_bytes", [0, 2_000, 5_000, 7_000, 15_000])
def test_namespace_lock_and_commit_are_sent_in_one_write(postgres_url: str, monkeypatch, result_bytes: int) -> None:
    """A process that froze between two writes would keep the lock. No statement is prepared yet, so all are long."""
    writes: list[list[pipeline._Command]] = [[]]
    send, flush = pipeline.Pipeline._send, pipeline.Pipeline._flush
    monkeypatch.setattr(pipeline.Pipeline, "_send", lambda self, sent: writes[-1].append(sent) or send(self, sent))
    monkeypatch.setattr(pipeline.Pipeline, "_flush", lambda self: writes.append([]) or flush(self))
    with palm.Client(journal=postgres_url) as client, closing(open_journal(postgres_url)) as journal:
        client.enqueue_many("mail.send", range(2), key="k")
        dispatcher = TableDispatcher(journal, "palm", "mail", "me")
        dispatcher.sweep()
        while dispatcher.has_work:
            dispatcher.work()
        [lane] = dispatcher.lanes.pending
        with dispatcher.transaction() as tx:
            ended = [Finished(*tx.run(dispatcher.lanes.claim(tx, lane, 1)), [bytes(result_bytes)], "-", 1, False)]
        with dispatcher.transaction() as tx:
            handover = Handover(tx, dispatcher.lanes, ended, [Offer(lane, 1, 1, 0)])
            parts = dispatcher.claims.record(tx, ended, str), handover.pass_keys(), dispatcher.lanes.claim(tx, lane, 1)
            *_, claimed = tx.run(together(*parts), commits=True)
    last = next(filter(None, reversed(writes)))
    assert [claim.number for claim in claimed] == [2] and last[-1].text == b"COMMIT"
    assert any(b"pg_advisory_xact_lock" in command.text for command in last)
    assert sum(command.size for command in last) < pipeline.MAX_WRITE_BYTES
