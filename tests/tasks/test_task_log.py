"""The logger `palm.tasks`, and the task ids in error records. The model of the table checks that lines are exact."""

from __future__ import annotations

import json
import logging
import re
import shlex
import signal
import sys
import time
from pathlib import Path

import pytest

import palm
from palm.cli.main import main
from palm.sim.journal import SimJournal
from palm.tasks.task_log import INTERVAL_S, MAX_LINES
from palm.testing import Simulation, simulate
from tests.support import forked
from tests.support.cluster import wait_until
from tests.support.forking_cluster import forking_cluster
from tests.tasks import doomed
from tests.tasks.doomed import Doomed


@pytest.fixture
def sim(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.WARNING, logger="palm.tasks")
    with simulate(Doomed, name="doomed", seed=1) as simulation:
        yield simulation


def lines(caplog: pytest.LogCaptureFixture, logger: str = "palm.tasks") -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == logger]


def test_failed_task_has_one_line_with_its_function_tries_cause_and_command(sim: Simulation, caplog) -> None:
    client = sim.client()
    client.enqueue("doomed.fail", {}, id="order 7")
    sim.run(5)
    [line] = lines(caplog)
    assert line.startswith("task 'order 7' (doomed.fail) failed after 2 tries: doomed.fail raised ConnectionError")
    assert "no mail server" in line and line.endswith("; see `palm tasks show 'order 7'`")
    assert line in [entry["text"] for entry in json.loads(client.call("doomed._log_query", {}))]


def test_simulation_is_silent_and_the_same_unless_the_level_is_set(caplog) -> None:
    def run() -> tuple[float, int]:
        with simulate(Doomed, name="doomed", seed=1) as sim:
            tasks = sim.client().enqueue_many("doomed.succeed", [{"wrong": 1}] * (MAX_LINES + 1))
            with pytest.raises(palm.MessageFailed):
                tasks[-1].result()
            return sim.now, sim.journal.round_trips

    caplog.set_level(logging.DEBUG)
    silent = run()
    assert not lines(caplog)
    caplog.set_level(logging.DEBUG, logger="palm.tasks")
    assert run() == silent and lines(caplog)


def test_failures_beyond_the_rate_are_counted_in_a_summary(sim: Simulation, caplog) -> None:
    client = sim.client()
    client.enqueue_many("doomed.succeed", [{}] * (MAX_LINES + 30), delay=60, expires=1)
    sim.run(INTERVAL_S - 1)
    assert len(lines(caplog)) == MAX_LINES
    sim.run(INTERVAL_S)
    client.enqueue("doomed.fail", {}, id="later")
    sim.run(5)
    summary, later = lines(caplog)[MAX_LINES:]
    assert summary.startswith("30 more tasks failed") and "(30 of doomed.succeed)" in summary
    assert later.startswith("task 'later'")


def test_slow_log_handler_does_not_hold_up_other_tasks(sim: Simulation, caplog, monkeypatch) -> None:
    def post_to_chat(record: logging.LogRecord) -> bool:
        time.sleep(0.25)
        return True

    monkeypatch.setattr(logging.getLogger("palm.tasks"), "filters", [post_to_chat])
    client = sim.client()
    client.enqueue_many("doomed.succeed", [{}] * MAX_LINES, delay=60, expires=1)
    sim.run(3)
    client.enqueue("doomed.succeed", {}).result(timeout=3)
    sim.run(2 * INTERVAL_S)
    *logged, summary = lines(caplog)
    assert logged and summary.startswith(f"{MAX_LINES - len(logged)} more tasks failed")


def test_log_handler_that_raises_stops_neither_worker_nor_client(sim: Simulation, caplog, monkeypatch, capsys) -> None:
    def post_to_chat(record: logging.LogRecord) -> bool:
        raise ConnectionError("the chat is down")

    caplog.set_level(logging.DEBUG, logger="palm.tasks")
    client = sim.client()
    with monkeypatch.context() as patch:
        for logger in "palm.tasks", "palm.server":
            patch.setattr(logging.getLogger(logger), "filters", [post_to_chat])
        client.enqueue("doomed.succeed", {}, delay=60, expires=1)
        with pytest.raises(palm.MessageFailed, match="wrong"):
            client.enqueue("doomed.succeed", {"wrong": 1}).result(timeout=3)
        with pytest.raises(palm.DeadlineExpired):
            client.enqueue("nobody.home", expires=1).result()
        sim.run(5)
        client.enqueue("doomed.succeed", {}).result(timeout=3)
    assert "the chat is down" in capsys.readouterr().err


HANGING = """
import logging, os, time, palm

class Chat(logging.Handler):
    def emit(self, record):
        while not os.path.exists({up!r}):
            time.sleep(0.05)

logging.getLogger("palm.tasks").addHandler(Chat())

class Shop(palm.RegisteredServer):
    def echo(self, number: int) -> int:
        return number
"""


def test_log_handler_that_hangs_does_not_stop_a_real_worker(tmp_path: Path) -> None:
    script, up, url = tmp_path / "shop.py", tmp_path / "up", f"sqlite:///{tmp_path}/journal.db"
    script.write_text(HANGING.format(up=str(up)))
    with forking_cluster() as real, palm.Client(journal=url) as client:
        worker = real.serve("--journal", url, script=str(script))
        for id in "first", "second":
            with pytest.raises(palm.MessageFailed):
                client.enqueue("shop.echo", [], id=id).result(timeout=30)
        assert client.enqueue("shop.echo", 7).result(timeout=30) == b"7"
        up.touch()
        worker.wait_for("task 'first' (shop.echo) failed")


