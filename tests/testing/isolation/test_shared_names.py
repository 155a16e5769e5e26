"""The search for a test's shared names, when modules are imported after it has run."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from importlib import import_module

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.testing.isolation.shared_names import SharedNames

SOURCES = {
    "late_tests": """
from late_star import *

def test_all():
    import late_renamed as other
    from late_helpers import count
    assert count() == other.table == plugins.late_plugin.calls == starred
""",
    "late_star": "starred = []",
    "late_helpers": "def count():\n    from late_outbox import sent\n    return len(sent) + Meter.total",
    "late_outbox": "sent, private = [], []",
    "late_renamed": "table = {}",
    "late_plugin": "calls = []",
    "late_unrelated": "sent = []",
    **{f"late_step{number}": "class Step:\n    operations = []" for number in range(20)},
}
LATE = ["late_helpers", "late_outbox", "late_renamed", "late_plugin", "late_unrelated"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("late")
    for name, source in SOURCES.items():
        (folder / f"{name}.py").write_text(source)
    return folder


@contextmanager
def project(folder):
    sys.path.insert(0, str(folder))
    try:
        import_module("late_tests")
        yield lambda: SharedNames(["late_tests"], (), serves_web=False)
    finally:
        sys.path.remove(str(folder))
        for name in SOURCES:
            sys.modules.pop(name, None)


@given(order=st.lists(st.sampled_from(LATE), unique=True))
def test_late_imports_share_what_a_new_search_would(folder, order):
    with project(folder) as search:
        names = search()
        for name in order:
            for holder in (import_module(name), object):
                assert names.in_holder(holder) == search().in_holder(holder)


def test_imports_that_the_test_does_not_reach_cause_no_search(folder, monkeypatch):
    with project(folder) as search:
        names, searches, real = search(), [], SharedNames._search
        monkeypatch.setattr(SharedNames, "_search", lambda self: searches.append(real(self)))
        for number in range(20):
            assert not names.in_holder(import_module(f"late_step{number}"))
        assert not searches
        assert "calls" in names.in_holder(import_module("late_plugin"))
