"""`when=` with real dispatchers. `test_model_of_the_table.py` has its rules."""

from __future__ import annotations

import psycopg
import pytest

import palm
from palm.errors import BadRequest
from palm.testing import Simulation, simulate
from tests.released.test_together import released, releases_from
from tests.support.cluster import wait_until
from tests.tasks.steps import BROKEN, started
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
        shipping.replay()
        sim.run(5)
        assert refund.result(returns=str) == "1: no van" and len(shipping.info().tries) == 2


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
@pytest.mark.parametrize("release", releases_from(2))
def test_earlier_release_neither_releases_nor_fails_a_task(site: Site, released: str) -> None:
    """The old worker ends the parents. The tasks wait for a new one, which need not be of their server."""
    old, client, order = site.start("front", released), site.client, {"name": "call", "seconds": [0]}
    good = client.enqueue("front.plain", order, delay=1)
    bad = client.enqueue("front.plain", "not an order", delay=1)
    tasks = {}
    with psycopg.connect(site.url) as connection:
        for parent in good, bad:
            for index, options in enumerate([{}, {"key": parent.id, "limit": 2}, {"connection": connection}]):
                tasks[parent.id, index] = client.enqueue("front.plain", order, after=parent, when="failed", **options)
    wait_until(lambda: (good.state, bad.state) == ("done", "failed"), 60, lambda: old.output)
    client.enqueue("front.plain", order, delay=5).result()  # the old worker sweeps the table meanwhile
    assert {task.state for task in tasks.values()} == {"waiting"}
    site.start("back")
    for (parent_id, _), task in tasks.items():
        assert (task.result() is None) == (parent_id == good.id)
