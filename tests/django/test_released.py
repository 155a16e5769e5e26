"""A project's journal of any release is upgraded, and the previous release shares it with this one during a deploy."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import palm
from palm.journal.urls import open_journal
from tests.released.trees import COMMITS, PREVIOUS, released, releases_since
from tests.support.cluster import wait_until

__all__ = ["released"]  # a fixture

pytest.importorskip("django_tasks")

SETTINGS = """
INSTALLED_APPS = ["django_tasks", "palm.django"]
DATABASES = {{"default": {database!r}}}
TASKS = {{"default": {{"BACKEND": "palm.django.Backend"}}}}
"""
JOBS = """
import os, time
from django_tasks import task

@task(takes_context=True)
def work(context, gate=None):
    with open("runs", "a") as runs:
        print(context.task_result.id, file=runs)
    while gate and not os.path.exists(gate):
        time.sleep(0.02)
    return os.environ["RELEASE"]
"""
OPERATIONS = """
import json
from django.db import DatabaseError, transaction
from jobs import work

operations = {
    "plain": work.enqueue,
    "limit": work.using(key="k", limit=2).enqueue,
    "unique": work.using(unique="u").enqueue,
    "held": transaction.atomic(work.using(unique="u").enqueue),
    "read": lambda work=work: work.enqueue().refresh(),
}
errors = {}
for name, operation in operations.items():
    try:
        operation()
    except DatabaseError as error:
        errors[name] = str(error)
