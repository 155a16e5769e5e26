"""Runs each row of the first table in docs/from-celery-dask-ray.md in the simulator.

Every check receives the code in the row's PALM cell, runs it, and asserts what a Celery user would expect of it.
"""

import re
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType

import pytest

import palm
from palm.testing import Simulation

PAGE = (Path(__file__).parents[2] / "docs/from-celery-dask-ray.md").read_text(encoding="utf-8")
BEFORE_DJANGO = PAGE.partition("\n## Celery equivalents in Django")[0]
ROWS = dict(re.findall(r"^\| (.+) \| `(.+)` \|$", BEFORE_DJANGO, re.MULTILINE))
SERVER = re.search(r"```python\n(.*?)\n\n\n", PAGE, re.DOTALL)[1]
PAYLOAD = {"a": 2, "b": 3}
CHECKS = {}


class Reader:
    """A reader of the page, with a client. The page's server starts when it is first needed."""

    def __init__(self, sim, names):
        self.sim, self.names = sim, names
        self.starts = []
        names.update(palm=palm, RegisteredServer=palm.RegisteredServer, time=time, payload=PAYLOAD)
        names.update(start=lambda label="": self.starts.append((label, sim.now)))
        exec(SERVER, names)
        self.is_calc_running = False
        self.client = names["client"] = sim.client(timeout=1000)

    def run(self, code, **names):
        if "calc." in code + names.get("route", "") and not self.is_calc_running:
            self.sim.serve(self.names["Calc"], name="calc")
            self.is_calc_running = True
        return eval(code, {**self.names, **names})

    def enqueue(self, option, route="calc.add", payload=PAYLOAD, **names):
        return self.run(f"client.enqueue(route, payload, {option})", route=route, payload=payload, **names)

    def serve(self, body, decorator="@palm.rpc", instances=1):
        """Serve `work.run`, which records its start and then runs the statement `body`."""
        method = f"    {decorator}\n    def run(self, label: str = '') -> None:\n        start(label)\n        {body}\n"
        exec(f"class Work(RegisteredServer):\n{method}", self.names)
        self.sim.serve(self.names["Work"], name="work", instances=instances)

    @property
    def labels(self):
        return [label for label, _ in self.starts]

    @property
    def gaps(self):
        return [later - earlier for (_, earlier), (_, later) in zip(self.starts, self.starts[1:], strict=False)]


def row(celery):
    return lambda check: CHECKS.setdefault(celery, check)


def test_every_row_has_a_check():
    assert len(ROWS) == BEFORE_DJANGO.count("\n| ") - 2
    assert set(ROWS) <= set(CHECKS)  # this also runs with the previous release's page


@pytest.mark.parametrize("celery", ROWS)
def test_row_holds(celery, monkeypatch):
    module = ModuleType("celery_page")  # where type hints are looked up
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with Simulation(seed=1) as sim:
        CHECKS[celery](Reader(sim, vars(module)), ROWS[celery])


@row("`add.delay(2, 3)`")
def outlives_its_sender(reader, code):
    task_id = reader.run(code).id
    reader.sim.crash("client")
    assert reader.sim.client(name="other").task(task_id).result(returns=int) == 5


@row('`AsyncResult("t1").get()`')
def waits_for_the_result(reader, code):
    reader.enqueue('id="t1", delay=5')
    assert reader.run(code) == 5


@row("`task_id`")
def names_the_task(reader, code):
    assert reader.enqueue(code).id == "t1"


@row("`countdown`")
def starts_after_a_delay(reader, code):
    assert reader.enqueue(code).result(returns=int) == 5
    assert 10 <= reader.sim.now < 15


@row("`eta`")
def starts_at_a_time(reader, code):
    moment = reader.enqueue("").info().enqueued_at + 10
    task = reader.enqueue(code, moment=datetime.fromtimestamp(moment, UTC))
    task.result()
    assert 0 <= task.info().started_at - moment < 3


@row("`expires`")
def does_not_start_late(reader, code):
    reader.serve("time.sleep(15)")
    first, second = (reader.enqueue(code, "work.run", {"label": label}) for label in "ab")
    with pytest.raises(palm.DeadlineExpired):
        second.result()
    first.result()
    assert reader.labels == ["a"]


@row("`result_expires`")
def forgets_the_result(reader, code):
    task = reader.enqueue(code)
    reader.sim.run(7)
    assert task.result(returns=int) == 5
    reader.sim.run(10)
    with pytest.raises(palm.NoSuchTask):
        task.result()


@row("`priority`")
def overtakes_waiting_tasks(reader, code):
    reader.client.enqueue_many("work.run", [{}] * 5)
    urgent = reader.enqueue(code, "work.run", {"label": "urgent"})
    reader.serve("time.sleep(1)")
    urgent.result()
    assert reader.labels[0] == "urgent"


@row("`revoke`")
def never_runs(reader, code):
    reader.serve("pass")
    reader.run(code, task=reader.enqueue("delay=5", "work.run", {}))
    reader.sim.run(15)
    assert reader.starts == []


