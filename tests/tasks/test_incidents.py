"""An operator lists, replays or deletes exactly the failures of one incident."""

from __future__ import annotations

import asyncio
import json
import random
import re
import shlex
import time
from collections.abc import Iterator
from contextlib import closing
from copy import copy
from pathlib import Path

import pytest

from palm.cli.main import main
from palm.cli.output import format_time
from palm.errors import HandlerFailed, JobCancelled, PalmError
from palm.gateway.alerts import alerts
from palm.gateway.journal_watch import JournalWatch
from palm.journal.urls import open_journal
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation
from palm.tasks.records import decode_error, encode_error
from palm.tasks.requests import NewTask, request_for
from palm.tasks.table import TaskTable

TEXTS = "HTTP 503", "100% full", "no_host", "no host", 'it\'s "año"', "C:\\temp", "two\nlines"


@pytest.fixture(params=["sqlite", "postgresql"])
def table(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch, caplog) -> Iterator[TaskTable]:
    caplog.set_level("ERROR", "palm.tasks")  # these failures would use up the lines that later tests expect
    url = f"sqlite:///{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")
    monkeypatch.setenv("PALM_JOURNAL", url)
    with closing(open_journal(url)) as journal:
        yield TaskTable(journal, "palm")


def raised(text: str, *, is_answer: bool = False) -> PalmError:
    """The traceback and the instance's id contain texts that a filter must not find there."""
    error = HandlerFailed(kind="OSError", text=text, remote_traceback=" ".join(TEXTS), instance="a503f")
    fields = {"status": 402, "details": None, "_classes": ""} if is_answer else {}
    return decode_error(json.dumps(json.loads(encode_error(error)) | fields))


def add_failed(table: TaskTable, id: str, route: str, error: PalmError, ago_s: float = 0) -> None:
    table.add(request_for(route), [NewTask(id, "-", b"")])
    [number] = table.look_up(id, "number")
    with table.transaction() as tx:
        tx.now -= ago_s
        tx.fail({number: error})


def ids(table: TaskTable, state: str | None = None) -> set[str]:
    return {info.id for info in table.latest(state)}


@pytest.mark.model
def test_filters_select_the_same_tasks_to_list_replay_and_delete(table: TaskTable, capsys, monkeypatch) -> None:
    monkeypatch.setattr("palm.tasks.table.MAX_SWEEP_TASKS", 3)
    rng, an_hour_ago = random.Random(0), time.time() - 3600

    def run(*words: str):
        assert main(["tasks", *words, *filters, "--json", "--namespace", table.namespace]) == 0
        return json.loads(capsys.readouterr().out)

    for example, wanted in enumerate(["503", "OSError", *TEXTS, *[""] * 6]):
        table.namespace, expected = f"example{example}", []
        since = rng.choice(["", "", "1h", "60m", "3600", str(an_hour_ago), format_time(an_hour_ago)])
        server, only_faults = rng.choice(["", "mail"]), not (since or wanted) or rng.random() < 0.5
        options = {"since": since, "error": wanted, "server": server}
        filters = [f"--{option}={value}" for option, value in options.items() if value]
        filters += ["--no-application-errors"] * only_faults
        add_failed(table, "cancelled", "mail.send", JobCancelled(wanted))
        for number, text in enumerate(TEXTS * 2):
            is_old, is_answer, is_other = (rng.random() < 0.25 for _ in range(3))
            route = "bank.pay" if is_other else "mail.send"
            add_failed(table, str(number), route, raised(text, is_answer=is_answer), 7200 * is_old)
            is_excluded = (since and is_old) or (only_faults and is_answer) or (server and is_other)
            if wanted in f"OSError: {text}" and not is_excluded:
                expected.insert(0, str(number))
        others = ids(table) - set(expected)
        assert [task["id"] for task in run("ls")] == expected
        assert [task["id"] for task in run("ls", "--state", "failed", "--limit", "2")] == expected[:2]
        action = ["delete --failed", "replay --all", "replay --all --resume"][example % 3]
        assert next(iter(run(*action.split()).values())) == len(expected)
        assert ids(table, "failed") == others
        assert ids(table, "waiting") == set(expected if "replay" in action else [])


@pytest.mark.parametrize("server", ["mail", "-mail"])
def test_advised_command_replays_only_what_its_alert_counts(table: TaskTable, server: str, capsys, monkeypatch) -> None:
    def follow_advice(title: str) -> None:
        view = asyncio.run(JournalWatch(copy(own)).view())
        [alert] = [one for one in alerts(observation, totals, [], 0, view) if one.title == title]
        [command] = re.findall("`palm (tasks replay[^`]*)`", alert.advice)
        assert main(shlex.split(command)) == 0

    monkeypatch.setattr("palm.gateway.journal_watch.WAIT_S", 60)
    observation, totals = Observation([], {}), ClusterTotals()
    totals.record(observation, 0)
    own = TaskTable(table.journal, "staging")
    add_failed(table, "other namespace", f"{server}.send", raised("down"))
    add_failed(own, "counted", f"{server}.send", raised("down"))
    add_failed(own, "declined", f"{server}.send", raised("declined", is_answer=True))
    add_failed(own, "payout", "bank.pay", raised("down"))
    for parent in "counted", "declined":
        own.add(request_for("shop.ship", after=[parent]), [NewTask(f"after {parent}", "-", b"")])
    follow_advice(f"1 failed task of {server}")
    assert ids(own, "waiting") == {"counted"} and not ids(table, "waiting")
    assert "leave out 1 that failed because of these" in capsys.readouterr().err
    follow_advice("2 failed tasks of shop")
    assert ids(own, "waiting") == {"counted", "after counted"} and own.info("after counted").is_blocked
    assert "1 left out that would fail again at once" in capsys.readouterr().err
    view = asyncio.run(JournalWatch(copy(own)).view())
    [advice] = [one.advice for one in alerts(observation, totals, [], 0, view) if one.title == "1 failed task of shop"]
    assert "replay" not in advice and "would fail again" in advice


def test_unclear_commands_change_nothing(table: TaskTable) -> None:
    def exit_code(line: str) -> object:
        try:
            return main(["tasks", *shlex.split(line)])
        except SystemExit as stop:
            return stop.code

    add_failed(table, "a", "mail.send", raised("down"))
    for rest in "", "a --failed", "a --since 1h", "--server mail", "--failed --error ''", "--failed --since soon":
        assert exit_code(f"delete {rest}") == 2
    assert exit_code("delete --failed --function ''") == exit_code("delete --failed --server ''") == 2
    assert exit_code("replay a --error other") == exit_code("delete a --namespace other") == 1
    assert (
        exit_code("replay --all --server bank")
        == exit_code("replay --all --namespace other")
        == exit_code("ls --namespace other")
        == 0
    )
    assert ids(table, "failed") == {"a"}
    assert exit_code("delete --namespace palm a") == 0 and not ids(table)