print(json.dumps(errors))
"""


class Release:
    """Runs the management commands of the project in `folder` with the PALM in `source`."""

    def __init__(self, name: str, source: Path, folder: Path) -> None:
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PALM_")}
        variables |= {"RELEASE": name, "PYTHONPATH": str(source), "DJANGO_SETTINGS_MODULE": "settings"}
        self._options = {"cwd": folder, "env": variables}
        assert self.evaluate("palm.__file__") == str(source / "palm/__init__.py")

    def run(self, *arguments: str) -> bytes:
        return subprocess.check_output([sys.executable, "manage.py", *arguments], **self._options)

    def evaluate(self, expression: str):
        code = f"import json, palm; from jobs import work; print(json.dumps({expression}))"
        return json.loads(self.run("shell", "--verbosity=0", "--command", code))

    def start_worker(self, stack: ExitStack) -> subprocess.Popen:
        worker = stack.enter_context(subprocess.Popen([sys.executable, "manage.py", "palm_worker"], **self._options))
        stack.callback(worker.terminate)
        return worker


def create_project(folder: Path, vendor: str, request: pytest.FixtureRequest) -> str:
    """Write a project whose database has no tables yet, and return the address of its journal."""
    folder.mkdir()
    database = {"ENGINE": f"django.db.backends.{vendor}", "NAME": (journal := str(folder / "shop.db"))}
    if vendor == "postgresql":
        url = urlsplit(journal := request.getfixturevalue("postgres_url"))
        database |= {"NAME": url.path[1:], "HOST": url.hostname, "PORT": url.port, "USER": url.username}
    (folder / "settings.py").write_text(SETTINGS.format(database=database))
    (folder / "jobs.py").write_text(JOBS)
    (folder / "manage.py").write_text((Path(__file__).parent / "project/manage.py").read_text())
    return journal


@pytest.mark.long
@pytest.mark.parametrize("vendor", ["sqlite3", "postgresql"])
@pytest.mark.parametrize("release", releases_since("0.4.0"))
def test_operation_before_the_migration_works_or_names_it(vendor: str, released: str, tmp_path: Path, request):
    create_project(folder := tmp_path / "shop", vendor, request)
    old, new = Release("old", Path(released).parent, folder), Release("new", Path(palm.__file__).parents[1], folder)
    without_tables = json.loads(new.run("shell", "--verbosity=0", "--command", OPERATIONS))
    assert len(without_tables) == 5
    old.run("migrate")
    with_old_tables = json.loads(new.run("shell", "--verbosity=0", "--command", OPERATIONS))
    if Path(released).parent.name in ("b3be1ae2", "c0e285a0"):  # their tables lack columns that 0.6.0 added
        assert "read" in with_old_tables
    for error in *without_tables.values(), *with_old_tables.values():
        assert "manage.py migrate" in error
    new.run("migrate")
    assert json.loads(new.run("shell", "--verbosity=0", "--command", OPERATIONS)) == {}


@pytest.mark.long
@pytest.mark.parametrize("vendor", ["sqlite3", "postgresql"])
@pytest.mark.parametrize("release", [COMMITS["0.4.0"], COMMITS["0.5.0"]])
def test_migration_names_the_stored_tasks_and_a_worker_runs_them(vendor: str, released: str, tmp_path: Path, request):
    journal = create_project(folder := tmp_path / "shop", vendor, request)
    old, new = Release("old", Path(released).parent, folder), Release("new", Path(palm.__file__).parents[1], folder)
    old.run("migrate")
    ids = old.evaluate("[work.enqueue().id for _ in range(3)]")
    new.run("migrate")
    with closing(open_journal(journal, migrates=False)) as stored:
        assert stored.read([("SELECT name FROM palm_tasks", ())]) == [[("jobs.work",)] * 3]
    with ExitStack() as stack, palm.Client(journal=journal) as client:
        new.start_worker(stack)
        assert [json.loads(client.task(id).result(timeout=60)) for id in ids] == ["new"] * 3


@pytest.mark.long
@pytest.mark.parametrize("vendor", ["sqlite3", "postgresql"])
@pytest.mark.parametrize("release", [PREVIOUS])
def test_each_release_runs_and_reads_the_tasks_of_the_other(vendor: str, released: str, tmp_path: Path, request):
    journal = create_project(folder := tmp_path / "shop", vendor, request)
    old, new = Release("old", Path(released).parent, folder), Release("new", Path(palm.__file__).parents[1], folder)

    def runs() -> list[str]:
        return (folder / "runs").read_text().split() if (folder / "runs").exists() else []

    def value_of(id: str) -> str:
        return json.loads(client.task(id).result())

    def enqueue_from_both() -> list[str]:
        keyed = "[work.using(key='account-7').enqueue().id for _ in range(2)]"
        return [old.evaluate("work.enqueue().id"), *new.evaluate(keyed)]

    old.run("migrate")
    with ExitStack() as stack:
        old_worker = old.start_worker(stack)
        during_migration = old.evaluate("work.enqueue('gate').id")
        wait_until(lambda: bool(runs()), 60, lambda: "the old worker has not started the task")
        new.run("migrate")
        client = stack.enter_context(closing(palm.Client(journal=journal)))
        (folder / "gate").touch()
        before = [during_migration, *enqueue_from_both()]
        assert [value_of(id) for id in before] == ["old"] * 4

        held = new.evaluate("work.enqueue('second gate').id")
        wait_until(lambda: held in runs(), 60, lambda: "the old worker has not started the task")
        new.start_worker(stack)
        during = [held, *enqueue_from_both()]
        # After quick tasks, a busy worker may claim a few ahead, which would leave none for the new one.
        during += new.evaluate("[work.enqueue().id for _ in range(50)]")
        wait_until(lambda: len(runs()) > 5, 60, lambda: "the new worker has run nothing beside the old one")
        old_worker.terminate()
        (folder / "second gate").touch()
        assert old_worker.wait() == 0 and value_of(held) == "old"

        after = enqueue_from_both()
        assert [value_of(id) for id in after] == ["new"] * 3
        ids = before + during + after
        values = [[value_of(id), 1] for id in ids]
        assert sorted(runs()) == sorted(ids)
        read = f"[(result.return_value, result.attempts) for result in map(work.get_result, {ids})]"
        assert old.evaluate(read) == new.evaluate(read) == values
        wait_until(lambda: {task.name for task in client.tasks()} == {"jobs.work"}, 60, lambda: str(client.tasks()))
