"""A write that some call could reach is reported wherever its code is.

These tests trace plain calls. `test_properties.py` applies the same rule through the whole command.
"""

import sys
from importlib import import_module
from itertools import product
from types import SimpleNamespace

import pytest

from palm.testing.checker.reach import tracing
from palm.testing.checker.reach.unreached import unreached_writes
from tests.check import rewrites
from tests.check.rewrites import DECLINING, PLACES

LIBRARY = """
import os, sqlite3

class Limiter:
    def __init__(self):
        self.recent, self.handle = dict(), sqlite3.connect(":memory:")

    def hit(self, key):
        {}
"""
SERVER = """
from moved import Limiter

limiter = Limiter()

def handle(key):
    limiter.hit(key)
"""
WRITE = "self.handle.executescript('')"


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Import `server.py`, which may have a library in `site-packages`."""
    (tmp_path / "site-packages").mkdir()
    for folder in (tmp_path, tmp_path / "site-packages"):
        monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(tracing, "current_message", object)
    yield lambda: import_module("server")
    for name in ("server", "moved"):
        sys.modules.pop(name, None)


def unreached_by(function, *arguments):
    with tracing.tracing(executed := {}):
        for argument in arguments:
            function(argument)
    return unreached_writes(executed, in_handlers=True)


@pytest.mark.parametrize(("name", "place"), list(product(DECLINING, [one for one in PLACES if one != "task"])))
def test_write_is_reported_until_a_call_reaches_it(load, tmp_path, name, place):
    (tmp_path / "server.py").write_text(rewrites.declining_server(name))
    rewrites.move_bodies(tmp_path, place)
    store = SimpleNamespace(get={}.get, put={}.__setitem__)
    gifts = type("Gifts", (load().Gifts,), {"store": store})()
    assert unreached_by(gifts.redeem, "a")
    assert not unreached_by(gifts.redeem, "a", "GIFT-1")


@pytest.mark.parametrize(
    ("body", "is_reported"),
    [
        ("if key == 'b': self.recent.update(b=1); self.recent[key] = 1", False),
        ("if key == 'b': os.makedirs(key, exist_ok=True)", False),
        ("if key == 'b': open(os.path.join(key, key))", False),
        ("if key == 'b': open(key, 'w')", True),
        ("if key == 'b': os.makedirs(key)", True),
        (f"if key == 'b': {WRITE}", True),
        (f"with self.handle:\n            if key == 'b': {WRITE}", True),
        ("if key == 'b': self.save()\n    def save(self): return super().save()", True),
    ],
)
def test_unreached_call_of_a_library_is_reported_if_it_may_write(load, tmp_path, body, is_reported):
    (tmp_path / "site-packages/moved.py").write_text(LIBRARY.format(body))
    (tmp_path / "server.py").write_text(SERVER)
    assert bool(unreached_by(load().handle, "a")) == is_reported


def test_library_without_data_has_no_writes(load, tmp_path):
    decorator = "@cachetools.cached(cachetools.TTLCache(9, 60))"
    body = "return key if key else hashlib.md5(key).hexdigest()"
    (tmp_path / "server.py").write_text(f"import cachetools, hashlib\n{decorator}\ndef handle(key): {body}")
    assert unreached_by(load().handle, "a") == []
