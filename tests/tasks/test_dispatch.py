"""How dispatchers share, order and take over tasks, in the simulator."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

import pytest

import palm
from palm.errors import ClientKilled, JournalError
from palm.testing import Simulation, explore, simulate
from tests.support.examples import seeds
from tests.tasks.mail import RUNS, Mail, ran


class Parallel(Mail, palm.ButterflyServer):
    pass


def dispatchers_used(sim: Simulation) -> int:
    with sim.journal.transaction() as tx:
        return int(tx.execute("SELECT COUNT(DISTINCT dispatcher) FROM palm_tasks")[0][0])


@pytest.mark.long
def test_dispatchers_of_a_parallel_server_share_long_tasks_and_run_each_once() -> None:
    with simulate(Parallel, name="mail", instances=4, seed=1) as sim:
        sim.run(1)
        tasks = sim.client().enqueue_many("mail.nap", [8] * 9)
        assert [task.result(timeout=200) for task in tasks] == [b"8.0"] * 9
        assert sorted(ran()) == sorted(task.id for task in tasks)
        assert sim.now < 28 and dispatchers_used(sim) > 1


def test_instances_without_a_dispatcher_also_get_tasks() -> None:
    with simulate(Mail, name="mail", seed=1) as sim:
        tasks = sim.client().enqueue_many("mail.nap", [20] * 3)
        sim.run(1)
        sim.cluster.start_dispatcher = None
        sim.scale("mail", 3)
        assert all(task.result() for task in tasks) and sim.now < 26 and dispatchers_used(sim) == 1


@pytest.mark.parametrize(("instances", "seconds", "each"), [(3, 0.02, 50), (8, 0.5, 5)])
def test_instances_stay_busy(instances: int, seconds: float, each: int) -> None:
    with simulate(Mail, name="mail", instances=instances, seed=1) as sim:
        sim.run(1)
        for task in sim.client().enqueue_many("mail.nap", [seconds] * instances * each):
            task.result()
        assert len(RUNS) == instances * each and RUNS[-1].at - RUNS[0].at < 1.1 * seconds * each


def test_broken_instance_does_not_fail_the_tasks_that_its_dispatcher_claims() -> None:
    class Broken(Mail):
        @palm.function(retries=2, backoff=0.1)
        def flaky(self, to: str) -> str:
            raise ConnectionError("this machine has no network")

    servers = iter([Mail, Broken, Mail, Mail])  # the first is only inspected
    with simulate(lambda: next(servers)(), name="mail", instances=3, seed=1, service_s=0.02) as sim:
        sim.run(1)
        assert {task.result(timeout=200) for task in sim.client().enqueue_many("mail.flaky", ["a"] * 100)} == {
            b"sent to a"
        }


def test_coroutines_run_concurrently(sim: Simulation) -> None:
    for task in sim.client().enqueue_many("mail.wait", [20] * 100):
        task.result()
    assert sim.now < 21


def test_higher_priority_runs_first_without_starving_the_rest(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("mail.nap", [1] * 30, ids=[f"low {n}" for n in range(30)])
    sim.run(2.5)
    client.enqueue_many("mail.doze", [1] * 20, ids=[f"high {n}" for n in range(20)], priority=5)[-1].result()
    order = "".join(id[0] for id in ran())
    assert order.startswith("lll" + "h" * 8) and 1 <= order[3 : order.rindex("h")].count("l") <= 3


def test_backlog_of_one_function_does_not_hold_up_another(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("mail.nap", [0.02] * 1000)
    sim.run(1)
    assert client.enqueue("mail.send", "ann").result(timeout=0.2) == b"sent to ann"


def test_calls_overtake_a_backlog_of_tasks(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("mail.nap", [0.02] * 1000)
    client.connect()
    sim.run(1)
    for _ in range(10):
        before = sim.now
        client.call("mail.nap", 0.02)
        assert sim.now - before < 0.08


@pytest.mark.parametrize("route", ["mail.nap", ["mail.words", "mail.nap"]])
def test_long_task_is_not_listed_as_a_job_that_an_operator_could_cancel(sim: Simulation, route) -> None:
    client = sim.client()
    task = client.enqueue(route, b"60 60" if isinstance(route, list) else 60)
    sim.run(10)
    assert task.state == "running" and client.running_jobs() == []


def test_work_of_a_dispatcher_does_not_grow_with_the_number_of_stored_tasks(sim: Simulation) -> None:
    client, steps = sim.client(), [0]
    client.enqueue_many("mail.send", ["later"] * 2_000, delay=3600)
    client.enqueue_many(["mail.send", "nobody.home"], ["stuck"] * 2_000)
    with sim.journal.transaction() as tx:  # the handler counts the instructions of SQLite's virtual machine
        raw = tx.connection()._raw  # type: ignore[attr-defined]  # a simulated transaction
        raw.set_progress_handler(lambda: steps.append(1), 1)
    client.enqueue("mail.send", "ann").result()
    sim.run(3)
    assert 100 < len(steps) < 4_000


def test_tasks_of_a_killed_dispatcher_are_taken_over() -> None:
    with simulate(Mail, name="mail", instances=2, seed=1) as sim:
        sim.run(1)
        tasks = sim.client().enqueue_many("mail.nap", [20, 20])
        sim.run(5)
        sim.crash("mail[0]")
        sim.run(9)
        assert sorted(task.state for task in tasks) == ["running", "waiting"]
        assert [task.result(timeout=100) for task in tasks] == [b"20.0"] * 2 and len(RUNS) == 3


def test_restarted_server_resumes_its_own_tasks(sim: Simulation) -> None:
    task = sim.client().enqueue("mail.nap", 20)
    sim.run(5)
    sim.restart("mail[0]")
    assert task.result() == b"20.0" and len(RUNS) == 2 and RUNS[1].at < 5 + 9


def test_frozen_dispatcher_cannot_overwrite_a_later_outcome(sim: Simulation) -> None:
    task = sim.client().enqueue("mail.nap", 2)
    sim.run(1)
    sim.freeze("mail[0]", 30)
    sim.scale("mail", 2)
    task.result()
    finished = task.info()
    sim.run(60)
    assert task.info() == finished and finished.attempts == 2


def test_draining_runs_no_task_twice() -> None:
    with simulate(Mail, name="mail", instances=3, seed=1) as sim:
        sim.run(1)
        tasks = sim.client().enqueue_many("mail.charge", [20] * 7)
        sim.run(5)
        sim.drain("mail[0]")
        sim.drain("mail[1]")
        assert [task.result(timeout=200) for task in tasks] == [b"20.0"] * 7
        assert len(RUNS) == 7 and not sim.instance("mail[0]").is_up


def test_last_instance_requeues_its_unstarted_tasks_and_exits(sim: Simulation) -> None:
    tasks = sim.client().enqueue_many("mail.charge", [0.02] * 60)
    sim.run(0.5)
    sim.drain("mail[0]")
    sim.run(1)
    assert not sim.instance("mail[0]").is_up
    assert Counter(task.state for task in tasks) == {"done": len(RUNS), "waiting": 60 - len(RUNS)}
    with pytest.raises(palm.WaitTimeout, match="no dispatcher is running"):
        tasks[-1].result(timeout=0)
    sim.restart("mail[0]")
    assert all(task.result() for task in tasks) and len(RUNS) == 60


def test_task_that_crashes_its_process_fails_and_the_others_finish(sim: Simulation) -> None:
    client = sim.client()
    innocent, poison = client.enqueue_many("mail.wait", [30] * 3), client.enqueue("mail.poison", delay=1)
    while poison.state != "failed":
        sim.run(1)
        if not sim.instance("mail[0]").is_up:
            sim.restart("mail[0]")
        assert sim.now < 400
    assert isinstance(poison.info().error, palm.DeadLettered) and ran().count(poison.id) == 5
    assert "process=True" in str(poison.info().error)
    assert [task.result(timeout=200) for task in innocent] == [b"30.0"] * 3


@pytest.mark.parametrize("fault", ["journal_down", "journal_full"])
def test_journal_fault_gives_a_clear_error_and_repeats_no_task(fault: str) -> None:
    with simulate(Mail, name="mail", instances=2, seed=1) as sim:
        client = sim.client()
        tasks = client.enqueue_many("mail.nap", [20] * 4)
        sim.run(5)
        getattr(sim, fault)(65)
        sim.run(0.1)
        with pytest.raises(JournalError, match="unavailable|disk is full"):
            client.enqueue("mail.send", "ann")
        assert [task.result(timeout=200) for task in tasks] == [b"20.0"] * 4 and len(RUNS) == 4


def chaos(seed: int) -> str:
    """Enqueue 60 tasks while clients, servers and the journal fail, and check that each ends with its own result."""
    random = Random(seed)
    with simulate(Mail, name="mail", instances=3, seed=seed) as sim:
        client = sim.client()
        for at in range(1, 25, 6):
            fault = random.choice([sim.restart, sim.restart, sim.drain, partial(sim.freeze, seconds=12)])
            sim.at(at + random.random(), partial(fault, f"mail[{random.randrange(3)}]"))
        for _ in range(30):
            sim.at(random.uniform(0, 25), partial(sim.journal_down, random.choice([0.002, 0.05, 1])))
        sim.at(40, lambda: sim.restart("mail[0]"))
        durations = {f"task {n}": random.choice([0.0, 0.02, 1.5]) + n / 1e6 for n in range(60)}
        pending, kills = list(durations), 0
        while pending:
            if random.random() < 0.2:
                sim.at(sim.now + random.uniform(0, 0.002), partial(sim.crash, client))
            try:
                client.enqueue("mail.nap", durations[pending[0]], id=pending[0], delay=random.choice([0, 0, 3]))
                pending.pop(0)
            except (JournalError, ClientKilled) as error:
                kills += isinstance(error, ClientKilled)
            sim.run(random.uniform(0.01, 0.6))
        assert {id: client.task(id).result(timeout=300, returns=float) for id in durations} == durations
        assert len(client.tasks()) == 60 and set(ran()) == set(durations) and kills
        return sim.trace_hash


@pytest.mark.parametrize("seed", seeds(40))
def test_every_task_ends_under_crashes_of_clients_servers_and_the_journal(seed: int) -> None:
    chaos(seed)


@pytest.mark.long
def test_same_seed_gives_the_same_run() -> None:
    assert chaos(100) == chaos(100)


@pytest.mark.long
@explore(budget_s=10)
def test_task_gets_its_result_whatever_fails_around_any_commit(sim: Simulation) -> None:
    sim.serve(Mail, name="mail", instances=2)
    client = sim.client()
    while True:
        with suppress(JournalError, ClientKilled):
            assert client.enqueue("mail.send", "ann", id="order-7").result(timeout=300) == b"sent to ann"
            break
    assert [task.id for task in client.tasks()] == ["order-7"]


def test_stalled_journal_does_not_make_dispatchers_take_each_other_for_dead() -> None:
    with simulate(Mail, name="mail", instances=2, seed=1) as sim:
        sim.run(1)
        tasks = sim.client().enqueue_many("mail.nap", [60, 60])
        sim.run(5)
        for _ in range(4):  # the journal ends an idle transaction after 10 s
            with sim.journal.transaction():
                sim.run(9)
        assert [task.result(timeout=100) for task in tasks] == [b"60.0"] * 2 and len(RUNS) == 2
