"""Which of a real worker's processes import a project's code, and what happens if only one of them can."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import palm
from tests.conformance.test_journal_connection_limits import LimitedDatabase

pytest.importorskip("django")

SETTINGS = """
import django
SECRET_KEY, INSTALLED_APPS = "x", ["palm.django", *["django_tasks"] * (django.VERSION < (6,))]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
OPTIONS = {"JOURNAL": "journal.db"}
TASKS = {"default": {"BACKEND": "palm.django.Backend", "OPTIONS": OPTIONS}}
"""
JOBS = """
import os, time
from palm.django import task
from palm.django.tasks_api import signals
print(os.getpid(), file=open("importers", "a"), flush=True)
def on_finished(task_result, **ignored):
    print(task_result.id, task_result.status, file=open("finished", "a"), flush=True)
signals.task_finished.connect(on_finished)
@task
def pid():
    return os.getpid()
@task
def wait():
    while not os.path.exists("go"):
        time.sleep(0.05)
@task(timeout=0.2)
def hang():
    time.sleep(600)
@task(timeout=60)
def timed_pid():
    return os.getpid()
@task(retries=1, backoff=0.01, takes_context=True)
def flaky(context):
    return 1 / (context.attempt - 1)
"""
ONLY_ONCE = """
import fcntl
LOCK = open("lock", "w")
fcntl.flock(LOCK, fcntl.LOCK_EX | fcntl.LOCK_NB)
"""
QUERIES = """
import psycopg
from django.db import connection
from palm.django import task
@task
def orm():
    connection.cursor().execute("SELECT 1")
@task(retries=3, backoff=0.2)
def driver():
    psycopg.connect(**connection.get_connection_params()).close()
"""
ANSWERS = """
import palm
from palm.django import task
class SoldOut(palm.ApplicationError):
    status = 409
@task(retries=2, backoff=0.01)
def general():
    raise SoldOut("sold out", details=[1])
@task(retries=2, backoff=0.01, retry_on=SoldOut)
def listed():
    raise SoldOut("sold out", details=[1])
"""


class Project:
    def __init__(self, folder: Path, exits: ExitStack) -> None:
        self.folder, self._exits = folder, exits
        self.client = exits.enter_context(closing(palm.Client(journal=str(folder / "journal.db"))))

    def start(self, *options: str, settings: str = "", **modules: str) -> subprocess.Popen:
        for name, text in {"settings": SETTINGS + settings, "jobs": JOBS, **modules}.items():
            (self.folder / f"{name}.py").write_text(text)
        command = [sys.executable, "-m", "django", "palm_worker", "--settings=settings", *options]
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PALM_")}
        with open(self.folder / "log", "w") as log:
            worker = subprocess.Popen(command, cwd=self.folder, env=variables, stdout=log, stderr=log)
        self._exits.enter_context(worker)
        self._exits.callback(worker.terminate)
        self._exits.callback((self.folder / "go").touch)
        return worker

    def enqueue(self, name: str) -> palm.Task:
        return self.client.enqueue("django.run", {"task": name})

    def run(self, name: str) -> object:
        return json.loads(self.enqueue(name).result(timeout=120))

    def read(self, name: str) -> str:
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while not condition():
            assert time.monotonic() < deadline, self.read("log")
            time.sleep(0.05)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with ExitStack() as exits:
        yield Project(tmp_path, exits)


@pytest.mark.long
@pytest.mark.parametrize(("name", "limit", "max_age_s"), [("orm", 2, 0), ("orm", 2, 600), ("driver", 3, 0)])
def test_task_gets_the_connection_of_its_workers_listener(project: Project, postgres_url, name, limit, max_age_s):
    """Without a limit, the worker and its child would use two connections each."""
    database = LimitedDatabase(postgres_url, "role")
    database.set_limit(limit)
    url = urlsplit(database.url)
    login = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
    settings = f"""
DATABASES["default"] = dict({login}, ENGINE="django.db.backends.postgresql", CONN_MAX_AGE={max_age_s})
OPTIONS["JOURNAL"] = {database.url!r}
"""
    project.start(settings=settings, queries=QUERIES)
    project.until(lambda: True in database.which_sessions_listen())
    with closing(palm.Client(journal=postgres_url)) as client:
        for task in client.enqueue_many("django.run", [{"task": f"queries.{name}"}] * 3):
            task.result(timeout=60)
    assert "Raise the role's CONNECTION LIMIT" in project.read("log")


@pytest.mark.long
def test_dispatcher_imports_no_task_for_checks_schedules_or_signals(project: Project) -> None:
    settings = """
