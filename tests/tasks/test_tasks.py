"""The API of background tasks, in the simulator."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

import palm
from palm.errors import BadRequest
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.tasks.dispatch import expiry
from palm.testing import Simulation, simulate
from tests.tasks.mail import BROKEN, RUNS, Mail, ran


def test_task_outlives_its_client_and_is_read_by_another(sim: Simulation) -> None:
    first, second = sim.client(), sim.client()
    first.enqueue("mail.send", "ann", id="order-7", delay=600)
    first.close()
    task = second.task("order-7")
    sim.run(599)
    assert (task.state, RUNS) == ("waiting", [])
    assert task.result(timeout=30) == b"sent to ann"
    assert (task.state, task.payload(), task.info().attempts) == ("done", b"ann", 1)
    assert ran() == ["order-7"] and 600 <= RUNS[0].at < 600.05


def test_only_the_task_that_is_executing_is_running(sim: Simulation) -> None:
    tasks = sim.client().enqueue_many("mail.nap", [20, 20, 20])
    sim.run(30)
    assert [task.state for task in tasks] == ["done", "running", "waiting"]


def test_task_starts_within_50_ms_on_an_idle_cluster(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("mail.send", "ann").result()
    sim.run(61.3)
    before = sim.now
    client.enqueue("mail.send", "bob").result()
    assert RUNS[1].at - before < 0.05 and sim.now - before < 0.1


def test_same_id_enqueues_once(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("mail.send", "ann", id=7).result()
    assert client.enqueue("mail.send", "bob", id="7").result() == b"sent to ann"
    tasks = client.enqueue_many("mail.send", ["c", "d", "e"], ids=[7, UUID(int=1), UUID(int=1)])
    assert [task.result() for task in tasks] == [b"sent to ann", b"sent to d", b"sent to d"]
    assert len(RUNS) == 2


def test_bulk_enqueue_spans_several_commits(sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("palm.tasks.requests.CHUNK_TASKS", 100)
    tasks = sim.client().enqueue_many(Mail.send, (f"user {n}" for n in range(250)))
    assert tasks[-1].result() == "sent to user 249"
    assert ran() == [task.id for task in tasks]


def test_results_are_decoded_like_those_of_calls(sim: Simulation) -> None:
    client = sim.client()
    assert client.enqueue("mail.nap", 0.5).result(returns=float) == 0.5
    assert client.enqueue("mail.send", "123").result(returns=str) == "sent to 123"
    assert client.enqueue("mail.nothing").result() is None
    assert client.enqueue(Mail.clean).result() == 7
    assert client.enqueue(["mail.words", Mail.send], "a b").results() == ["sent to a", "sent to b"]
    assert client.enqueue("mail.words", "a").result() == b"a"
    with pytest.raises(palm.MessageFailed, match=r"has 2 results: use results\(\)"):
        client.enqueue("mail.words", "a b").result()


def test_task_can_be_due_at_a_time_or_after_a_timedelta(sim: Simulation) -> None:
    client = sim.client()
    start = datetime.fromtimestamp(EPOCH_NS / 1e9, UTC)
    last = client.enqueue("mail.send", "a", id="at", at=start + timedelta(seconds=9))
    client.enqueue("mail.send", "b", id="delta", delay=timedelta(seconds=5))
    client.enqueue("mail.send", "c", id="past", delay=-1)
    assert last.info().due_at == start.timestamp() + 9
    last.result()
    assert [(run.id, round(run.at)) for run in RUNS] == [("past", 0), ("delta", 5), ("at", 9)]


def test_without_a_dispatcher_result_says_so_and_the_task_runs_once_there_is_one() -> None:
    with Simulation(seed=1) as sim:
        task = sim.client().enqueue("mail.send", "ann")
        with pytest.raises(
            palm.WaitTimeout, match="no dispatcher is running for server 'mail'.*palm run FILE --journal"
        ):
            task.result(timeout=5)
        assert task.state == "waiting" and 5 <= sim.now < 5.1
        sim.serve(Mail, name="mail")
        assert task.result() == b"sent to ann"


def test_timeout_says_what_the_task_is_waiting_for(sim: Simulation) -> None:
    client = sim.client()
    delayed, running, queued = client.enqueue("mail.nap", 1, delay=600), *client.enqueue_many("mail.nap", [20, 20])
    sim.run(3)
    for task, reason in (delayed, "due in 10 min"), (running, "running for 3 s"), (queued, "'mail' is busy"):
        with pytest.raises(palm.WaitTimeout, match=reason):
            task.result(timeout=0)


def test_task_waits_for_a_missing_later_stage(sim: Simulation) -> None:
    task = sim.client().enqueue(["mail.send", "post.send"], "ann")
    sim.run(10)
    assert task.state == "waiting"
    sim.serve(Mail, name="post")
    assert task.result(timeout=1) == b"sent to sent to ann"


def test_task_for_a_function_that_does_not_exist_fails_after_ten_minutes(sim: Simulation) -> None:
    with pytest.raises(palm.NoSuchFunction, match="sned"):
        sim.client().enqueue("mail.sned", "ann").result(timeout=700)
    assert 600 <= sim.now < 605


def test_task_with_a_reduction_fails_instead_of_waiting_forever(sim: Simulation) -> None:
    class Total(palm.ReduceServer):
        def add(self, one: float, other: float) -> float:
            return one + other

    sim.serve(Total, name="total")
    with pytest.raises(BadRequest, match="cannot use a reduction"):
        sim.client().enqueue(["mail.nap", "total.add"], 0).result()


def test_cancelled_task_does_not_run(sim: Simulation) -> None:
    client = sim.client()
    first, queued = client.enqueue_many("mail.nap", [5, 5])
    delayed = client.enqueue("mail.nap", 5, delay=10)
    sim.run(1)
    assert queued.cancel() and delayed.cancel() and not delayed.cancel()
    sim.run(30)
    assert ran() == [first.id] and not first.cancel() and first.state == "done"
    assert queued.state == "failed" and queued.info().is_cancelled
    with pytest.raises(palm.JobCancelled):
        delayed.result()


def test_running_function_sees_that_its_task_was_cancelled(sim: Simulation) -> None:
    task = sim.client().enqueue("mail.wait", 1.0)
    sim.run(0.7)
    assert task.state == "running" and task.cancel()
    sim.run(10)
    assert ran() == [task.id, "saw the cancellation"] and task.state == "failed"


def test_replay_right_after_cancel_gets_the_result_of_the_run_in_progress(sim: Simulation) -> None:
    task = sim.client().enqueue("mail.nap", 5)
    sim.run(1)
    task.cancel()
    task.replay()
    assert task.result() == b"5.0" and ran() == [task.id] and sim.now < 10


def test_finished_task_expires_and_frees_its_id(sim: Simulation) -> None:
    client = sim.client()
    task, kept = client.enqueue("mail.send", "ann", id="a", keep=60), client.enqueue("mail.send", "bob", keep=None)
    other = client.enqueue("mail.send", "cy", keep=30)
    task.result()
    sim.run(59.9)
    assert task.state == "done"
    sim.run(0.2)
    with pytest.raises(palm.NoSuchTask, match="expired"):
        task.result()
    assert client.enqueue("mail.send", "dee", id="a").result() == b"sent to dee"
    assert kept.info().expires_at is None
    with sim.journal.transaction() as tx:
        assert tx.execute("SELECT id FROM palm_tasks WHERE id = ?", [other.id]) == []


def test_tasks_past_their_keep_are_deleted_in_small_transactions_of_their_own(sim: Simulation, monkeypatch) -> None:
    monkeypatch.setattr(expiry, "MAX_DELETED_TASKS", 4)
    client, changes, transaction = sim.client(), [], sim.journal.transaction
    client.enqueue_many("mail.send", ["ann"] * 10, keep=5)
    kept = client.enqueue("mail.send", "bob", delay=1)
    kept.result()

    @contextmanager
    def counting(**options):
        """Record how many tasks each transaction deletes, and whether it also writes a heartbeat."""
        state = "SELECT COUNT(*), (SELECT MAX(seen_at) FROM palm_dispatchers) FROM palm_tasks"
        with transaction(**options) as tx:
            [before] = tx.execute(state)
            yield tx
            [after] = tx.execute(state)
            changes.append((before[0] - after[0], before[1] != after[1]))

    monkeypatch.setattr(sim.journal, "transaction", counting)
    sim.run(7)
    assert [change for change in changes if change[0]] == [(4, False), (4, False), (2, False)] and kept.state == "done"


def test_exhausted_task_can_be_inspected_and_replayed(sim: Simulation) -> None:
    client, BROKEN["smtp"] = sim.client(), True
    task = client.enqueue("mail.flaky", "ann", id="order-7")
    with pytest.raises(palm.HandlerFailed, match="the mail server is down") as raised:
        task.result(timeout=600)
    assert raised.value.kind == "ConnectionError" and "in flaky" in raised.value.remote_traceback
    [failed] = client.tasks("failed")
    assert (failed.id, failed.route, str(failed.error), len(RUNS)) == ("order-7", "mail.flaky", str(raised.value), 3)
    BROKEN["smtp"] = False
    task.replay()
    assert task.result() == b"sent to ann" and client.tasks("failed") == []
    with pytest.raises(BadRequest, match="is done; only a failed task"):
        task.replay()


def test_tasks_that_wait_for_a_retry_do_not_hold_up_others(sim: Simulation) -> None:
    client, BROKEN["smtp"] = sim.client(), True
    tasks = client.enqueue_many("mail.flaky", ["a", "b", "c", "local"])
    assert tasks[-1].result(timeout=1) == b"sent to local"


def test_deleted_task_is_gone(sim: Simulation) -> None:
    task = sim.client().enqueue("mail.send", "ann", delay=1)
    task.delete()
    sim.run(5)
    with pytest.raises(palm.NoSuchTask):
        task.info()
    assert RUNS == []


def test_async_client_has_the_same_operations(sim: Simulation) -> None:
    client = sim.async_client()

    async def main() -> None:
        tasks = await asyncio.gather(*(client.enqueue(Mail.send, str(n), id=n) for n in range(20)))
        assert await asyncio.gather(*(task.result() for task in tasks)) == [f"sent to {n}" for n in range(20)]
        [late] = await client.enqueue_many("mail.send", ["ann"], delay=60)
        assert (await client.task(3).state, await late.state, await late.cancel()) == ("done", "waiting", True)
        assert [info.id for info in await client.tasks("failed")] == [late.id]
        await late.replay()
        assert (await late.results(), await late.payload()) == ([b"sent to ann"], b"ann")
        await late.delete()
        schedule = await client.every("@daily", "mail.clean")
        assert await client.schedules() == [schedule] and await client.unschedule(schedule.name)

    sim.complete(main())


def test_functions_enqueue_tasks_that_inherit_headers_and_trace(sim: Simulation) -> None:
    client = sim.client()
    parent = client.enqueue(Mail.order, "ann", id="order-7", headers={"tenant": "acme"}, trace=b"\1" * 16)
    assert parent.result() == "order-7/receipt"
    assert client.task("order-7/receipt").result(returns=str) == f"acme {'01' * 16}"
    assert client.call(Mail.aorder, "bob") == "sent to bob"
    with pytest.raises(palm.HandlerFailed, match="use `self.aenqueue`"):
        client.call("mail.blocks", "cy")


def test_client_middleware_adds_headers_to_tasks(sim: Simulation) -> None:
    def tenant(call: palm.ClientCall) -> None:
        call.headers["tenant"] = call.route[0]

    assert sim.client(middleware=[tenant]).enqueue(Mail.tenant).result() == "mail.tenant "


def test_server_may_have_its_own_function_named_enqueue() -> None:
    class Printer(palm.RegisteredServer):
        def enqueue(self, page: str) -> str:
            return f"queued {page}"

    with simulate(Printer, name="printer") as sim:
        assert sim.client().enqueue("printer.enqueue", "a").result() == b"queued a"


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"id": ""}, "task id"),
        ({"id": "a\0"}, "printable"),
        ({"id": "x" * 501}, "1 to 500"),
        ({"delay": "60"}, "delay is '60'"),
        ({"delay": float("nan")}, "delay is nan"),
        ({"delay": datetime(2030, 1, 1, tzinfo=UTC)}, "use at="),
        ({"at": datetime(2030, 1, 1)}, "with a time zone"),
        ({"at": datetime(2030, 1, 1, tzinfo=UTC), "delay": 1}, "not both"),
        ({"keep": -1}, "negative"),
        ({"priority": 101}, "priority"),
        ({"connection": object()}, "needs a PostgreSQL journal"),
    ],
)
def test_invalid_option_is_refused_and_nothing_is_added(options, complaint: str, tmp_path) -> None:
    client = palm.Client(journal=tmp_path / "journal.db")
    with pytest.raises(BadRequest, match=complaint):
        client.enqueue("mail.send", "ann", **options)
    assert client.tasks() == []
    client.close()


def test_list_with_a_bad_payload_or_too_few_ids_adds_nothing(tmp_path) -> None:
    client = palm.Client(journal=tmp_path / "journal.db", max_payload_bytes=10)
    with pytest.raises(palm.PayloadTooLarge):
        client.enqueue_many("mail.send", [b""] * 3_000 + [b"x" * 11])
    with pytest.raises(BadRequest, match="fewer ids"):
        client.enqueue_many("mail.send", [b"a", b"b"], ids=["a"])
    assert client.tasks() == []
    client.close()
