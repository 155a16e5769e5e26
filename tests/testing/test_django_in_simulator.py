"""Django's tasks, caches and mail in the simulator. Its settings are global, so each project gets a process."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.support import forked
from tests.support.tools import require
from tests.support.users_project import PYTEST

pytest.importorskip("django")

PROJECT = Path(__file__).with_name("django_project.py")


@pytest.mark.parametrize(
    ("engine", "journal", "selection"),
    [
        ("sqlite3", "", "test"),
        pytest.param("postgresql", "", "idempotent or database", marks=pytest.mark.long),
        pytest.param("sqlite3", "real.db", "task", marks=pytest.mark.long),
    ],
)
def test_the_project_passes_its_tests(engine: str, journal: str, selection: str, tmp_path: Path) -> None:
    if engine == "postgresql":
        require("postgres")
    (tmp_path / "test_shop.py").write_text(PROJECT.read_text())
    command, variables = [sys.executable, "-c", PYTEST, "-k", selection], {"ENGINE": engine, "JOURNAL": journal}
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "PALM_"))}
    ended = forked.run(command, cwd=tmp_path, env=environment | variables, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert not (tmp_path / "real.db").exists() and not (tmp_path / "shop").exists()
