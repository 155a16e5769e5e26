"""The options `limit` and `key_rate` of a function, in the simulator. `test_model_of_limits.py` adds faults."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from itertools import pairwise

import pytest

import palm
from palm.errors import BadRequest
from palm.tasks import counts, explanations
from palm.tasks.dispatch import key_rates
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from tests.tasks.steps import SPANS, Span, now, on_table


def work(id: str, seconds: float) -> float:
    start = now()
    time.sleep(seconds)
    SPANS.append(Span(id, start, now()))
    return seconds


class Api(palm.RegisteredServer):
    @palm.function(limit=3)
    async def coroutine(self, seconds: float) -> float:
        start = now()
        await asyncio.sleep(seconds)
        SPANS.append(Span(self.message.id, start, now()))
        return seconds

    @palm.function(limit=3)
    def plain(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    @palm.function(limit=3, concurrency=8)
    def threads(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    @palm.function(limit=3, concurrency=2, process=True)
    def child(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    @palm.function(limit=3, batch=10)
    def batch(self, seconds: list[float]) -> list[float]:
        start = now()
        time.sleep(max(seconds))
        SPANS.extend([Span("", start, now())] * len(seconds))
        return seconds

    @palm.function(limit=3, concurrency=8, timeout=1)
    def overdue(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    @palm.function(limit=3, concurrency=8, timeout=1, retries=1, retry_on=TimeoutError)
    def overdue_retried(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    @palm.function(key_rate="2/s")
    def paced(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    @palm.function(key_rate="100/s")
    async def quick(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    @palm.function(key_rate="2/s", retries=3, backoff=0.01)
    def failing(self, seconds: float) -> None:
        work(self.message.id, seconds)
        raise ConnectionError

    def free(self, seconds: float) -> float:
        return work(self.message.id, seconds)

    def quiet(self, seconds: float) -> float:
        return seconds


class Front(palm.RegisteredServer):
    def echo(self, seconds: float) -> float:
        return seconds

    def twice(self, seconds: float) -> Iterator[float]:
        yield from (seconds, seconds)


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with Simulation(seed=1) as simulation:
        simulation.serve(Api, instances=4)
        simulation.serve(Front)
        simulation.run(3)
        yield simulation


def most_at_once() -> int:
    return max(sum(other.start <= span.start < other.end for other in SPANS) for span in SPANS)


def starts(prefix: str = "") -> list[float]:
    return sorted(span.start for span in SPANS if span.id.startswith(prefix))


def gaps(prefix: str = "") -> list[float]:
    return [later - earlier for earlier, later in pairwise(starts(prefix))]


def ids(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{index:03}" for index in range(count)]


def why(client: palm.Client) -> str:
    def explain(table: TaskTable) -> str:
        return "\n".join(explanations.explain_backlog(table, backlog) for backlog in counts.backlogs(table))

    return on_table(client, explain)


# -- limit ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("function", ["coroutine", "plain", "threads", "child", "batch"])
def test_backlog_on_any_route_fills_the_limit_and_waits_without_a_try(sim: Simulation, function: str) -> None:
    client, stage = sim.client(), f"api.{function}"
    tasks = client.enqueue_many(stage, [0.2] * 15)
    tasks += client.enqueue_many(stage, [0.2] * 15, key="tenant", limit=2, priority=1)
    tasks += client.enqueue_many(["front.echo", stage], [0.2] * 15)
    tasks += client.enqueue_many(["api.quiet", stage, "front.echo"], [0.2] * 15)
    assert [task.result(returns=float) for task in tasks] == [0.2] * 60
    assert most_at_once() == 3 and len(SPANS) == 60
    assert {(task.info().attempts, len(task.info().tries)) for task in tasks} == {(1, 1)}
    assert max(span.end for span in SPANS) - starts()[0] < 1.2 * 60 * 0.2 / 3


@pytest.mark.parametrize("function", ["coroutine", "threads"])
def test_routes_take_turns_and_a_low_priority_is_not_starved(sim: Simulation, function: str) -> None:
    client, stage = sim.client(), f"api.{function}"
    client.enqueue_many(stage, [0.2] * 200, ids=ids("backlog", 200))
    sim.run(1)
    began = now()
    client.enqueue(["api.quiet", stage], 0.2, id="route")
    client.enqueue(stage, 0.2, id="urgent", priority=5)
    client.enqueue(stage, 0.2, id="low", priority=-5)
    sim.run(8)
    assert starts("urgent")[0] - began < 0.3 and starts("route")[0] - began < 1
    assert 1 < starts("low")[0] - began < 8


def test_waiting_tasks_hold_up_no_other_function_and_calls_and_jobs_do_not_count(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("api.plain", [30] * 20)
    client.enqueue_many("api.coroutine", [30] * 20)
    sim.run(1)
    assert client.enqueue("api.quiet", 0).result(timeout=0.1, returns=float) == 0
    assert client.call("api.coroutine", 0.1, timeout=0.2, returns=float) == 0.1
    assert len(list(client.map([1] * 20, "api.coroutine"))) == 20 and most_at_once() > 3


def test_slots_of_a_dead_worker_return_with_its_tasks() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(Api)
        tasks = sim.client().enqueue_many("api.coroutine", [2] * 6)
        sim.run(1)
        sim.restart("api[0]")
        sim.run(14)
        assert [task.state for task in tasks] == ["done"] * 6 and most_at_once() == 3


@pytest.mark.parametrize("function", ["overdue", "overdue_retried"])
def test_function_keeps_its_slot_after_a_timeout(sim: Simulation, function: str) -> None:
    sim.client().enqueue_many(f"api.{function}", [3] * 6)
    sim.run(16)
    assert len(SPANS) >= 6 and most_at_once() == 3


@pytest.mark.parametrize("then", ["nothing", "delete", "replay", "replay from the first stage"])
def test_function_keeps_its_slot_after_a_cancellation(sim: Simulation, then: str) -> None:
    client = sim.client()
    first = client.enqueue_many(["front.echo", "api.threads"], [5] * 3)
    sim.run(3)
    later = client.enqueue("api.threads", 1)
    for task in first:
        task.cancel()
        if then == "delete":
            task.delete()
        elif then != "nothing":
            task.replay(safe=False, resume=then == "replay")
    later.result()
    sim.run(12)
    assert most_at_once() == 3


def test_tasks_of_a_schedule_count() -> None:
    with Simulation(seed=1) as sim:
        sim.serve(Api, instances=2)
        for index in range(6):
            sim.client().every("* * * * *", "api.coroutine", 2, name=f"schedule-{index}", overlap=bool(index % 2))
        sim.run(70)
    assert len(SPANS) == 6 and most_at_once() == 3


# -- key_rate ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("route", ["api.paced", ["front.echo", "api.paced"], ["api.quiet", "api.paced", "api.quiet"]])
@pytest.mark.parametrize("limit", [None, 4, 100])
def test_each_key_starts_at_its_own_rate_and_in_order(sim: Simulation, route, limit: int | None) -> None:
    client, rates = sim.client(), {"slow": ("30/min", 2), "usual": (None, 0.5), "fast": ("5/s", 0.2)}
    for key, (rate, _) in rates.items():
        client.enqueue_many(route, [0] * 8, ids=ids(key, 8), key=key, limit=limit, key_rate=rate)
    sim.run(18)
    for key, (_, interval_s) in rates.items():
        assert gaps(key) == pytest.approx([interval_s + 0.015] * 7, abs=0.025)
        if route == "api.paced":
            assert [span.id for span in SPANS if span.id.startswith(key)] == ids(key, 8)
    assert {task.attempts for task in client.tasks()} == {1}


def test_rate_is_shared_by_routes_and_outlasts_the_workers(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("api.paced", 0, key="k", key_rate="2/min").result()
    for index in range(4):
        sim.restart(f"api[{index}]")
    client.enqueue(["front.echo", "api.paced"], 0, key="k", key_rate="2/min", priority=3).result()
    assert gaps() == pytest.approx([30], abs=0.1)


def test_retries_keep_to_the_rate(sim: Simulation) -> None:
    sim.client().enqueue_many("api.failing", [0] * 2, key="k", limit=2)
    sim.run(6)
    assert gaps() == pytest.approx([0.515] * 7, abs=0.025)


def test_other_keys_and_tasks_without_one_pass_a_key_that_waits(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("api.paced", [0] * 500, key="big", limit=500, key_rate="1/h")
    sim.run(1)
    for task in client.enqueue("api.paced", 0, key="small"), *client.enqueue_many("api.paced", [0] * 5):
        task.result(timeout=0.1)
    assert len(SPANS) == 7


@pytest.mark.parametrize("round_trip_ms", [0, 5])
def test_high_rate_is_reached(sim: Simulation, round_trip_ms: int) -> None:
    sim.journal.round_trip_ns = round_trip_ms * 1_000_000
    sim.client().enqueue_many("api.quick", [0] * 150, key="k", limit=32)
    sim.run(3)
    assert len(SPANS) == 150 and 1.39 < starts()[-1] - starts()[0] < 1.8


def test_tasks_that_wait_for_their_rate_keep_their_order_although_claims_are_slow(sim: Simulation) -> None:
    sim.journal.round_trip_ns = 5_000_000
    sim.client().enqueue_many("api.paced", [0] * 30, ids=ids("k", 30), key="k", limit=32, key_rate="10/s")
    sim.run(6)
    assert [span.id for span in SPANS] == ids("k", 30)


@pytest.mark.parametrize("route", ["api.free", ["api.free", "front.echo"]])
def test_own_rate_paces_the_first_stage_of_a_route_without_one(sim: Simulation, route) -> None:
    sim.client().enqueue_many(route, [0] * 6, key="k", limit=6, key_rate="1/s")
    sim.run(9)
    assert gaps() == pytest.approx([1.015] * 5, abs=0.025)


def test_own_rate_leaves_the_other_stages_alone(sim: Simulation) -> None:
    sim.client().enqueue_many(["api.free", "api.paced"], [0] * 4, key="k", limit=4, key_rate="1/h")
    sim.run(3)
    assert len(SPANS) == 4 + 1


def test_old_starts_are_deleted(sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_rates, "KEEP_S", 1)
    client = sim.client()
    client.enqueue("api.paced", 0, key="old").result()
    client.enqueue("api.paced", 0, key="slow", key_rate="1/h").result()
    sim.run(2)
    client.enqueue("api.paced", 0, key="new").result()
    assert sorted(sim.journal.peek("SELECT key FROM palm_key_rates")) == [("new",), ("slow",)]


# -- other tasks, explanations and refusals ---------------------------------------------------------------------------


def test_tasks_that_use_no_limit_get_no_further_statement() -> None:
    def statements(route: str | list[str], **options) -> int:
        class Work(palm.RegisteredServer):
            @palm.function(**options)
            def other(self, number: int) -> None: ...

            def echo(self, number: int) -> int:
                return number

        texts: list[str] = []
        with Simulation(seed=1) as sim:
            sim.serve(Work)
            client = sim.client()
            client.enqueue("work.echo", 0).result()
            sim.run(1)
            sim.journal._data.set_trace_callback(texts.append)
            client.enqueue_many(route, [0] * 5)
            client.enqueue_many(route, [0] * 5, key="k", limit=2)
            sim.run(5)
        return len(texts)

    limits = {"limit": 5, "key_rate": "9/s"}
    assert statements("work.other", **limits) > statements("work.other")
    for route in "work.echo", ["work.echo", "work.echo"]:
        assert statements(route, **limits) == statements(route)


@pytest.mark.parametrize(
    ("route", "options", "of_task", "of_server"),
    [
        ("api.coroutine", {}, *["api.coroutine is at its limit of 3 at once"] * 2),
        (["front.echo", "api.coroutine"], {}, *["api.coroutine is at its limit of 3 at once"] * 2),
        ("api.free", {"key": "k", "limit": 2}, "the key 'k', which has a limit of 2", "'k' is at its limit of 2"),
        ("api.paced", {"key": "k", "limit": 9, "key_rate": "6/min"}, *["key_rate of 6/min at api.paced"] * 2),
    ],
)
def test_explanations_name_the_limit_while_tasks_wait_for_it(
    sim: Simulation, route, options, of_task, of_server
) -> None:
    client = sim.client()
    *_, last = client.enqueue_many(route, [5] * 4, **options)
    sim.run(3)
    assert of_task in on_table(client, explanations.explain, last.info()) and of_server in why(client)
    last.result()
    assert of_server not in why(client)


@pytest.mark.parametrize(("function", "option"), [("plain", "limit"), ("paced", "key_rate")])
def test_task_that_an_earlier_stage_has_split_is_refused(sim: Simulation, function: str, option: str) -> None:
    task = sim.client().enqueue(["front.twice", "front.echo", f"api.{function}"], 0, key="k")
    with pytest.raises(BadRequest, match=f"api.{function} as a message, which its {option} .* several results"):
        task.result()
    assert SPANS == []


def test_split_task_without_a_key_passes_a_key_rate(sim: Simulation) -> None:
    sim.client().enqueue(["front.twice", "api.paced"], 0).results()
    assert len(SPANS) == 2


def test_route_with_a_join_is_refused_before_any_stage_runs(sim: Simulation) -> None:
    class Last(palm.SinkServer):
        join = "order"

        def add(self, seconds: float) -> float:
            return seconds

    sim.serve(Last)
    with pytest.raises(BadRequest, match="api.plain as a message.* branches or a join"):
        sim.client().enqueue(["api.free", "api.plain", "last.add"], 0).result()
    assert SPANS == []


@pytest.mark.parametrize("workers", [0, 1])
def test_instance_without_a_journal_gets_no_limited_task(workers: int) -> None:
    with Simulation(seed=1) as sim:
        start, started = sim.cluster.start_dispatcher, []

        def start_some(instance, context) -> None:
            started.append(instance.name)
            if instance.name != "api" or started.count("api") <= workers:
                start(instance, context)

        sim.cluster.start_dispatcher = start_some
        sim.serve(Api, instances=2)
        sim.serve(Front)
        tasks = sim.client().enqueue_many(["front.echo", "api.coroutine"], [1] * 24)
        if workers:
            assert [task.result(returns=float) for task in tasks] == [1] * 24 and most_at_once() == 3
        else:
            with pytest.raises(BadRequest, match="api.coroutine as a message.* --journal"):
                tasks[0].result()
            assert SPANS == []


@pytest.mark.parametrize("options", [{"limit": 1}, {"key_rate": "1/s"}])
def test_server_that_gets_only_messages_refuses_the_options(options: dict) -> None:
    class Search(palm.ScatterGatherServer):
        def scatter(self, query: bytes) -> list[bytes]:
            return [query]

        @palm.function(**options)
        def find(self, query: bytes) -> bytes:
            return query

        def gather(self, parts: list[bytes]) -> bytes:
            return parts[0]

    with Simulation() as sim, pytest.raises(palm.PalmError, match="a ScatterGatherServer gets only messages"):
        sim.serve(Search)
        sim._let_servers_start()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *[({"limit": limit}, "limit is .*from 1 to 10000") for limit in (0, 10_001, 1.5, True, "5")],
        *[({"key_rate": rate}, 'key_rate is .*as in "50/s"') for rate in (2, "0/s", "2/week")],
        ({"limit": 1, "prefetch": 0.5}, "has limit and prefetch"),
        ({"key_rate": "1/s", "prefetch": 0.5}, "has key_rate and prefetch"),
        ({"limit": 1, "live": True}, "cannot run as a task"),
    ],
)
def test_invalid_options_are_refused(options: dict, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        palm.rpc(**options)(lambda self: None)
