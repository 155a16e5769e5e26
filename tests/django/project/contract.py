"""Django's contract for task backends, with a real worker. `tests/django/test_django.py` runs this file."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path
from random import Random
from types import SimpleNamespace

import jobs
import psutil
import pytest
import redis
from asgiref.sync import async_to_sync
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.utils import timezone

import palm
import palm.django
from palm.django.journal import DjangoJournal
from palm.django.tasks_api import InvalidTask, exceptions

pytestmark = pytest.mark.django_db(transaction=True)


def until(condition):
    deadline = time.monotonic() + 90
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return value


def finished(result):
    until(lambda: result.refresh() or result.is_finished)
    return result


def runs(path):
    """Return the process of each run of `jobs.wait_for`."""
    file = Path(f"{path}.runs")
    return list(map(int, file.read_text().split())) if file.exists() else []


@contextmanager
def running_worker(log, *options, **task_options):
    command, variables = (
        [sys.executable, "manage.py", "palm_worker", *options],
        {"TASK_OPTIONS": json.dumps(task_options)},
    )
    with open(log, "w") as output:
        worker = subprocess.Popen(command, stdout=output, stderr=output, env=os.environ | variables)
    try:
        until(lambda: "serves at" in log.read_text() or worker.poll() is not None)
        assert worker.poll() is None, log.read_text()
        yield worker
    finally:
        worker.terminate()
        worker.wait()


@pytest.fixture(scope="module")
def worker(django_db_setup, django_db_blocker, tmp_path_factory):
    """A worker for all queues on PostgreSQL, and for the default queue on SQLite."""
    options = ["--queue-name", "default"] if connection.vendor == "sqlite" else []
    with running_worker(log := tmp_path_factory.mktemp("worker") / "log", *options) as process:
        yield log
    assert process.returncode == 0 and "secret" not in log.read_text()


@pytest.fixture
def client():
    with closing(palm.Client(journal=DjangoJournal("default").connection_string())) as client:
        yield client


def test_new_task_is_ready_and_is_announced():
    result = jobs.echo.using(priority=5).enqueue((1, b"a"), key={"b": None})
    assert (result.status, result.args, result.kwargs) == ("READY", [[1, "a"]], {"key": {"b": None}})
    stored = jobs.echo.get_result(result.id)
    assert (stored.task, stored.args, stored.kwargs, stored.backend) == (
        result.task,
        result.args,
        result.kwargs,
        "default",
    )
    assert (stored.attempts, stored.started_at, stored.errors) == (0, None, []) and len(result.id) < 64
    assert abs(stored.enqueued_at - result.enqueued_at) < timedelta(seconds=60)
    assert jobs.events.call(result.id) == [["Backend", "READY", False]]


def test_tasks_of_the_previous_test_are_flushed(client):
    assert client.tasks() == []


def test_mistakes_raise_the_exceptions_of_the_contract(client):
    with pytest.raises(exceptions.TaskResultMismatch):
        jobs.fail.get_result(jobs.echo.enqueue().id)
    for id in "missing", "", "\0", client.enqueue("mail.send").id:
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            jobs.echo.get_result(id)
    with pytest.raises(TypeError):
        jobs.echo.enqueue(timezone.now())
    with pytest.raises(InvalidTask, match="could not import"):
        jobs.renamed.enqueue()
    with pytest.raises(CommandError, match="did you mean 'default'"):
        call_command("palm_worker", "--queue-name=defualt")
    assert len(client.tasks()) == 2


@pytest.mark.parametrize("is_separate", [False, True])
def test_unique_task_absorbs_equal_calls_and_one_follows_each_commit(is_separate, settings, tmp_path):
    url = str(tmp_path / "journal.db") if is_separate else DjangoJournal("default").connection_string()
    if is_separate:
        settings.TASKS = {"default": {"BACKEND": "palm.django.Backend", "OPTIONS": {"JOURNAL": url}}}
    index = jobs.echo.using(unique="product-7", run_after=timezone.now() + timedelta(hours=1))
    first = index.enqueue(7, a=1, b=2)
    assert index.using(run_after=timezone.now() + timedelta(hours=2)).enqueue(7, b=2, a=1) == first
    assert index.enqueue(8, a=1, b=2).id != first.id
    with closing(palm.Client(journal=url)) as client:
        with transaction.atomic():
            assert index.enqueue(7, a=1, b=2).id == first.id
        assert len(client.tasks("waiting")) == 2
        if is_separate:  # a task in another database cannot be held, so it may end before the commit
            with transaction.atomic():
                assert index.enqueue(7, a=1, b=2).id == first.id and client.task(first.id).cancel()
        assert len(client.tasks("waiting")) == 2
    assert jobs.events.call(first.id) == [["Backend", "READY", False]]


@pytest.mark.parametrize("is_separate", [False, True])
def test_task_exists_only_if_its_transaction_commits(is_separate, settings, tmp_path):
    url = str(tmp_path / "journal.db") if is_separate else DjangoJournal("default").connection_string()
    if is_separate:
        settings.TASKS = {"default": {"BACKEND": "palm.django.Backend", "OPTIONS": {"JOURNAL": url}}}
    with closing(palm.Client(journal=url)) as client:
        assert client.tasks() == []
        with transaction.atomic():
            kept = jobs.echo.enqueue()
            with transaction.atomic():
                jobs.echo.enqueue()
                transaction.set_rollback(True)
            assert client.tasks() == []
        assert [task.id for task in client.tasks()] == [kept.id]


@pytest.mark.parametrize("options", [{"JORNAL": "j.db"}, {"DATABASE": "missing"}, {"KEEP": "a week"}])
def test_system_check_reports_a_wrong_option(options, settings):
    assert checks.run_checks() == []
    settings.TASKS = {"default": {"BACKEND": "palm.django.Backend", "OPTIONS": options}}
    assert [error.id for error in checks.run_checks()] == ["palm.E001"]


def test_crashes_and_restarts_lose_no_task(tmp_path):
    log, pid = tmp_path / "log", tmp_path / "pid"
    with running_worker(log, "--queue-name", "default", "--workers", "1"):
        hung = jobs.hang_once.enqueue(str(pid))
        until(pid.exists)
        os.kill(psutil.Process(int(pid.read_text())).ppid(), signal.SIGKILL)  # the worker, whose child runs the task
        assert finished(hung).return_value == 2 and len(set(hung.worker_ids)) == 2
        assert hung.started_at.timestamp() < pid.stat().st_mtime + 0.1  # file times are coarse
    with running_worker(log, "--queue-name", "default"):
        before = finished(jobs.describe.enqueue()).worker_ids
        registry = re.search(r"registry (\S+),", log.read_text())[1]
        subprocess.run([sys.executable, "-m", "palm", "restart", "django", "--etcd", registry], check=True)
        assert finished(jobs.describe.enqueue()).worker_ids != before
    with running_worker(log, "--queue-name", "default", "--drain", "0.1"):
        interrupted = jobs.hang_once.enqueue(str(pid := tmp_path / "interrupted"))
        until(pid.exists)
    with running_worker(log, "--queue-name", "default"):
        assert finished(interrupted).return_value == interrupted.attempts == 2


def test_neighbours_run_once_beside_timeouts_cancellations_and_a_held_gil_and_outlast_crashes(client, tmp_path):
    go, late, once = (str(tmp_path / name) for name in ("go", "late", "once"))
    options = "--queue-name", "default", "--concurrency", "4"
    with running_worker(tmp_path / "first", *options):
        neighbour, cancelled = jobs.wait.enqueue(go), jobs.wait.enqueue(go)
        until(lambda: len(runs(go)) == 2)
        client.task(cancelled.id).cancel()
        assert finished(jobs.wait_briefly.enqueue(late)).errors[0].exception_class is TimeoutError
        holder = jobs.hold_gil.enqueue(12)  # another worker takes over after 5 to 9 s without a heartbeat
        until(lambda: holder.refresh() or holder.started_at)
        with running_worker(tmp_path / "second", *options):
            assert (finished(holder).status, holder.attempts) == ("SUCCESSFUL", 1)
        Path(go).touch()
        assert runs(go) == [finished(neighbour).return_value] * 2

        unrepeatable = jobs.wait_once.enqueue(once)
        until(lambda: runs(once))
        assert finished(jobs.fail.enqueue("crash")).errors[-1].exception_class is palm.DeadLettered
        Path(once).touch()
        assert finished(unrepeatable).status == "SUCCESSFUL" and len(runs(once)) == 1
        assert finished(jobs.echo.enqueue()).status == "SUCCESSFUL"


def test_default_timeout_and_schedule_follow_the_settings_through_deploys_and_crashes(client, tmp_path):
    def firings():
        return sorted(task.id for task in client.tasks(limit=1000) if task.id.startswith("tick@"))

    path, schedules = str(tmp_path / "go"), {"tick": {"task": "jobs.echo", "cron": "* * * * * *", "args": [7]}}
    with running_worker(tmp_path / "log", "--queue-name=default", "--concurrency=3", TIMEOUT=2, SCHEDULES=schedules):
        unlimited = jobs.wait_without_limit.enqueue(path)
        until(lambda: runs(path))
        assert finished(jobs.wait.enqueue(path)).errors[0].exception_class is TimeoutError
        Path(path).touch()
        assert finished(unlimited).status == "SUCCESSFUL"
        assert finished(jobs.echo.get_result(until(firings)[0])).return_value == [[7], {}]
    before = firings()
    with running_worker(tmp_path / "log", "--queue-name=default"):
        until(lambda: not client.schedules())
    assert firings() == before


def test_values_and_signals_of_a_successful_task(worker):
    result = finished(jobs.echo.enqueue("é\0", 2**70, 1.0, key=[None]))
    assert (result.status, result.return_value) == ("SUCCESSFUL", [["é\0", 2**70, 1.0], {"key": [None]}])
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert finished(jobs.echo.enqueue()).return_value is None and (result.attempts, result.errors) == (1, [])
    events = finished(jobs.events.enqueue(result.id)).return_value
    assert events == [["Backend", "RUNNING", False], ["Backend", "SUCCESSFUL", False]]


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        *[("chain", jobs.OutOfStock), ("group", ExceptionGroup), ("exit", SystemExit), ("result", TypeError)],
        *[("interrupt", KeyboardInterrupt), ("signal", KeyboardInterrupt), ("raise_signal", KeyboardInterrupt)],
        ("imported kill", KeyboardInterrupt),
    ],
)
def test_failed_task_has_its_exception_class_and_traceback(worker, how, expected):
    result = finished(jobs.fail.enqueue(how))
    [error] = result.errors
    assert (result.status, error.exception_class) == ("FAILED", expected)
    assert "Traceback" in error.traceback and "exception class" not in error.traceback
    assert finished(jobs.events.enqueue(result.id)).return_value[1] == ["Backend", "FAILED", True]


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        *((how, transaction.TransactionManagementError) for how in ("atomic", "BEGIN", "no autocommit")),
        ("atomic, then raise", jobs.OutOfStock),
    ],
)
def test_task_that_leaves_a_transaction_open_fails_and_does_not_affect_the_next(worker, client, how, expected):
    result = finished(jobs.fail.enqueue(how))
    assert [error.exception_class for error in result.errors] == [expected] and len(client.tasks()) == 1
    assert finished(jobs.events.enqueue(result.id)).return_value[1] == ["Backend", "FAILED", True]
    assert finished(jobs.query.enqueue()).return_value == 1


def test_task_that_only_reads_without_autocommit_succeeds(worker):
    assert finished(jobs.query.enqueue(autocommit=False)).return_value == 1


def test_retries_are_attempts_and_only_the_last_one_finishes_the_task(worker):
    result = finished(jobs.flaky.enqueue())
    assert (result.return_value, result.attempts) == (2, 3) and result.started_at < result.last_attempted_at
    assert [error.exception_class for error in result.errors] == [palm.Retry] * 2
    [first_start], *_ = finished(jobs.events.enqueue(f"{result.id}/start")).return_value
    assert result.started_at.isoformat() == first_start
    events = finished(jobs.events.enqueue(result.id)).return_value
    assert [status for _, status, _ in events] == ["RUNNING"] * 3 + ["SUCCESSFUL"]


@pytest.mark.parametrize(
    ("errors", "status", "attempts"),
    [(["connection"] * 2, "SUCCESSFUL", 3), (["connection"] * 3, "FAILED", 3), (["connection", "stock"], "FAILED", 2)],
)
def test_declared_retries_repeat_only_the_named_exceptions(worker, errors, status, attempts):
    result = finished(jobs.charge.enqueue(errors))
    assert (result.status, result.attempts, len(result.errors)) == (status, attempts, len(errors))
    assert result.errors[0].exception_class is ConnectionResetError
    events = finished(jobs.events.enqueue(result.id)).return_value
    assert [status for _, status, _ in events] == ["RUNNING"] * attempts + [status]


def test_timeout_kills_the_process_of_its_task_but_not_the_shared_one(worker, tmp_path):
    shared, is_main_thread = finished(jobs.process.enqueue()).return_value
    result = finished(jobs.wait_briefly.enqueue(path := str(tmp_path / "never")))
    [error] = result.errors
    assert error.exception_class is TimeoutError and "jobs.wait_briefly ran longer" in error.traceback
    until(lambda: not any(map(psutil.pid_exists, runs(path))))
    assert finished(jobs.process.enqueue()).return_value == [shared, True] and is_main_thread
    assert worker.read_text().count("logged once") == 2
    until(lambda: f"id={result.id} path=jobs.wait_briefly state=FAILED" in worker.read_text())  # from `task_finished`


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite runs statements in the task's process")
@pytest.mark.parametrize("how", ["thread", "no autocommit"])
def test_killing_a_task_aborts_its_running_statement(worker, client, how):
    """Cancelling kills the process as a timeout does, but only once the statement is known to be running."""
    waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(1)")
        try:
            result = jobs.execute.enqueue("SELECT pg_advisory_xact_lock(1)", how)
            until(lambda: cursor.execute(waiting).fetchone())
            client.task(result.id).cancel()
            until(lambda: cursor.execute(waiting).fetchone() is None)
        finally:
            cursor.execute("SELECT pg_advisory_unlock(1)")


def test_rate_and_pause_apply_to_one_name(worker, client):
    (table := client._tasks.table).pause("jobs.describe")
    with transaction.atomic():
        paused, limited = jobs.describe.enqueue(), [jobs.limited.enqueue() for _ in range(4)]
    starts = [finished(result).last_attempted_at for result in limited]
    assert starts[-1] - starts[0] > timedelta(seconds=0.59) and jobs.describe.get_result(paused.id).status == "READY"
    table.resume("jobs.describe")
    assert finished(paused).status == "SUCCESSFUL"


def test_key_after_and_expires_order_tasks(worker, tmp_path):
    later = timezone.now() + timedelta(seconds=0.5)
    with transaction.atomic():
        first = jobs.describe.using(key=7, run_after=later).enqueue()
        second = jobs.describe.using(key="7", priority=9).enqueue()
        third = jobs.describe.using(after=[second]).enqueue()
        orphan = jobs.echo.using(after=jobs.fail.enqueue("chain")).enqueue()
    expired = jobs.echo.using(key=7, expires=timedelta(0)).enqueue()
    starts = [finished(result).return_value[-1] for result in (first, second, third)]
    assert starts == sorted(starts)
    assert finished(orphan).errors[0].exception_class is palm.DependencyFailed
    assert finished(expired).errors[0].exception_class is palm.DeadlineExpired
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        jobs.echo.using(after="missing").enqueue()


def test_progress_is_shown_while_a_task_runs_and_is_its_checkpoint(worker, client, tmp_path):
    result = jobs.export.using(key="tenant", limit=2).enqueue(20_000, str(tmp_path / "go"))
    until(lambda: client.task(result.id).info().progress == {"rows": 20_000})
    assert client.task(result.id).info().limit == 2
    (tmp_path / "go").touch()
    assert finished(result).return_value == {"rows": 20_000}


def generate_steps(rng, depth):
    def generate_step():
        is_write = not depth or rng.random() < 0.5
        return "write" if is_write else [rng.choice(["commit", "roll back"]), *generate_steps(rng, depth - 1)]

    return [generate_step() for _ in range(rng.randint(1, 3))]


def test_checkpoint_is_the_last_value_that_was_not_rolled_back(worker):
    for result in [jobs.write_in_blocks.enqueue(generate_steps(Random(seed), 3)) for seed in range(12)]:
        assert finished(result).status == "SUCCESSFUL", (result.args, result.errors[-1].traceback)
        assert [error.exception_class for error in result.errors] == [palm.Retry], result.errors[0].traceback


@pytest.mark.skipif(connection.vendor == "sqlite", reason="the task's transaction holds the only write lock")
def test_view_sees_progress_before_its_transaction_commits(worker, tmp_path):
    result = jobs.report_in_a_transaction.enqueue(str(tmp_path / "go"))
    until(lambda: palm.django.get_progress(result) == 1_000)
    (tmp_path / "go").touch()
    assert finished(result).return_value == 1 and palm.django.get_progress(result.id) == 1_000


def test_snooze_is_no_attempt(worker):
    result = finished(jobs.snooze.enqueue(3))
    assert (result.return_value, result.attempts, result.errors) == (1, 1, [])


def test_task_runs_after_a_cancellation_or_is_skipped(worker):
    with transaction.atomic():
        good, bad = jobs.echo.enqueue(), jobs.echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue()
        skipped, refund = (jobs.snooze.using(after=[parent], when="failed").enqueue(0) for parent in (good, bad))
    assert (finished(skipped).status, skipped.return_value, skipped.attempts) == ("SUCCESSFUL", None, 0)
    assert palm.django.cancel(bad.id) and finished(refund).return_value == 1


def test_cancellation_in_a_transaction_waits_for_the_commit(worker, monkeypatch):
    result = jobs.echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue()
    monkeypatch.setattr("palm.django.control.isolation", SimpleNamespace(is_testing=lambda: False))
    for is_rolled_back in True, False:
        with transaction.atomic():
            assert palm.django.cancel(result) and not (result.refresh() or result.is_finished)
            transaction.set_rollback(is_rolled_back)
    assert finished(result).errors[0].exception_class is palm.JobCancelled


def test_task_that_the_worker_does_not_have_yet_waits(worker, client, monkeypatch):
    monkeypatch.setattr(jobs.plain, "__qualname__", "added_later")
    monkeypatch.setattr(jobs, "added_later", jobs.renamed, raising=False)
    result = jobs.renamed.enqueue()
    until(lambda: client.task(result.id).info().tries)
    result.refresh()
    assert not result.is_finished and result.errors == []


def test_context_priorities_and_run_after(worker):
    run_after = timezone.now() + timedelta(seconds=0.5)
    with transaction.atomic():
        delayed = jobs.describe.using(run_after=run_after).enqueue()
        low, high = (jobs.describe.using(priority=priority).enqueue() for priority in (-100, 100))
    *context, started_at = finished(high).return_value
    assert context == [1, high.id, "RUNNING", 100, high.worker_ids]
    assert started_at < finished(low).return_value[-1]
    assert finished(delayed).return_value[-1] >= run_after.timestamp()
    assert jobs.describe.get_result(delayed.id).task.run_after == run_after


def test_worker_runs_only_its_queues(worker):
    mail = jobs.echo.using(queue_name="bulk mail").enqueue()
    finished(jobs.echo.enqueue())
    if connection.vendor == "sqlite":
        assert jobs.echo.get_result(mail.id).status == "READY"
    else:
        assert finished(mail).status == "SUCCESSFUL"
    assert jobs.echo.get_result(mail.id).task.queue_name == "bulk mail"


def test_cancelled_try_is_an_attempt_also_after_a_replay(worker, client, tmp_path):
    result = jobs.wait.enqueue(str(go := tmp_path / "go"))
    until(lambda: runs(go))
    running = jobs.wait.get_result(result.id)
    client.task(result.id).cancel()
    go.touch()
    assert (finished(result).attempts, result.worker_ids) == (1, running.worker_ids)
    client.task(result.id).replay()
    assert (finished(result).status, result.attempts, result.started_at) == ("SUCCESSFUL", 2, running.started_at)
    assert [error.exception_class for error in result.errors] == [palm.JobCancelled]


def test_cancelled_task_has_failed_and_a_schedule_runs_a_task(worker, client):
    result = jobs.echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue()
    client.task(result.id).cancel()
    assert finished(result).errors[0].exception_class is palm.JobCancelled and result.attempts == 0
    schedule = client.every("* * * * * *", "django.run", {"task": "jobs.echo", "args": [7]}, name="echo")
    until(lambda: client.schedules() != [schedule])
    client.unschedule("echo")
    assert finished(jobs.echo.get_result(schedule.next_task_id)).return_value == [[7], {}]


def test_tasks_share_one_connection_to_the_redis_cache(worker):
    def connections_so_far():
        return server.info()["total_connections_received"]

    with redis.from_url(os.environ["REDIS_URL"]) as server:
        before = connections_so_far()
        for number in 1, 3, 5:
            assert finished(jobs.count.enqueue()).return_value == number
            assert finished(async_to_sync(jobs.acount.aenqueue)()).return_value == number + 1
        assert connections_so_far() == before + 1


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no server that could drop a connection")
def test_persistent_connection_is_reused_and_is_replaced_after_it_was_dropped(worker):
    first = finished(jobs.session.enqueue()).return_value
    assert finished(jobs.session.enqueue()).return_value == first
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s, 60000)", [first])
    assert finished(jobs.session.enqueue()).return_value != first