ROOT_URLCONF = "urls"
OPTIONS["SCHEDULES"] = {name: {"task": f"{name}.pid", "cron": "* * * * * *"} for name in ("crashes", "gone", "jobs")}
"""
    worker = project.start(settings=settings, urls="import jobs\nurlpatterns = []", crashes="import os\nos._exit(1)")
    hung = project.enqueue("jobs.hang")
    project.until(lambda: f"{hung.id} FAILED" in project.read("finished") and "jobs@" in project.read("finished"))
    project.until(lambda: "schedule 'gone' does not fire" in project.read("log"))
    assert str(worker.pid) not in project.read("importers").split()


@pytest.mark.long
def test_project_that_cannot_start_twice_runs_its_tasks_in_the_worker_and_warns(project: Project) -> None:
    worker = project.start(settings=ONLY_ONCE)
    assert [project.run(f"jobs.{name}") for name in ("pid", "timed_pid", "flaky")] == [worker.pid, worker.pid, 1]
    assert "runs its tasks in its own process" in project.read("log")
    worker.terminate()
    assert worker.wait() == 0


@pytest.mark.long
def test_start_up_that_waits_for_its_own_lock_also_gets_a_worker(project: Project) -> None:
    worker = project.start("--concurrency=2", settings=ONLY_ONCE.replace(" | fcntl.LOCK_NB", ""))
    project.enqueue("jobs.wait")
    assert project.run("jobs.pid") == worker.pid


@pytest.mark.long
def test_worker_refuses_a_project_whose_urls_fail_the_checks(project: Project) -> None:
    worker = project.start(settings='ROOT_URLCONF = "urls"', urls="urlpatterns = [7]")
    assert worker.wait(120) and "urls.E004" in project.read("log") and "in its own process" not in project.read("log")


@pytest.mark.long
@pytest.mark.parametrize("start_up", ["", ONLY_ONCE], ids=["in a child", "in the worker"])
def test_worker_refuses_a_project_that_fails_a_check_without_a_tag(project: Project, start_up: str) -> None:
    check = 'from django.core import checks\nchecks.register(lambda **_: [checks.Error("no key", id="shop.E001")])\n'
    task, worker = project.enqueue("jobs.pid"), project.start(settings=check + start_up)
    assert worker.wait(120) and "shop.E001" in project.read("log") and task.state == "waiting"


@pytest.mark.long
def test_views_that_are_slow_to_import_cost_no_timeouts(project: Project) -> None:
    """The views load only once the time for a child's start has run out."""
    settings = """
ROOT_URLCONF = "urls"
import palm.runtime.children.pool as pool
pool.START_TIMEOUT_FACTOR = 0
"""
    urls = "import os, time\nwhile not os.path.exists('imported'): time.sleep(0.05)\nurlpatterns = []"
    worker = project.start(settings=settings, urls=urls)
    project.until(lambda: "is still starting" in project.read("log"))
    (project.folder / "imported").touch()
    assert project.run("jobs.timed_pid") != worker.pid and "in its own process" not in project.read("log")


@pytest.mark.long
@pytest.mark.parametrize("start_up", ["", ONLY_ONCE], ids=["in a child", "in the worker"])
def test_module_that_needs_the_main_thread_loads_with_concurrency(project: Project, start_up: str) -> None:
    project.start(
        "--concurrency=2", settings=start_up, handles="import signal\nsignal.signal(signal.SIGUSR2, print)" + JOBS
    )
    waiting = project.enqueue("jobs.wait")
    project.until(lambda: waiting.state == "running")
    assert project.run("handles.pid") and project.run("handles.timed_pid")


@pytest.mark.long
def test_progress_from_a_thread_without_a_task_is_reported_as_lost(project: Project) -> None:
    upload = """
from concurrent.futures import ThreadPoolExecutor
from palm.django import set_progress, task
@task
def run():
    list(ThreadPoolExecutor(1).map(set_progress, range(3)))
"""
    project.start(upload=upload)
    project.run("upload.run")
    assert project.read("log").count("the progress is not stored") == 1


@pytest.mark.long
def test_module_that_only_one_process_can_import_runs_all_its_tasks(project: Project) -> None:
    project.start("--concurrency=3", exclusive=ONLY_ONCE + JOBS)
    waiting = project.enqueue("jobs.wait")
    project.until(lambda: waiting.state == "running")
    assert len({project.run(f"exclusive.{name}") for name in ("pid", "timed_pid", "pid")}) == 1
    assert waiting.info().attempts == 1


@pytest.mark.long
def test_import_that_hangs_or_crashes_holds_up_no_other_task(project: Project) -> None:
    project.start(hangs="import time\ntime.sleep(600)", crashes="import os\nos._exit(3)")
    hanging, crashing = project.enqueue("hangs.run"), project.enqueue("crashes.run")
    assert project.run("jobs.pid") and hanging.state == "waiting"
    with pytest.raises(palm.DeadLettered, match="importing crashes.run; the last exited with code 3"):
        crashing.result(timeout=120)


def test_application_error_is_retried_only_if_listed_and_is_not_logged(project: Project) -> None:
    project.start(jobs=JOBS + ANSWERS)
    for name, attempts in [("general", 1), ("listed", 3)]:
        task = project.enqueue(f"jobs.{name}")
        with pytest.raises(palm.ApplicationError) as raised:
            task.result(timeout=120)
        assert (raised.value.status, raised.value.details, task.info().attempts) == (409, [1], attempts)
        assert project.read("finished").count(f"{task.id} FAILED") == 1
    assert "SoldOut" not in project.read("log")


LOGGING = """
import logging
from palm.django import task
@task
def ship():
    logging.getLogger("shop").warning("shipping", extra={"order": 7})
    raise KeyError("address")
"""


def test_failed_task_is_logged_once_under_its_name_and_its_own_records_have_its_id(project: Project) -> None:
    project.start("--json-logs", "--log-extra", jobs=JOBS + LOGGING)
    task = project.enqueue("jobs.ship")
    project.until(lambda: "palm tasks show" in project.read("log"))
    events = [json.loads(line) for line in project.read("log").splitlines()]
    [own] = [event for event in events if event["logger"] == "shop"]
    [failure] = [event for event in events if event["logger"] == "palm.tasks"]
    assert (own["task"], own["extra"], failure["task"]) == (task.id, {"order": 7}, task.id)
    assert "(jobs.ship) failed after 1 try" in failure["message"] and "KeyError: 'address'" in failure["message"]
