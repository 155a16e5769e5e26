"""`palm why` and `palm cancel` with the jobs of another process."""

from __future__ import annotations

import json
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from palm import Client
from palm.cli.main import main
from palm.errors import HandlerFailed, JobCancelled
from palm.journal.urls import open_journal
from palm.tasks.table import TaskTable
from tests.support.cluster import Cluster, wait_until
from tests.tasks.test_awaited_retries import add


@pytest.fixture(autouse=True)
def own_machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the instances of concurrent tests, because `palm why` lists any on this machine that is not ready."""
    with tempfile.TemporaryDirectory() as folder:  # `tmp_path` is too long for a socket
        monkeypatch.setenv("TMPDIR", folder)
        yield


def test_why_explains_the_waiting_jobs_of_all_clients(letters: Cluster) -> None:
    """Covers a missing server, a slow function, a caller that takes no results, and a job that is making progress."""

    def are_all_listed() -> bool:
        still_s = {running.job.route: running.job.still_s for running in client.running_jobs()}
        # A job is listed 5 s after it was opened, and counts as stalled 5 s after it began, which is a little later.
        return len(still_s) == 4 and all(still_s[route] > 0 for route in ("letters.doze", "letters.shout"))

    with Client(letters.endpoint, name="nightly") as client:
        slow = client.map([b"60"], "letters.doze")
        absent = client.map([b"x"], ["elsewhere.echo", "letters.echo"])
        waits = [threading.Thread(target=next, args=(one, None), daemon=True) for one in (slow, absent)]
        for thread in waits:
            thread.start()
        going = client.map(iter(lambda: time.sleep(0.2) or b"x", b""), "letters.echo")
        waits.append(threading.Thread(target=list, args=(going,), daemon=True))
        waits[-1].start()
        unread = client.map((b"%d" % number for number in range(100_000)), "letters.shout")
        next(unread)
        wait_until(are_all_listed, 30, lambda: f"there are only {client.running_jobs()}", every_s=1)
        found = {entry["route"]: entry for entry in json.loads(letters.palm("why", "--json").stdout)}
        assert len(found) == 4 and all(found[route]["still_s"] > 0 for route in ("letters.doze", "letters.shout"))
        missing = found["elsewhere.echo -> letters.echo"]
        assert missing["waits"] == "no live instance of elsewhere" and missing["client"] == "nightly"
        assert "busy in doze" in found["letters.doze"]["waits"]
        assert found["letters.shout"]["waits"].endswith("results are ready, but the caller is not reading them")
        steady = found["letters.echo"]
        assert steady["waits"] == "it goes on" and steady["ran_s"] >= 5 and 0 < steady["ended"] <= steady["sent"]
        text = letters.palm("why", missing["job"]).stdout.decode()
        assert text.endswith(" s: 0 of 1 messages ended\n    no live instance of elsewhere\n") and "shout" not in text
        assert letters.palm("cancel", found["letters.shout"]["job"]).stdout.endswith(b" to letters.shout\n")
        with pytest.raises(JobCancelled):
            list(unread)
        unknown = letters.palm("cancel", "nobody/1")
        assert unknown.returncode == 1 and b"no running job matches 'nobody/1'" in unknown.stderr
        for job in (slow, absent, going, unread):
            job.close()
    assert json.loads(letters.palm("why", "--json").stdout) == []


def test_why_gives_the_error_of_tasks_that_await_a_retry(letters: Cluster, tmp_path, capsys) -> None:
    with closing(open_journal(f"sqlite:///{tmp_path}/journal.db")) as journal:
        add(TaskTable(journal, "palm"), 3, delay=3600, failed_tries=1)
    assert main(["why", "tasks", "--etcd", letters.endpoint, "--journal", journal.url]) == 0
    assert "3 tasks of crm.sync await a retry, most recently after KeyError" in capsys.readouterr().out


def test_why_mentions_failed_tasks_without_a_job(letters: Cluster, tmp_path, capsys) -> None:
    options = "--journal", f"sqlite:///{tmp_path}/journal.db", "--namespace", "failed"
    letters.serve(*options)
    with Client(letters.endpoint, journal=options[1], namespace="failed") as client, pytest.raises(HandlerFailed):
        client.enqueue("letters.fail", "x").result(timeout=60)
    assert main(["why", "--etcd", letters.endpoint, *options]) == 0
    out, errors = capsys.readouterr()
    assert "tasks of letters: 0 waiting, 0 delayed, 0 running, 1 failed" in out and "no connected" not in errors
    assert "`palm tasks errors --server letters --namespace failed`" in out
