"""`when=` with real dispatchers. `test_model_of_the_table.py` has its rules."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

import palm
from palm.cli.main import main
from palm.core.message import StoredRetry
from palm.errors import SNOOZED, BadRequest
from palm.journal.urls import open_journal
from palm.tasks.dispatch.outcomes import Failed
from palm.testing import Simulation, simulate
from tests.released.trees import PREVIOUS, released
from tests.tasks.steps import BROKEN, started
from tests.tasks.table_dispatcher import TableDispatcher
from tests.tasks.test_real_claims import Site, site

__all__ = ["released", "site"]  # fixtures


@pytest.mark.parametrize("when", ["failed", "ended"])
@pytest.mark.parametrize("ending", ["done", "raise", "cancel", "expire", "delete"])
def test_task_runs_at_once_when_its_last_parent_has_ended(steps_sim: Simulation, when: str, ending: str) -> None:
    client = steps_sim.client()
    slow = client.enqueue("steps.run", 5, id="slow")
    parent = client.enqueue("steps.run", 0, id="parent", delay=2, expires=1 if ending == "expire" else None, keep=0)
    task = client.enqueue("steps.run", 0, id="task", after=[slow, parent], when=when)
    last = client.enqueue("steps.run", 0, id="last", after=task)
    if ending == "raise":
        BROKEN.add("parent")
    elif ending in ("cancel", "delete"):
        getattr(parent, ending)()
    with pytest.raises(palm.WaitTimeout, match="its after= to end"):
        task.result(timeout=4)
    last.result()
    is_skipped = (when, ending) == ("failed", "done")
    assert ("task" in started(), task.result() is None, task.info().tries == ()) == (not is_skipped, *[is_skipped] * 2)
    assert last.info().finished_at - slow.info().finished_at < 0.2


def test_task_reads_the_error_of_a_parent_whose_replay_does_not_repeat_it() -> None:
    class Orders(palm.RegisteredServer):
        refunds = 0

        def ship(self, order: int) -> None:
            raise ConnectionError("no van")

        def refund(self, parent: str) -> str:
            self.refunds += 1
            return f"{self.refunds}: {self.get_task(parent).info().error.text}"

    with simulate(Orders, name="orders", seed=1) as sim:
        shipping = sim.client().enqueue("orders.ship", 7)
        refund = sim.client().enqueue("orders.refund", shipping.id, after=[shipping], when="failed")
        refund.result()
        shipping.replay(safe=False)
        sim.run(5)
        assert refund.result(returns=str) == "1: no van" and len(shipping.info().tries) == 2


class Bank(palm.RegisteredServer):
    """Its functions cannot be interrupted, and take the given number of seconds."""

    def charge(self, seconds: float) -> None:
        time.sleep(seconds)

    @palm.function(timeout=2)
    def charge_in_time(self, seconds: float) -> None:
        time.sleep(seconds)


@pytest.mark.parametrize("when", ["failed", "ended"])
@pytest.mark.parametrize("ending", ["cancel", "time out", "delete", "cancel delete"])
def test_task_starts_when_the_function_of_its_parent_has_returned(
    steps_sim: Simulation, when: str, ending: str
) -> None:
    steps_sim.serve(Bank, name="bank")
    client = steps_sim.client()
    charge = client.enqueue("bank.charge_in_time" if ending == "time out" else "bank.charge", 8)
    newer_parent = client.enqueue("steps.run", 4)
    refund = client.enqueue("steps.note", 0, after=[charge, newer_parent], when=when)
    while charge.state != "running":
        steps_sim.run(0.1)
    returns_at = charge.info().started_at + 8
    for operation in ending.split() if ending != "time out" else ():
        getattr(charge, operation)()
    with pytest.raises(palm.WaitTimeout, match="waiting for the function of .* to return"):
        refund.result(timeout=5)
    refund.result()
    assert 0 <= refund.info().started_at - returns_at < 0.2


@pytest.mark.parametrize("added_after_s", [0, 20])
@pytest.mark.parametrize(("seconds", "when", "count"), [(60, "failed", 1), (4, "failed", 0), (60, None, 0)])
def test_wait_for_a_hung_parent_is_reported_once(steps_sim, caplog, added_after_s, seconds, when, count) -> None:
    steps_sim.serve(Bank, name="bank")
    client = steps_sim.client()
    charge = client.enqueue("bank.charge_in_time", seconds, id="charge-7")
    steps_sim.run(added_after_s)
    refund = client.enqueue("steps.note", 0, id="refund-7", after=charge, **({"when": when} if when else {}))
    steps_sim.run(30)
    warnings = [text for text in caplog.messages if "refund-7" in text]
    assert len(warnings) == count and (refund.state == "waiting") == bool(count)
    assert all(word in text for text in warnings for word in ("charge-7", "--workers", "process=True"))


def test_task_starts_when_the_only_worker_of_its_cancelled_parent_has_died(steps_sim: Simulation) -> None:
    steps_sim.serve(Bank, name="bank")
    client = steps_sim.client()
    charge = client.enqueue("bank.charge", 1_000)
    refund = client.enqueue("steps.note", 0, after=charge, when="failed")
    steps_sim.run(5)
    charge.cancel()
    steps_sim.run(40)
    assert refund.state == "waiting"
    steps_sim.crash("bank[0]")
    assert refund.result(timeout=40, returns=float) == 0


@pytest.mark.parametrize("is_direct", [True, False])
def test_parent_that_expires_without_a_server_releases_its_task(steps_sim: Simulation, is_direct: bool) -> None:
    """No client reads the parent, which would expire it too."""
    client = steps_sim.client()
    client.enqueue("absent.ship", 0, expires=1_000)
    parent = client.enqueue("down.ship", 0, expires=5)
    if not is_direct:
        parent = client.enqueue("down.confirm", 0, after=parent)
    client.enqueue("steps.note", 0, id="refund", after=parent, when="failed")
    steps_sim.run(4)
    assert started() == []
    steps_sim.run(8)
    assert started() == ["refund"]


def test_replay_from_the_shell_names_the_compensation_and_the_forcing_command(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("PALM_JOURNAL", f"sqlite:///{tmp_path}/journal.db")
    for order in "78":
        assert main(["tasks", "enqueue", "shop.ship", "--id", f"ship-{order}", "--expires", "0.000001"]) == 0
    assert main(["tasks", "enqueue", "shop.refund", "--id", "refund-7", "--after", "ship-7", "--when", "failed"]) == 0
    assert main(["tasks", "enqueue", "shop.mail", "--id", "mail-8", "--after", "ship-8"]) == 0
    assert main(["tasks"]) == 0  # which expires the shipments
    capsys.readouterr()
    assert main(["tasks", "replay", "--all"]) == 0
    replayed, _, refusal = capsys.readouterr().err.splitlines()
    assert replayed == "palm tasks: 2 replayed"
    assert "'refund-7'" in refusal and "`palm tasks replay --no-safe ship-7`" in refusal


@pytest.mark.parametrize(
    ("options", "error", "complaint"),
    [
        ({"when": "failed"}, BadRequest, "needs after="),
        ({"when": "ended", "after": []}, BadRequest, "at least one task"),
        ({"when": "always", "after": "x"}, BadRequest, "'done', 'failed' or 'ended'"),
        ({"when": "ended", "after": "unknown"}, palm.NoSuchTask, "unknown"),
    ],
)
def test_invalid_condition_is_refused(steps_sim: Simulation, options: dict, error: type, complaint: str) -> None:
    with pytest.raises(error, match=complaint):
        steps_sim.client().enqueue("steps.run", 0, **options)
    assert steps_sim.client().tasks() == []


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_previous_release_runs_a_snoozed_task_after_a_rollback(site: Site, released: str) -> None:
    task = site.client.enqueue("front.plain", {"name": "call", "seconds": [0]})
    with closing(open_journal(site.url)) as journal:
        dispatcher = TableDispatcher(journal, site.client._core.namespace, "front", "new")
        dispatcher.work()
        with dispatcher.transaction() as tx:
            [claim] = tx.run(dispatcher.lanes.claim(tx, *dispatcher.lanes.pending, 1))
            snooze = Failed(claim, palm.HandlerFailed(kind=SNOOZED, text=""), StoredRetry(0, 0, 0, None))
            tx.run(dispatcher.claims.record(tx, [snooze], lambda lane: "front"))
            dispatcher.roster.leave(tx, holds_claims=False)
    site.start("front", released)
    assert task.result() is not None
