"""The notes in pytest's summary."""

from __future__ import annotations

import pytest

from tests.support.users_project import command

PROJECT = """
import pytest

from palm.testing import explore
from palm.testing.notes import add_note


@pytest.fixture
def late():
    yield
    add_note("from a teardown")


def test_plain(sim, late):
    add_note("from both")


@pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")
@explore(budget_s=0.01)
def test_explored(sim):
    add_note("from both")


def test_silent():
    pass
"""


@pytest.mark.parametrize("options", ["", pytest.param("-p xdist -n 1", marks=pytest.mark.long)])
def test_each_distinct_note_is_shown_once_and_is_not_a_warning(tmp_path, options):
    (tmp_path / "test_shop.py").write_text(PROJECT)
    output = command(tmp_path, f"pytest -o filterwarnings=error {options}").stdout
    assert "3 passed" in output
    assert [line for line in output.splitlines() if line.startswith("note: ")] == [
        "note: from a teardown (test_shop.py::test_plain)",
        "note: from both (test_shop.py::test_explored and 1 more)",
    ]
