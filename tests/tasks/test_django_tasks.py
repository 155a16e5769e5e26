"""How dispatchers treat the names and declared schedules of Django's tasks. A plain server stands in for the worker."""

from __future__ import annotations

import json
import os
import random
import time
from dataclasses import replace
from itertools import pairwise

import pytest

import palm
from palm.runtime.children.server import FUNCTION_MARK
from palm.runtime.user_code.declarations.options import Options, set_options
from palm.runtime.user_code.process_context import context_of
from palm.tasks import explanations
from palm.tasks.declared_schedules import DeclaredSchedule
from palm.tasks.django_tasks import DjangoProject
from palm.tasks.requests import NewTask, request_for
from palm.testing import Simulation
from tests.gateway.test_metrics_under_faults import scrape_repeatedly, total
from tests.support.examples import seeds
from tests.tasks.steps import on_table

STARTS: list[tuple[float, str, str]] = []
"""The time, name and id of each start."""
KILLED: list[str] = []
DEPLOYED: dict[str, str] = {}
"""The schedules of the workers that start next: the name of the task that each enqueues every second."""

SHARED = Options(process=True, shares_process=True, runs_to_completion=True)
OPTIONS = {
    "shop.limited": replace(SHARED, rate=4.0),
    "shop.once": replace(SHARED, at_most_once=True),
    "shop.late": replace(SHARED, retries=6),
    "shop.flaky": replace(SHARED, retries=2),
    "shop.hung": Options(process=True, timeout_ns=500_000_000),
    "shop.hung_once": Options(process=True, timeout_ns=500_000_000, at_most_once=True),
}


class TaskNotDeployed(palm.Retry):
    pass


def name_of(payload: bytes) -> str:
    return json.loads(payload)["task"]


class Catalog:
    start_ns = 0

    def __init__(self, schedules: list[DeclaredSchedule]) -> None:
        self.schedules = schedules

    def load(self, name: str) -> tuple[Options, list[DeclaredSchedule]]:
        return self.options_for(payload(name)), [one for one in self.schedules if name_of(one.task.payload) == name]

    def options_for(self, payload: bytes) -> Options:
        return replace(OPTIONS.get(name_of(payload), SHARED), label=name_of(payload))

    def on_killed(self, id: str) -> None:
        KILLED.append(id)


def worker() -> palm.RegisteredServer:
    class Worker(palm.RegisteredServer):
        def run(self, payload: bytes) -> None:
            context_of(self).mark(FUNCTION_MARK)
            name = json.loads(payload)["task"]
            STARTS.append((time.time(), name, self.message.id))
            time.sleep(5 if name in ("shop.hung", "shop.hung_once") else 0.01)
            if name == "shop.flaky":
                raise ConnectionError
            if name == "shop.once":
                os._exit(1)
            if name == "shop.late":
                raise TaskNotDeployed(delay=1) if len(STARTS) <= 10 else ConnectionError()

        set_options(run, replace(SHARED, concurrency=2, name_of=name_of))

    schedules = [
        DeclaredSchedule(name, "* * * * * *", "UTC", request_for("django.run"), NewTask("", "-", payload(task)), True)
        for name, task in DEPLOYED.items()
    ]
    Worker.run._palm_project = DjangoProject("default", dict(DEPLOYED))
    Worker._palm_catalog = Catalog(schedules)
    return Worker()


class Echo(palm.RegisteredServer):
    def run(self, payload: bytes) -> bytes:
        return payload


def payload(name: str) -> bytes:
    return json.dumps({"task": name}).encode()


def enqueue(client: palm.Client, names: list[str]) -> list[str]:
    return [task.id for task in client.enqueue_many("django.run", list(map(payload, names)))]


@pytest.fixture(autouse=True)
def nothing_has_started() -> None:
    for recorded in STARTS, KILLED, DEPLOYED:
        recorded.clear()


