"""A model fails if it misses a rare state, unless it has only a few examples or a new seed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.users_project import command

TEST = """
import pytest

@pytest.mark.reaches("full queue")
def test_model():
    pass
"""


@pytest.mark.parametrize(
    ("options", "has_all_examples", "status"),
    [("", False, 1), ("--hypothesis-seed=1", False, 0), ("--hypothesis-seed=1", True, 1)],
)
def test_missed_state_is_reported(options: str, has_all_examples: bool, status: int, tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(
        f"from tests.support import rare_states\nrare_states.ALL = {has_all_examples}"
    )
    (tmp_path / "test_one.py").write_text(TEST)
    done = command(tmp_path, f"pytest -p tests.support.rare_states -p hypothesispytest {options}")
    assert done.returncode == status, done.stdout + done.stderr
    assert "0  full queue" in done.stdout


@pytest.mark.parametrize(
    ("body", "options", "is_printed"),
    [
        ("reach('full queue')", "", False),
        ("reach('full queue')", "--rare-states", True),
        ("pass", "--few-examples", False),
    ],
)
def test_green_run_prints_the_counts_only_on_request(body: str, options: str, is_printed: bool, tmp_path: Path) -> None:
    (tmp_path / "test_one.py").write_text("from tests.support.rare_states import reach" + TEST.replace("pass", body))
    done = command(tmp_path, f"pytest -p tests.support.rare_states -p tests.support.few_examples {options}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert ("rare states reached" in done.stdout) == is_printed
