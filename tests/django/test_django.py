"""Runs the tests that need a configured Django, each project in a pytest process of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.support import forked
from tests.support.hypothesis_profiles import nested_pytest_options
from tests.support.users_project import PYTEST

pytest.importorskip("pytest_django")

HERE = Path(__file__).parent
PROJECT = HERE / "project"
ROOT = HERE.parents[1]
EXAMPLE = ROOT / "examples/django_shop"


def run_pytest(folder: Path, *options: str, **variables: str) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "PALM_"))}
    environment["HYPOTHESIS_STORAGE_DIRECTORY"] = str(ROOT / ".hypothesis")  # its Unicode tables are slow to compute
    command = [sys.executable, "-c", PYTEST, "-q", "-p", "pytest_django.plugin", *options]
    ended = forked.run(command, cwd=folder, env=environment | variables, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.long
def test_example_passes_its_tests() -> None:
    run_pytest(EXAMPLE)


def run_file(name: str, tmp_path: Path, pytestconfig: pytest.Config, **variables: str) -> None:
    variables |= {"PYTHONPATH": str(ROOT), "PALM_ALL_EXAMPLES": os.environ.get("PALM_ALL_EXAMPLES", "")}
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = reaches\n")
    options = (
        "-c",
        "pytest.ini",
        "--noconftest",
        "-p",
        "tests.support.rare_states",
        *nested_pytest_options(pytestconfig),
    )
    run_pytest(tmp_path, *options, str(HERE / name), **variables)


@pytest.mark.model
def test_model(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    run_file("model.py", tmp_path, pytestconfig)


def test_snoozing_is_fair_beside_pauses_and_rates(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    run_file("snoozes.py", tmp_path, pytestconfig)


@pytest.mark.model
@pytest.mark.parametrize("vendor", ["sqlite3", "postgresql"])
def test_model_of_checkpoints(vendor: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    database = {"ENGINE": f"django.db.backends.{vendor}", "NAME": ":memory:"}
    if vendor == "postgresql":
        url = urlsplit(request.getfixturevalue("postgres_url"))
        database |= {"NAME": url.path[1:], "HOST": url.hostname, "PORT": url.port, "USER": url.username}
    run_file("checkpoints.py", tmp_path, request.config, DATABASE=json.dumps(database))


@pytest.mark.sample("psycopg-pgbouncer_url", "psycopg2-postgres_url")
@pytest.mark.parametrize("server", ["postgres_url", "pgbouncer_url"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_round_trips(driver: str, server: str, request: pytest.FixtureRequest) -> None:
    command = [sys.executable, "-m", "tests.django.round_trips", driver, request.getfixturevalue(server)]
    subprocess.run(command, cwd=ROOT, check=True)  # a forked process would have imported psycopg already


@pytest.mark.long
def test_bank_example_simulated_services_and_the_django_db_mark_work_under_pytest_django(postgres_url: str) -> None:
    """The three files share a process, and so the simulator's PostgreSQL server. Only the last creates a database."""
    url, files = urlsplit(postgres_url), ("bank", str(HERE / "simulated_services.py"), str(HERE / "marked_tests.py"))
    options = "-c", "pytest.ini", "--noconftest", "-p", "given_order", *files
    variables = {"PGPORT": str(url.port), "PGUSER": str(url.username), "PYTHONPATH": str(HERE)}
    run_pytest(EXAMPLE.parent / "testing/django_bank", *options, **variables)


ISOLATED = {
    "settings.py": """
import django
INSTALLED_APPS = ["palm.django", "shop", *["django_tasks"] * (django.VERSION < (6,))]
DATABASES = {alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{alias}.db"} for alias in ("default", "queue")}
OPTIONS = {"default": {}, "separate": {"JOURNAL": "journal.db"}, "other": {"DATABASE": "queue"}}
TASKS = {alias: {"BACKEND": "palm.django.Backend", "OPTIONS": options} for alias, options in OPTIONS.items()}
""",
    "shop/tasks.py": """
from palm.django import task
@task
def ping(): ...
def ping_all(*ignored):
    return [ping.using(backend=alias).enqueue() for alias in ("default", "separate", "other")]
""",
    "shop/migrations/__init__.py": "",
    "shop/migrations/0001_ping.py": """
from django.db import migrations
from shop.tasks import ping_all
class Migration(migrations.Migration):
    operations = [migrations.RunPython(ping_all)]
""",
    "test_shop.py": """
from django.test import TransactionTestCase
from shop.tasks import ping_all
ping_all()
class Ping(TransactionTestCase):
    def test_ping(self):
        for result in ping_all():
            assert result.task.get_result(result.id) == result
""",
}


@pytest.mark.parametrize("runner", ["manage.py", "pytest"])
def test_tests_reach_no_real_journal_from_an_import_a_migration_or_a_test(runner: str, tmp_path: Path) -> None:
    (tmp_path / "shop/migrations").mkdir(parents=True)
    for name, text in ISOLATED.items():
        (tmp_path / name).write_text(text)
    if runner == "pytest":
        run_pytest(tmp_path, "--ds=settings", "-o", "pythonpath=.")
    else:
        forked.run([sys.executable, "-m", "django", "test", "--settings=settings"], cwd=tmp_path, check=True)
    assert [path.name for path in tmp_path.glob("*.db") if path.stat().st_size] == []


SLOW = "crashes or page_reads_few_rows or (aborts_its_running_statement and autocommit)"
ON_BOTH_DATABASES = "only_if_its_transaction_commits or unique_task or journal_connection"
"""In CI, SQLite gets only the tests of connections and transactions.

`tests/manual/test_guides.py` runs a worker on it.
"""


@pytest.mark.parametrize(
    ("vendor", "selection"),
    [
        ("postgresql", f"not ({SLOW})"),
        ("sqlite3", ON_BOTH_DATABASES),
        pytest.param("postgresql", SLOW, marks=pytest.mark.long),
        pytest.param("sqlite3", "test", marks=pytest.mark.long),
    ],
    ids=["postgresql", "sqlite3-sample", "postgresql-slow", "sqlite3"],
)
@pytest.mark.timeout(900)  # each case runs a suite of tests in a pytest of its own
def test_backend_honours_the_contract(vendor: str, selection: str, redis_url: str, tmp_path: Path, request) -> None:
    database = {"ENGINE": f"django.db.backends.{vendor}", "NAME": str(tmp_path / "shop.db")}
    if vendor == "postgresql":
        url = urlsplit(request.getfixturevalue("postgres_url"))
        database |= {"NAME": f"{url.path[1:]}_django", "HOST": url.hostname, "PORT": url.port, "USER": url.username}
        database |= {"PASSWORD": "it's \\ secret"}
    options = "-k", selection, *nested_pytest_options(request.config)
    run_pytest(PROJECT, *options, PYTHONPATH=str(ROOT), DATABASE=json.dumps(database), REDIS_URL=redis_url)
