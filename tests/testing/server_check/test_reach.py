"""A write that some call could reach is reported wherever its code is, and one that the server has switched off is not.

These tests trace plain calls. `test_properties.py` applies the same rule through the whole command.
"""

import sys
from importlib import import_module
from itertools import product
from types import SimpleNamespace

import pytest

from palm.testing.server_check.reach import tracing
from palm.testing.server_check.reach.unreached import unreached_writes
from tests.testing.server_check import rewrites
from tests.testing.server_check.rewrites import DECLINING, PLACES

LIBRARY = """
import os, sqlite3, sys

IS_WINDOWS, IS_READY = sys.platform == "win32", False

def prepare():
    global IS_READY
    IS_READY = True

class Limiter:
    def __init__(self, is_sliding=False):
        self.is_sliding, self.hits, self.recent = is_sliding, 0, dict()
        self.handle = sqlite3.connect(":memory:")

    def hit(self, key, refresh=False):
        self._count(key, refresh)

    def _count(self, key, refresh):
        {}
"""
SERVER = """
from moved import Limiter

limiter = Limiter()

def handle(key):
    {}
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
    ("call", "body", "is_reported"),
    [
        ("limiter.hit(key)", f"if refresh: {WRITE}", False),
        ("limiter.hit(key, refresh=False)", f"if key and refresh: {WRITE}", False),
        ("limiter.hit(key)", f"if self.is_sliding: {WRITE}", False),
        ("limiter.hit(key)", f"if not self.is_sliding: return\n        {WRITE}", False),
        ("limiter.hit(key)", "if key == 'b': self.recent.update(b=1); self.recent[key] = 1", False),
        ("limiter.hit(key)", f"if os.name == 'nt' or sys.platform.startswith('win') or IS_WINDOWS: {WRITE}", False),
        ("limiter.hit(key)", f"if isinstance(self.handle, sqlite3.Cursor): {WRITE}", False),
        ("limiter.hit(key)", "if key == 'b': os.makedirs(key, exist_ok=True)", False),
        ("limiter.hit(key)", "if key == 'b': os.makedirs(key)", True),
        ("limiter.hit(key)", "if key == 'b': open(os.path.join(key, key))", False),
        ("limiter.hit(key)", "if key == 'b': open(key, 'w')", True),
        ("limiter.hit(key)", f"with self.handle:\n            if key == 'b': {WRITE}", True),
        ("limiter.hit(key, 'never')", f"if refresh == 'always': {WRITE}", False),
        ("limiter.hit(key)", f"if not self.is_sliding and key == 'b': {WRITE}", True),
        ("limiter.hit(key)", f"if IS_READY: {WRITE}", True),
        ("limiter.hit(key)", f"if os.environ.get(key): {WRITE}", True),
        ("limiter.hit(key)", f"IS_WINDOWS = key == 'b'\n        if IS_WINDOWS: {WRITE}", True),
        ("limiter.hit(key)", f"if isinstance(self.hits, float): {WRITE}; self.hits = 0.5", True),
        ("limiter.hit(key)", f"if key == 'b': {WRITE}", True),
        ("limiter.hit(key)", f"if refresh or key == 'b': {WRITE}", True),
        ("limiter.hit(key)", "if key == 'b': self.save()\n    def save(self): return super().save()", True),
        ("limiter.hit(key)", f"if self.recent: {WRITE}", True),
        ("limiter.hit(key)", f"if self.hits > 99: {WRITE}; self.hits = 0", True),
        ("limiter.hit(key)", f"refresh = key == 'b'\n        if refresh: {WRITE}", True),
        ("limiter.hit(key, key == 'b')", f"if refresh: {WRITE}", True),
        ("limiter.hit(*[key, key == 'b'])", f"if refresh: {WRITE}", True),
        ("list(map(limiter.hit, [key], [key == 'b']))", f"if refresh: {WRITE}", True),
        ("Limiter(key == 'b').hit(key)", f"if self.is_sliding: {WRITE}", True),
    ],
)
def test_branch_of_a_library_matters_unless_a_constant_switches_it_off(load, tmp_path, call, body, is_reported):
    (tmp_path / "site-packages/moved.py").write_text(LIBRARY.format(body))
    (tmp_path / "server.py").write_text(SERVER.format(call))
    assert bool(unreached_by(load().handle, "a")) == is_reported


@pytest.mark.parametrize(("value", "is_reported"), [(False, False), (True, True), ([], True)])
def test_branch_of_a_library_matters_unless_a_django_setting_switches_it_off(
    load, tmp_path, monkeypatch, value, is_reported
):
    settings = SimpleNamespace(configured=True, AUDIT=value)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    library = LIBRARY.format(f"if settings.AUDIT and key == 'b': {WRITE}")
    (tmp_path / "site-packages/moved.py").write_text(f"from django.conf import settings\n{library}")
    (tmp_path / "server.py").write_text(SERVER.format("limiter.hit(key)"))
    assert bool(unreached_by(load().handle, "a")) == is_reported


@pytest.mark.parametrize("file", ["server.py", "site-packages/server.py"])
@pytest.mark.parametrize(
    "statement",
    [
        "history = []; history.append(key)",
        "supervisors = set(); supervisors.add(key)",
        "open(key, mode='r')",
        "with contextlib.suppress(KeyError): pass",
        "functools.reduce(max, key)",
        "io.StringIO(key).getvalue()",
    ],
)
def test_unreached_call_that_touches_no_data_is_not_reported(load, tmp_path, file, statement):
    (tmp_path / file).write_text(f"import contextlib, functools, io\ndef handle(key):\n  if not key:\n    {statement}")
    assert unreached_by(load().handle, "a") == []


def test_library_without_data_has_no_writes(load, tmp_path):
    decorator = "@cachetools.cached(cachetools.TTLCache(9, 60))"
    body = "return key if key else hashlib.md5(key).hexdigest()"
    (tmp_path / "server.py").write_text(f"import cachetools, hashlib\n{decorator}\ndef handle(key): {body}")
    assert unreached_by(load().handle, "a") == []
