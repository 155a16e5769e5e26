"""Runs the tests that need a configured Django, each project in a pytest process of its own."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.support import forked
from tests.support.users_project import PYTEST

pytest.importorskip("pytest_django")

HERE = Path(__file__).parent
PROJECT = HERE / "project"
EXAMPLE = Path(__file__).parents[2] / "examples/django_shop"


def run_pytest(folder: Path, *options: str, **variables: str) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "PALM_"))}
    command = [sys.executable, "-c", PYTEST, "-q", "-p", "pytest_django.plugin", *options]
    ended = forked.run(command, cwd=folder, env=environment | variables, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_example_passes_its_tests() -> None:
    run_pytest(EXAMPLE)


def test_bank_example_simulated_services_and_the_django_db_mark_work_under_pytest_django(postgres_url: str) -> None:
    """The three files share a process, and so the simulator's PostgreSQL server. Only the last creates a database."""
    url, files = urlsplit(postgres_url), ("bank", str(HERE / "simulated_services.py"), str(HERE / "marked_tests.py"))
    options = "-c", "pytest.ini", "--noconftest", "-p", "given_order", *files
    variables = {"PGPORT": str(url.port), "PGUSER": str(url.username), "PYTHONPATH": str(HERE)}
    run_pytest(EXAMPLE.parent / "testing/django_bank", *options, **variables)


@pytest.mark.parametrize("selection", ["not crashes", pytest.param("crashes", marks=pytest.mark.long)])
@pytest.mark.parametrize("vendor", ["sqlite3", "postgresql"])
def test_backend_honours_the_contract(vendor: str, selection: str, redis_url: str, tmp_path: Path, request) -> None:
    database = {"ENGINE": f"django.db.backends.{vendor}", "NAME": str(tmp_path / "shop.db")}
    if vendor == "postgresql":
        url = urlsplit(request.getfixturevalue("postgres_url"))
        database |= {"NAME": f"{url.path[1:]}_django", "HOST": url.hostname, "PORT": url.port, "USER": url.username}
        database |= {"PASSWORD": "it's \\ secret"}
    run_pytest(PROJECT, "-k", selection, DATABASE=json.dumps(database), REDIS_URL=redis_url)
