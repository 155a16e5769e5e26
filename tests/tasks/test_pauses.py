"""Where a pause holds a pipeline, in the simulator. `test_model_of_the_table` has pauses among all other changes."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

import palm
from palm.cli.main import main
from palm.tasks.table import TaskTable
from palm.tasks.waits import oldest_waits_s
from palm.testing import Simulation, simulate
from tests.tasks.steps import on_table, started
from tests.tasks.test_claims import Fork, Shop, Zip

ROUTE = ["shop.prepare", "post.mail", "shop.charge"]


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with simulate(Shop, name="shop", seed=1) as simulation:
        for server, name in (Shop, "post"), (Fork, "fork"), (Zip, "zip"):
            simulation.serve(server, name=name)
        yield simulation


@pytest.mark.parametrize(
    ("route", "target", "before", "options"),
    [
        (ROUTE, "shop.prepare", [], {}),
        (ROUTE, "post", ["prepare"], {}),
        (ROUTE, "post.mail", ["prepare"], {"expires": 5}),
        (ROUTE, "shop.charge", ["prepare", "mail"], {"key": "k"}),
        (["shop.twice", "post.mail", "shop.prepare"], "shop.prepare", ["twice"], {}),
        (["fork.prepare", [["shop.mail"], ["post.charge"]]], "post.charge", [], {}),
        (["shop.prepare", "zip.count"], "zip.count", [], {}),
    ],
)
def test_task_runs_up_to_the_paused_stage_or_to_the_stages_that_are_sent_with_it(
    sim: Simulation, route, target: str, before: list[str], options
) -> None:
    client = sim.client()
    on_table(client, TaskTable.pause, target)
    task = client.enqueue(route, 0, **options)
    with pytest.raises(palm.WaitTimeout, match=f"the tasks of {target} are paused"):
        task.results(10)
    assert started() == before
    on_table(client, TaskTable.resume, target)
    assert task.results(1) and task.info().attempts == 1


def test_task_that_has_passed_the_paused_stage_finishes(sim: Simulation) -> None:
    client = sim.client()
    task = client.enqueue(ROUTE, 2)
    sim.run(1)
    on_table(client, TaskTable.pause, "shop.prepare")
    assert task.result(10) == b"2.0"


def test_backlog_before_the_paused_stage_counts_as_waiting_and_that_at_it_does_not(sim: Simulation) -> None:
    client = sim.client()
    on_table(client, TaskTable.pause, "post.mail")
    client.enqueue_many(ROUTE, [0, 30, 0])
    sim.run(10)
    assert on_table(client, oldest_waits_s).keys() == {"shop"}


def test_command_says_which_routes_are_held_whole(tmp_path, capsys) -> None:
    journal = "--journal", f"sqlite:///{tmp_path}/journal.db"
    assert main(["tasks", "enqueue", "shop.mail", *journal]) == main(["tasks", "pause", "shop.mail", *journal]) == 0
    assert re.search("sent as messages .* is held whole", capsys.readouterr().err)
