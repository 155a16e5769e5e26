"""Claims with stages, slots and routes of every shape, in the simulator. See also `test_model`."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from functools import partial

import pytest

import palm
from palm.errors import BadRequest
from palm.gateway.alerts import _journal as journal_alerts
from palm.gateway.journal_watch import JournalView
from palm.tasks import explanations
from palm.tasks.table import TaskTable
from palm.testing import Simulation, simulate
from tests.tasks.steps import BROKEN, SPANS, Span, now, on_table, started


class Shop(palm.RegisteredServer):
    """Each function logs its name, and then sleeps for as many seconds as the payload says."""

    def _run(self, name: str, seconds: float) -> float:
        index = len(SPANS)
        SPANS.append(Span(name, now(), None))
        time.sleep(seconds)
        SPANS[index] = SPANS[index]._replace(end=now())
        if name in BROKEN:
            raise ConnectionError("down")
        return seconds

    def prepare(self, seconds: float) -> float:
        return self._run("prepare", seconds)

    @palm.function(at_most_once=True)
    def charge(self, seconds: float) -> float:
        return self._run("charge", seconds)

    def forward(self, seconds: float) -> float:
        return seconds

    def mail(self, seconds: float) -> float:
        return self._run("mail", seconds)

    @palm.function(timeout=1, concurrency=2)
    def hang(self, seconds: float) -> float:
        return self._run("hang", seconds)

    @palm.function(batch=4)
    def batched(self, seconds: list[float]) -> list[int]:
        self._run("batched", seconds[0])
        return [len(seconds)] * len(seconds)

    @palm.function(process=True)
    def child(self, seconds: float) -> float:
        return self._run("child", seconds)

    @palm.function(at_most_once=True)
    def twice(self, seconds: float) -> Iterator[float]:
        yield self._run("twice", 0) + seconds
        yield seconds

    def count(self, _: int) -> int:
        return self.store.increment("count")

    def identify(self, _: bytes) -> str:
        message = self.message
        return f"{message.id} {message.part} {message.stage} {message.caller} {message.headers['tenant']}"


class Fork(Shop, palm.SourceServer):
    pass


class Zip(palm.SinkServer):
    join = "zip"

    def count(self, parts) -> int:
        return len(parts)


class Scatter(palm.ScatterGatherServer):
    def scatter(self, payload: bytes) -> list[bytes]:
        return payload.split()

    def upper(self, part: bytes) -> bytes:
        return part.upper()

    def gather(self, parts: list[bytes]) -> bytes:
        return b"-".join(parts)


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with simulate(Shop, name="shop", seed=1) as simulation:
        yield simulation


def serve_without_journal(sim: Simulation, server: type, name: str, **options) -> None:
    sim.client().enqueue("shop.batched", 0).result()  # the simulator starts dispatchers for the first task
    SPANS.clear()
    start, sim.cluster.start_dispatcher = sim.cluster.start_dispatcher, None
    sim.serve(server, name=name, **options)
    sim.run(1)
    sim.cluster.start_dispatcher = start


@pytest.mark.parametrize("has_journal", [True, False])
@pytest.mark.parametrize(
    ("first", "expected"),
    [("shop.prepare", ["a () 1 shop acme"]), ("shop.twice", ["a#0 (0,) 1 shop acme", "a#1 (1,) 1 shop acme"])],
)
def test_later_stage_has_the_identity_of_its_task(sim: Simulation, has_journal: bool, first: str, expected) -> None:
    (sim.serve if has_journal else partial(serve_without_journal, sim))(Shop, name="post")
    task = sim.client().enqueue([first, "post.identify"], 0, id="a", headers={"tenant": "acme"})
    assert task.results(returns=str) == expected and task.info().attempts == 1


def test_routes_that_need_a_client_keep_running(sim: Simulation) -> None:
    for server in Fork, Zip, Scatter:
        sim.serve(server, name=server.__name__.lower(), instances=2)
    client = sim.client()
    assert client.enqueue(["fork.prepare", [["shop.mail"], ["fork.mail"]], "zip.count"], 0).result() == b"2"
    assert client.enqueue(["shop.twice", "shop.mail", "zip.count"], 0).result() == b"2"
    assert client.enqueue("scatter.upper", b"a b").result() == b"A-B"


def test_same_function_at_two_stages_increments_twice_without_a_journal(sim: Simulation) -> None:
    serve_without_journal(sim, Shop, "post")
    assert sim.client().enqueue(["shop.count", "post.count", "post.count"], 0).result() == b"2"


def test_stage_comes_back_if_its_server_returns_without_a_journal(sim: Simulation) -> None:
    sim.serve(Shop, name="post")
    client = sim.client()
    tasks = client.enqueue_many(["shop.batched", "post.mail"], [0, 0])
    sim.run(1)
    assert len(on_table(client, TaskTable.latest, None, "shop")) == 2 and started() == ["batched", "mail"]
    sim.cluster.start_dispatcher = None
    sim.restart("post[0]")
    assert [task.result(timeout=60) for task in tasks] == [b"2.0"] * 2 and started() == ["batched", *["mail"] * 3]


def test_crash_repeats_only_the_stage_that_was_running(sim: Simulation) -> None:
    task = sim.client().enqueue(["shop.charge", "shop.mail"], 2)
    sim.run(3)
    sim.restart("shop[0]")
    assert task.result() == b"2.0" and started() == ["charge", "mail", "mail"]


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        ("prepare", ["prepare", "mail", "prepare", "mail"]),
        ("charge", ["charge", "mail", "mail"]),
        ("twice", ["twice", *["mail"] * 4]),
    ],
)
def test_replay_without_resume_starts_from_the_payload_unless_an_at_most_once_stage_has_finished(
    sim: Simulation, first: str, expected: list[str]
) -> None:
    BROKEN.add("mail")
    task = sim.client().enqueue([f"shop.{first}", "shop.mail"], 0)
    with pytest.raises(palm.HandlerFailed):
        task.results()
    BROKEN.clear()
    task.replay(resume=False)
    assert set(task.results()) == {b"0.0"} and started() == expected


@pytest.mark.parametrize("replay_after_s", [0, 10])
@pytest.mark.parametrize("route", [["charge"], ["charge", "mail"]])
def test_replay_does_not_repeat_an_at_most_once_stage_that_finished_after_a_cancellation(
    sim: Simulation, route: list[str], replay_after_s: float
) -> None:
    task = sim.client().enqueue([f"shop.{function}" for function in route], 3)
    sim.run(1)
    task.cancel()
    sim.run(replay_after_s)
    task.replay()
    assert task.result() == b"3.0" and started() == route


def test_replay_is_refused_if_a_route_with_branches_would_repeat_an_at_most_once_stage(sim: Simulation) -> None:
    sim.serve(Fork, name="fork")
    BROKEN.add("mail")
    client = sim.client()
    task = client.enqueue(["fork.charge", [["shop.mail"], ["shop.prepare"]]], 0)
    with pytest.raises(palm.HandlerFailed):
        task.results()
    for switches in {}, {"resume": False}, {"safe": False}:
        with pytest.raises(BadRequest, match=f"`palm tasks replay --no-resume --no-safe {task.id}`"):
            task.replay(**switches)
    assert on_table(client, TaskTable.replay_failed).replayed == 0
    BROKEN.clear()
    task.replay(resume=False, safe=False)
    assert task.results() and started().count("charge") == 2


@pytest.mark.parametrize("key", [None, "k"])
def test_cancelling_stops_the_branches_of_a_route(sim: Simulation, key: str | None) -> None:
    sim.serve(Fork, name="fork")
    task = sim.client().enqueue(["fork.prepare", [["shop.mail"], ["shop.charge"]]], 5, key=key)
    sim.run(1)
    assert task.cancel()
    sim.run(20)
    assert started() == ["prepare"]


def test_function_that_outlives_its_timeout_is_named_and_keeps_its_key_and_slot(sim: Simulation) -> None:
    client = sim.client()
    _, second = client.enqueue_many("shop.hang", [20, 0], ids=["a", "b"], key="k")
    sim.run(7)
    others = client.enqueue_many("shop.hang", [0.9, 0.9])
    sim.run(0.5)
    assert [task.state for task in others] == ["running", "waiting"]
    with pytest.raises(palm.WaitTimeout, match=r"task 'a' for shop.hang has timed out .* holds the key 'k'"):
        second.result(timeout=0)
    assert second.result() == b"0.0" and SPANS[-1].start >= 20 and on_table(client, explanations.holders) == []


@pytest.mark.parametrize("operation", ["info", "cancel", "delete"])
@pytest.mark.parametrize("route", ["shop.prepare", "shop.hang", ["shop.forward", "post.prepare"]])
def test_function_that_blocks_a_key_is_named(sim: Simulation, route, operation: str) -> None:
    if "post.prepare" in route:
        sim.serve(Shop, name="post")
    client = sim.client()
    first = client.enqueue(route, 900, id="a", key="k")
    second = client.enqueue("shop.mail", 0, key="k")
    sim.run(2)
    getattr(first, operation)()
    named = "a deleted task" if operation == "delete" else "task 'a'"
    with pytest.raises(palm.WaitTimeout, match=f"{named} for shop.* still running on .* holds the key 'k'"):
        second.result(timeout=0)
    [holder] = on_table(client, explanations.holders)
    [alert] = journal_alerts(JournalView(holders=[holder._replace(running_s=60)]))
    assert re.search(f"(?i){named} for shop.* holds the key 'k'", alert.cause)


def test_running_task_is_named_only_if_its_key_is_in_demand(sim: Simulation) -> None:
    sim.scale("shop", 3)
    client = sim.client()
    client.enqueue("shop.prepare", 900)
    client.enqueue("shop.prepare", 900, key="unwanted")
    client.every("*/4 * * * * *", "shop.prepare", 900, name="tick", overlap=False)
    sim.run(10)
    [holder] = on_table(client, explanations.holders)
    assert "holds the turn of schedule 'tick'" in str(holder) and len(client.tasks("running")) == 3
    assert not list(journal_alerts(JournalView(holders=[holder])))


def test_replayed_firing_does_not_overlap_the_next_one(sim: Simulation) -> None:
    client = sim.client()
    first = client.every("*/4 * * * * *", "shop.hang", 3, name="tick", overlap=False).next_task_id
    sim.run(9)
    client.task(first).replay()
    sim.run(6)
    assert [round(span.start) for span in SPANS] == [4, 8, 11] and client.task(first).info().key is None


@pytest.mark.parametrize("function", ["prepare", "child"])
def test_slow_tasks_behind_quick_ones_are_returned_uncounted(sim: Simulation, function: str) -> None:
    client = sim.client()
    tasks = client.enqueue_many(f"shop.{function}", [0] * 200 + [30] * 5)
    sim.run(2)
    assert [(info.state, info.attempts) for info in map(palm.Task.info, tasks[200:])] == [
        ("running", 1),
        *[("waiting", 0)] * 4,
    ]


def test_batch_function_gets_full_batches(sim: Simulation) -> None:
    tasks = sim.client().enqueue_many("shop.batched", [2] * 10)
    sim.run(1)
    assert sum(task.state == "running" for task in tasks) == 4
    assert [task.result(returns=int) for task in tasks] == [4] * 8 + [2] * 2


def test_tasks_and_a_job_share_a_thread(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("shop.mail", [1] * 10)
    list(client.map([1] * 10, "shop.prepare"))
    assert 4 <= started()[:12].count("mail") <= 8


def test_task_is_not_claimed_while_a_call_has_the_thread(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("shop.mail", 0).result()
    for _ in range(3):  # later calls take the fast path, which bypasses the scheduler
        client.call("shop.prepare", 0)
    with pytest.raises(palm.PalmError):
        client.call("shop.prepare", 10, timeout=1)
    task = client.enqueue("shop.charge", 0)
    for _ in range(20):
        sim.run(0.05)
        assert task.info().attempts == 0
    assert task.result() == b"0.0" and SPANS[-1].start - SPANS[-2].end < 0.02


def test_calls_avoid_an_instance_whose_thread_runs_a_task() -> None:
    with simulate(Shop, name="shop", instances=2, seed=1) as sim:
        client = sim.client()
        client.enqueue("shop.prepare", 60)
        sim.run(3)
        assert [client.call("shop.mail", 0, timeout=5) for _ in range(10)] == [b"0.0"] * 10
        assert sorted(status.state for status in client.survey()) == ["busy", "idle"]


def test_frozen_worker_starts_none_of_the_tasks_that_it_claimed_ahead(sim: Simulation) -> None:
    tasks = sim.client().enqueue_many("shop.prepare", [0.005] * 100)
    sim.run(0.5)
    assert len(sim.client().tasks("running")) > 2
    sim.freeze("shop[0]", 45)
    sim.scale("shop", 2)
    assert all(task.result() for task in tasks)
    runs = len(SPANS)
    sim.run(60)
    assert len(SPANS) == runs


def test_worker_that_cannot_claim_says_why_and_answers_calls(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("shop.mail", 0).result()
    sim.journal_full(30)
    sim.run(15)
    [status] = client.survey()
    assert status.state == "unhealthy" and status.detail.startswith("cannot claim tasks") and "full" in status.detail
    assert client.call("shop.mail", 0, timeout=0.1) == b"0.0"
    sim.run(25)
    assert client.survey()[0].state == "idle"


def test_stalled_journal_delays_a_call_only_briefly(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("shop.mail", [0.5] * 10)
    client.call("shop.prepare", 0)
    with sim.journal.transaction():
        sim.run(0.6)
        assert client.call("shop.prepare", 0, timeout=0.3) == b"0.0"


def test_stop_that_a_task_may_have_caused_counts_as_a_crash(sim: Simulation) -> None:
    task = sim.client().enqueue("shop.prepare", 600)
    for _ in range(5):
        sim.run(5)
        sim.instance("shop[0]").serving.stop_cause = "it uses too much memory"
        sim.drain("shop[0]")
        sim.run(35)
        sim.restart("shop[0]")
    with pytest.raises(palm.DeadLettered, match="it uses too much memory"):
        task.result(timeout=0)


def test_outcome_is_not_given_to_a_task_that_reuses_a_lost_row_number(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("shop.mail", 0).result()
    sim.inject("journal.lose-commits", seconds=0.5)
    client.enqueue("shop.hang", 0.8, id="a")
    sim.run(0.51)
    assert client.enqueue("shop.hang", 0.9, id="a").result() == b"0.9"