@pytest.mark.parametrize("seed", seeds(4, in_ci=2))
def test_paused_and_limited_names_hold_up_no_other_and_the_rest_start_in_order(seed: int) -> None:
    rng = random.Random(seed)
    names, instances = rng.choices(["shop.a", "shop.b", "shop.paused", "shop.limited"], k=60), 1 + seed % 2
    with Simulation(seed=seed) as sim:
        sim.serve(worker, name="django", functions=["run"], instances=instances)
        client = sim.client()
        sim.run(3)
        table, began = client._tasks.table, time.time()
        table.pause()
        ids = dict(zip(enqueue(client, names), names, strict=True))
        with table.journal.transaction() as tx:  # as for a stage of a longer route
            tx.execute("UPDATE palm_tasks SET name = '' WHERE number % ? = 0", [seed + 1])
        table.pause("shop.paused")
        with table.journal.transaction() as tx:
            tx.execute("DELETE FROM palm_task_pauses WHERE target = ''")
        table.resume("nothing")
        sim.run(10)

        free = [(at, id) for at, name, id in STARTS if name in ("shop.a", "shop.b")]
        expected = [id for id, name in ids.items() if name in ("shop.a", "shop.b")]
        assert sorted(id for _, id in free) == expected and free[-1][0] < began + 1.5
        assert all(abs(expected.index(id) - index) < 2 * instances for index, (_, id) in enumerate(free))
        limited = [at for at, name, _ in STARTS if name == "shop.limited"]
        assert len(limited) == names.count("shop.limited") and len(STARTS) == 60 - names.count("shop.paused")
        gaps = [later - earlier for earlier, later in zip(limited, limited[instances:], strict=False)]
        assert min(gaps) > 0.25 * instances - 0.11 and sum(gaps) / len(gaps) == pytest.approx(0.25 * instances, rel=0.1)
        assert "shop.paused are paused" in explanations.explain(table, client.tasks("waiting")[0])

        table.resume("shop.paused")
        sim.run(1)
        assert len(STARTS) == 60


@pytest.mark.parametrize("seed", range(2))
def test_function_metrics_count_and_time_each_task_under_its_dotted_name(seed: int) -> None:
    long_name = "shop." + "x" * 295
    each = {  # failures, retries and seconds of one task
        "shop.a": (0, 0, 0.01),
        long_name: (0, 0, 0.01),
        "shop.flaky": (1, 2, 0.03),
        "shop.hung": (1, 0, 0.5),
    }
    names = [*each, *random.Random(seed).choices(list(each), k=12)]
    with Simulation(seed=seed) as sim:
        sim.serve(worker, name="django", functions=["run"], instances=1 + seed)
        scrapes, client = scrape_repeatedly(sim), sim.client()
        sim.run(3)
        enqueue(client, names[:10])
        list(client.map(list(map(payload, names[10:])), "django.run", errors="skip"))  # several in one batch
        sim.run(15)
    for name, (failures, retries, seconds) in (each | {"run": (0, 0, 0)}).items():
        expected = {"messages_total": 1, "message_seconds_count": 1, "messages_in_flight": 0}
        expected |= {"messages_failed_total": failures, "messages_retried_total": retries}
        for metric, value in (expected | {"function_seconds_total": seconds}).items():
            counted = total(scrapes[-1], f"palm_{metric}", function=name)
            assert counted == pytest.approx(value * names.count(name), rel=0.05), (name, metric)
    assert not any('route="django.shop' in series for series in scrapes[-1])


def test_stage_of_a_longer_route_gets_its_name_when_it_is_ready() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(worker, name="django", functions=["run"])
        sim.serve(Echo, name="echo")
        task = sim.client().enqueue(["echo.run", "django.run"], payload("shop.a"))
        task.result()
        assert [name for _, name, _ in STARTS] == ["shop.a"] and task.info().name == "shop.a"


def test_at_most_once_task_fails_after_one_crash_and_the_project_is_told() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(worker, name="django", functions=["run"])
        [id] = enqueue(client := sim.client(), ["shop.once"])
        with pytest.raises(palm.FateUnknown):
            client.task(id).result()
        sim.run(1)
        assert len(STARTS) == 1 and set(KILLED) == {id}