@row("`group`")
def gives_a_result_for_each_payload(reader, code):
    tasks = reader.run(code, payloads=[{"a": a, "b": 1} for a in range(3)])
    assert [task.result(returns=int) for task in tasks] == [1, 2, 3]


@row("`chain` that passes results")
def feeds_the_next_stage(reader, code):
    assert reader.run(code).result(returns=int) == 10


@row("`chain` of immutable signatures")
def continues_after_a_task_without_a_result(reader, code):
    reader.serve("time.sleep(5)", instances=2)
    task = reader.enqueue("", "work.run", {"label": "a"})
    reader.enqueue(code, "work.run", {"label": "b"}, task=task).result()
    assert reader.labels == ["a", "b"] and reader.gaps[0] >= 5


@row("`chord`")
def combines_the_results(reader, code):
    tasks = reader.client.enqueue_many("calc.add", [PAYLOAD] * 3, delay=5)
    assert reader.run(code, tasks=tasks).result(returns=int) == 15


@row("a lock around a task")
def runs_one_at_a_time(reader, code):
    reader.serve("time.sleep(5)", instances=3)
    for task in [reader.enqueue(code, "work.run", {"label": label}) for label in "abc"]:
        task.result()
    assert reader.labels == ["a", "b", "c"] and min(reader.gaps) >= 5


@row("`beat_schedule`")
def fires_at_the_time_of_the_expression(reader, code):
    assert reader.run(code).next_at % 86_400 == 3 * 3600
    # Simulating the hours until then would take too long.
    schedule = reader.run(code.replace("0 3", "* *").replace("payload", "payload, name='soon'"))
    reader.sim.run(65)
    assert reader.client.task(schedule.next_task_id).result(returns=int) == 5


@row("`autoretry_for`, `max_retries`, `retry_backoff`")
def retries_only_that_error_with_growing_delays(reader, code):
    reader.serve("raise ConnectionError if label == 'down' else KeyError", code)
    for label in ("down", "bug"):
        with pytest.raises(palm.HandlerFailed):
            reader.enqueue("", "work.run", {"label": label}).result()
    assert reader.labels == ["down"] * 3 + ["bug"]
    assert 7.5 <= reader.gaps[0] < 11 and 15 <= reader.gaps[1] < 21


@row("`link_error`")
def runs_only_after_a_failure(reader, code):
    reader.serve("assert label != 'bad'")
    for label in ("good", "bad"):
        task = reader.enqueue("", "work.run", {"label": label})
        reader.enqueue(code, "work.run", {"label": f"after {label}"}, task=task).result()
    assert reader.labels == ["good", "bad", "after bad"]


@row("`self.retry(countdown=30)`")
def retries_after_that_delay(reader, code):
    reader.serve(f"if self.message.tries == 1: {code}", "@palm.rpc(retries=1)")
    reader.enqueue("", "work.run", {}).result()
    assert reader.gaps == [pytest.approx(31, abs=1)]


@row("`time_limit`")
def kills_the_function(reader, code):
    reader.serve("time.sleep(8); start('survived')", code)
    with pytest.raises(palm.HandlerFailed, match="TimeoutError"):
        reader.enqueue("", "work.run", {}).result(timeout=10)
    reader.sim.run(10)
    assert reader.labels == [""]


@row("`rate_limit`")
def spaces_the_calls(reader, code):
    reader.serve("pass", code)
    for task in reader.client.enqueue_many("work.run", [{}] * 4):
        task.result()
    assert reader.gaps == [pytest.approx(2, abs=0.3)] * 3


@row("a semaphore in Redis")
def runs_five_at_once(reader, code):
    reader.serve("time.sleep(10)", code, instances=7)
    for task in reader.client.enqueue_many("work.run", [{}] * 6):
        task.result()
    assert max(reader.gaps[:4]) < 1 and sum(reader.gaps) >= 10


@row("a rate limiter for each tenant's key")
def spaces_the_tasks_of_each_key(reader, code):
    reader.serve("pass", code)
    for task in [reader.enqueue(f"key={key!r}", "work.run", {"label": key}) for key in "aaab"]:
        task.result()
    assert sorted(reader.labels[:2]) == ["a", "b"] and reader.gaps[-1] == pytest.approx(0.5, abs=0.1)


@row("`acks_late=False`")
def does_not_run_again_after_a_crash(reader, code):
    reader.serve("time.sleep(5)", code, instances=2)
    reader.sim.when("handling", lambda who: reader.sim.at(reader.sim.now + 1, lambda: reader.sim.crash(who)))
    with pytest.raises(palm.FateUnknown):
        reader.enqueue("", "work.run", {}).result()
    assert len(reader.starts) == 1


@row("`update_state`")
def shows_progress_while_running(reader, code):
    reader.serve(f"{code}; time.sleep(20)")
    task = reader.enqueue("", "work.run", {})
    reader.sim.run(5)
    assert (task.state, task.info().progress) == ("running", 50)
