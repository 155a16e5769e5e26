"""pytest's summary names the shared globals that a web application changes."""

from __future__ import annotations

import sys
from importlib import import_module

import pytest

from palm.testing.notes import take_notes

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")

APPLICATION = """
from functools import lru_cache
from types import SimpleNamespace

from sqlalchemy import create_engine
from sqlalchemy.orm import scoped_session, sessionmaker

prices, latest, service = {{}}, None, SimpleNamespace(rates={{"eur": []}})
words = dict.fromkeys(range(5000))
session = scoped_session(sessionmaker(create_engine("sqlite://")))

class Catalog:
    items = set()

@lru_cache
def tax():
    return 19

def forget():
    prices.clear()

def app(environ, start_response):
    global latest
    {change}
    start_response("200 OK", [])
    return [b""]
"""
TESTS = """
import noted_shop
from noted_shop import app, prices as known
from palm.testing import explore

def test_something_else():
    {mention}

@explore(budget_s=0.01, faults=["delay"])
def test_requests(sim):
    client = sim.serve_web(app, instances={instances}).client()
    client.get("/")
    {between}
    client.get("/")
"""


@pytest.fixture
def notes_of(tmp_path, monkeypatch):
    def run(change, mention, *, between="pass", instances=2):
        (tmp_path / "noted_shop.py").write_text(APPLICATION.format(change=change))
        (tmp_path / "noted_test.py").write_text(TESTS.format(mention=mention, between=between, instances=instances))
        take_notes()
        import_module("noted_test").test_requests()
        return [note for note in take_notes() if "`noted_" in note]

    monkeypatch.syspath_prepend(tmp_path)
    yield run
    del sys.modules["noted_shop"], sys.modules["noted_test"]


@pytest.mark.parametrize(
    ("variable", "change", "mention"),
    [
        ("prices", "prices[1] = 2", "noted_shop.prices.clear()"),
        ("prices", "prices[1] = 2", "known.clear()"),
        ("prices", "prices[1] = 2", "noted_shop.forget()"),
        ("prices", "prices.pop(1, None) or prices.update({1: 2})", "monkeypatch.setattr('noted_shop.prices', {})"),
        ("latest", "latest = 7", "noted_shop.latest = None"),
        ("service", "service.rates['eur'].append(1)", "noted_shop.service.rates.clear()"),
        ("Catalog.items", "Catalog.items.add(1)", "noted_shop.Catalog.items.clear()"),
        ("words", "words[len(words)] = 1", "noted_shop.words[0]"),
        ("tax", "tax()", "noted_shop.tax.cache_clear()"),
    ],
)
def test_a_note_names_the_changed_global_and_the_line_that_shares_it(notes_of, variable, change, mention):
    (note,) = notes_of(change, mention)
    assert f"`noted_shop.{variable}`" in note and note.endswith("noted_test.py:7")


def test_a_change_to_an_object_that_the_test_has_assigned_is_noticed(notes_of):
    (note,) = notes_of("latest is None or latest.append(1)", "pass", between="noted_shop.latest = []")
    assert "`noted_shop.latest`" in note and note.endswith("noted_test.py:13")


@pytest.mark.parametrize(
    ("change", "mention", "options"),
    [
        pytest.param("prices[1] = 2", "known.clear()", {"instances": 1}, id="one process"),
        pytest.param("prices.get(1)", "pass", {"between": "known[1] = 2"}, id="only the test changes it"),
        pytest.param("words[0]", "noted_shop.words[0]", {}, id="a large table is only read"),
        pytest.param("latest = 7", "known.clear()", {}, id="not shared"),
        pytest.param("session.connection()", "noted_shop.session.remove()", {}, id="database"),
    ],
)
def test_there_is_no_note_if_sharing_hides_nothing(notes_of, change, mention, options):
    assert notes_of(change, mention, **options) == []