@pytest.mark.parametrize("step", ["_apply", "_await_standbys"], ids=["rolled back", "reply lost"])
def test_failure_whose_commit_raises_has_one_line(sim: Simulation, caplog, monkeypatch, step: str) -> None:
    original = getattr(SimJournal, step)

    def break_connection(journal: SimJournal, argument: object) -> None:
        if journal._data.execute("SELECT 1 FROM palm_tasks WHERE state = 'failed'").fetchall():
            monkeypatch.undo()
            journal._check_reachable(is_lost=True)
        original(journal, argument)

    monkeypatch.setattr(SimJournal, step, break_connection)
    sim.client().enqueue("doomed.succeed", {"wrong": 1})
    sim.run(10)
    assert sim.journal.refusals == 1 and len(lines(caplog)) == 1


def test_debug_has_the_wait_since_the_task_was_due_and_its_duration(sim: Simulation, caplog) -> None:
    caplog.set_level(logging.DEBUG, logger="palm.tasks")
    client = sim.client()
    cancelled = client.enqueue("doomed.succeed", {"seconds": 8}, id="cancelled")
    task = client.enqueue("doomed.succeed", {"seconds": 2}, id="second", delay=5)
    sim.run(7.999)
    cancelled.cancel()
    task.result()
    sim.run(1)
    assert [re.sub(r"\d+\.\d+", lambda time: str(round(float(time[0]))), line) for line in lines(caplog)] == [
        "task 'cancelled' (doomed.succeed) started after waiting 0 s",
        "task 'second' (doomed.succeed) started after waiting 3 s",
        "task 'second' (doomed.succeed) succeeded in 2 s, after waiting 3 s",
    ]


@pytest.mark.parametrize(
    ("function", "payload"),
    [
        ("fail", {}),
        ("hang", {}),
        ("succeed", {"wrong": 1}),
        *[(function, payload) for function in ("in_child", "in_batch", "in_coroutine") for payload in (1, [])],
    ],
)
def test_error_record_names_its_task(sim: Simulation, caplog, function: str, payload: object) -> None:
    """The payloads that do not fit the type hints are refused."""
    sim.client().enqueue(f"doomed.{function}", payload, id="order#7")
    sim.run(5)
    errors = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert errors and {record.palm_task for record in errors} == {"order#7"}
    assert all(record.getMessage().partition("\n")[0].endswith(" (task 'order#7')") for record in errors)


def test_refused_call_is_still_left_to_its_caller(sim: Simulation, caplog) -> None:
    with pytest.raises(palm.MessageFailed):
        sim.client().call("doomed.succeed", {"wrong": 1})
    assert not lines(caplog, "palm.server")


def test_real_workers_log_every_failed_task_exactly_once(postgres_url: str, capsys) -> None:
    with forking_cluster() as real, palm.Client(journal=postgres_url, namespace="shop") as client:
        options = "--journal", postgres_url, "--namespace", "shop", "--json-logs"
        workers = [real.serve(*options, script=doomed.__file__) for _ in range(2)]

        def logged() -> list[dict]:
            events = [json.loads(line) for worker in workers for line in worker.output.splitlines()]
            return [event for event in events if event["logger"] == "palm.tasks"]

        causes = {"fail": "ConnectionError", "hang": "TimeoutError", "crash": "DeadLettered", "crash_once": "FateUn"}
        client.enqueue("doomed.succeed", {}, id="done").result()
        client.enqueue("doomed.succeed", {}, id="cancelled", delay=60).cancel()
        client.enqueue("doomed.answer", {}, id="answered")
        parent = client.enqueue("doomed.succeed", {}, id="-expired", delay=60, expires=1)
        client.enqueue("doomed.succeed", {}, id="child", after=parent)
        client.enqueue("doomed.succeed", {"wrong": 1}, id="refused")
        for function in causes:
            client.enqueue(f"doomed.{function}", {}, id=function)
        causes |= {"-expired": "DeadlineExpired", "child": "DependencyFailed", "refused": "wrong"}
        wait_until(lambda: len(logged()) >= len(causes), 120, lambda: str(logged()))
        for worker in workers:
            worker.process.send_signal(signal.SIGTERM)
            worker.wait()
        events = logged()
        assert {info.id for info in client.tasks("failed")} == {*causes, "cancelled", "answered"}
    assert sorted(event["task"] for event in events) == sorted(causes)
    for event in events:
        assert event["level"] == "WARNING" and causes[event["task"]] in event["message"]
        _, tasks, *command = shlex.split(event["message"].split("`")[-2])
        assert main([tasks, "--journal", postgres_url, *command]) == 0
        assert event["task"] in capsys.readouterr().out


CLIENT = """
import palm, time
with palm.Client(journal="sqlite:///journal.db") as client:
    parent = client.enqueue("nobody.home")
    client.enqueue_many("nobody.home", [b""] * {count}, after=parent)
    parent.cancel()
"""


def test_client_logs_the_failures_that_it_records_and_summarizes_at_exit(tmp_path: Path) -> None:
    command = [sys.executable, "-c", CLIENT.format(count=MAX_LINES + 5)]
    *failures, summary = forked.run(command, cwd=tmp_path, capture_output=True, text=True).stderr.splitlines()
    assert len(failures) == MAX_LINES and summary.startswith("5 more tasks failed")
