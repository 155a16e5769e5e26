"""An idle worker does little, and still finds every kind of work within two seconds, without any notice."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from palm.tasks.dispatch import dispatcher
from palm.tasks.dispatch.dispatcher import Dispatcher
from palm.tasks.dispatch.local_runner import LocalRunner
from palm.tasks.dispatch.sweep_timer import PROBE_PAUSE_S, SweepTimer
from tests.tasks.test_model_of_idle_workers import STARTED, Fleet, idle_fleet

ROUND_TRIP_S = 0.04


@pytest.fixture
def lost_notices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Dispatcher, "_on_notification", lambda self, text: None)


@pytest.fixture
def fleet(lost_notices) -> Iterator[Fleet]:
    with idle_fleet(1) as idle:
        yield idle


def test_worker_does_not_sweep_for_tasks_that_are_finished_or_due_later(fleet: Fleet) -> None:
    fleet.add("finished")
    fleet.add("later", delay=600, expires=900)
    fleet.client.every("0 3 1 6 *", "work.mail", "report", name="report")
    fleet.sim.run(5)
    with patch.object(Dispatcher, "_sweep") as sweep:
        fleet.sim.run(10)
    assert STARTED.keys() == {"finished"} and not sweep.called


def test_worker_rarely_probes_while_a_waiting_task_needs_every_sweep(fleet: Fleet) -> None:
    parent = fleet.add("parent", delay=600)
    refund = fleet.add("refund", after=[parent], when="failed")
    with patch.object(dispatcher, "probe", wraps=dispatcher.probe) as probe:
        fleet.sim.run(20)
    assert probe.call_count == 2
    fleet.add("new")
    fleet.sim.run(2)
    assert "new" in STARTED
    refund.cancel()
    fleet.sim.run(PROBE_PAUSE_S)
    with patch.object(Dispatcher, "_sweep") as sweep:
        fleet.sim.run(10)
    assert not sweep.called


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ("state = 'running', dispatcher = 'gone', holder = 'gone'", "state = 'done'"),
        ("holder = 'gone'", "holder IS NULL"),
        ("holder = 'gone', key_holder = 'gone'", "key_holder IS NULL"),
        ("state = 'suspect', crashes = 2", "state = 'done'"),
        ("server = 'gone', first_server = 'work'", "server = 'work'"),
        ("server = 'gone', start_by = 1", "state = 'failed'"),
        ("run_when = 'ended', is_blocked = 1, due_at = NULL", "run_when IS NULL"),
        ("due_at = 1", "state = 'done'"),
        *((f"state = '{state}', due_at = 1, finished_at = 1", "FALSE") for state in ("done", "failed", "cancelled")),
    ],
)
def test_next_heartbeat_finds_work_that_no_notice_announces(fleet: Fleet, changes: str, expected: str) -> None:
    fleet.add("task", 0, delay=600, id="task")
    with fleet.sim.journal.transaction() as tx:
        tx.execute(f"UPDATE palm_tasks SET {changes} WHERE id = 'task'")
    left_over = [(f"SELECT 1 FROM palm_tasks WHERE id = 'task' AND NOT ({expected})", ())]
    assert fleet.sim.journal.read(left_over) == [[(1,)]]
    fleet.sim.run(2)
    assert fleet.sim.journal.read(left_over) == [[]]


@pytest.mark.parametrize("options", [{}, {"key": "k"}, {"delay": 0.01}])
def test_probe_does_not_add_to_the_longest_wait_after_a_lost_notice(options, lost_notices, monkeypatch) -> None:
    """The probe reads two round trips earlier than a sweep, so the task must also start that much earlier."""

    def start_time() -> float:
        with idle_fleet(1, round_trip_s=ROUND_TRIP_S) as fleet:
            fleet.add("task", **options)
            fleet.sim.run(2)
        return STARTED["task"]

    with_probe = start_time()
    monkeypatch.setattr(SweepTimer, "is_probe_due", False)
    assert start_time() - with_probe >= 1.9 * ROUND_TRIP_S


def test_task_wakes_only_the_instance_that_runs_it() -> None:
    with (
        idle_fleet(6) as fleet,
        patch.object(LocalRunner, "update", autospec=True, side_effect=LocalRunner.update) as update,
    ):
        fleet.add("task").result()
        fleet.sim.run(2)
    assert len({call.args[0] for call in update.call_args_list}) == 1