def test_safe_replay_leaves_out_a_timeout_only_if_the_task_is_at_most_once() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(worker, name="django", functions=["run"])
        _, once = enqueue(client := sim.client(), ["shop.hung", "shop.hung_once"])
        sim.run(10)
        outcome = on_table(client, lambda table: table.replay_failed())
        assert (outcome.replayed, list(outcome.refused)) == (1, [once])


def test_waiting_for_a_deploy_uses_up_no_retry() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(worker, name="django", functions=["run"])
        enqueue(sim.client(), ["shop.late"])
        sim.run(30)
        assert len(STARTS) == 10 + 7


def test_task_expires_while_it_waits_for_a_deploy() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(worker, name="django", functions=["run"])
        with pytest.raises(palm.DeadlineExpired):
            sim.client().enqueue("django.run", payload("shop.late"), expires=4).result()
        assert 0 < len(STARTS) <= 4


@pytest.mark.parametrize("seed", seeds(4))
def test_rolling_deploy_neither_drops_nor_doubles_a_firing_and_ends_with_the_new_schedules(seed: int) -> None:
    """Old workers also restart in the middle of the deploy, with their old settings."""
    old = {"kept": "shop.kept", "changed": "shop.before", "removed": "shop.removed"}
    new = {"kept": "shop.kept", "changed": "shop.after", "added": "shop.added"}
    rng = random.Random(seed)

    def restart(index: int, schedules: dict[str, str]) -> None:
        rng.choice([sim.drain, sim.crash])(f"django[{index}]")
        sim.run(rng.uniform(1, 3))
        DEPLOYED.clear()
        DEPLOYED.update(schedules)
        sim.restart(f"django[{index}]")
        sim.run(rng.uniform(1, 3))

    def seconds(name: str) -> list[int]:
        fired = sorted(task.id for task in client.tasks(limit=1000) if task.id.startswith(f"{name}@"))
        return [60 * int(id[-6:-4]) + int(id[-3:-1]) for id in fired]

    with Simulation(seed=seed) as sim:
        DEPLOYED.update(old)
        sim.serve(worker, name="django", functions=["run"], instances=3)
        (client := sim.client()).every("@yearly", "django.run", payload("shop.own"), name="own")
        sim.run(3)
        for index, schedules in (0, new), (1, old), (2, old), (1, new):
            restart(index, schedules)
        restart(2, new)
        ended = time.time()
        sim.run(15)
        for name in "kept", "changed", "added":
            assert {later - earlier for earlier, later in pairwise(seconds(name))} == {1}, name
        late = {name for at, name, _ in STARTS if at > ended + 12}
        assert late == {*new.values()} and [one.name for one in client.schedules()] == sorted([*new, "own"])
        assert all(task.enqueued_at < ended for task in client.tasks(limit=1000) if task.name == "shop.removed")


@pytest.mark.parametrize("has_paused_name", [False, True])
def test_backlog_of_a_key_with_a_limit_holds_up_no_other_task(has_paused_name: bool) -> None:
    with Simulation(seed=1) as sim:
        sim.serve(worker, name="django", functions=["run"])
        client = sim.client()
        client._tasks.table.pause("shop.paused")
        enqueue(client, ["shop.paused"] * has_paused_name)
        backlog = client.enqueue_many("django.run", [payload("shop.a")] * 80, key="large", limit=6)
        others = [
            client.enqueue("django.run", payload("shop.a"), key="small", limit=2),
            client.enqueue("django.run", payload("shop.b")),
        ]
        for task in *others, backlog[-1]:
            task.result()
        order = [id for _, _, id in STARTS]
        assert max(order.index(task.id) for task in others) < 30


def test_worker_reports_the_names_that_their_rate_holds_back() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(worker, name="django", functions=["run"])
        client = sim.client()
        enqueue(client, ["shop.a", "shop.limited"] * 30)
        for expected in ["shop.limited"], []:
            sim.run(6)
            assert [status.report.held_by_rate for status in client.survey()] == [expected]
