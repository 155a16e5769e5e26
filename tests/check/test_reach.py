"""A write that some call could reach is reported wherever its code is, unless it is a library's and a setting
may have switched it off.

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
from tests.check.rewrites import DECLINING, LIKE_SETTINGS, PLACES

LIBRARY = """
import os, sqlite3, sys

IS_WINDOWS = sys.platform == "win32"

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


def unreached_by(function, *arguments, in_options=False):
    with tracing.tracing(executed := {}):
        for argument in arguments:
            function(argument)
    return unreached_writes(executed, in_handlers=True, in_options=in_options)


@pytest.mark.parametrize(("name", "place"), list(product(DECLINING, [one for one in PLACES if one != "task"])))
def test_write_is_reported_until_a_call_reaches_it(load, tmp_path, name, place):
    (tmp_path / "server.py").write_text(rewrites.declining_server(name))
    rewrites.move_bodies(tmp_path, place)
    store = SimpleNamespace(get={}.get, put={}.__setitem__)
    gifts = type("Gifts", (load().Gifts,), {"store": store})()
    in_options = place == "library" and name in LIKE_SETTINGS
    assert unreached_by(gifts.redeem, "a", in_options=in_options)
    assert not unreached_by(gifts.redeem, "a", "GIFT-1", in_options=in_options)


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
        ("limiter.hit(key)", f"if os.environ.get(key): {WRITE}", True),
        ("limiter.hit(key)", f"IS_WINDOWS = key == 'b'\n        if IS_WINDOWS: {WRITE}", True),
        ("limiter.hit(key)", f"if isinstance(self.hits, float): {WRITE}; self.hits = 0.5", True),
        ("limiter.hit(key)", f"if key == 'b': {WRITE}", True),
        ("limiter.hit(key)", "if key == 'b': self.save()\n    def save(self): return super().save()", True),
        ("limiter.hit(key)", f"if self.hits > 99: {WRITE}; self.hits = 0", True),
        ("limiter.hit(key)", f"refresh = key == 'b'\n        if refresh: {WRITE}", True),
        ("limiter.hit(key)", f"if key == 'b':\n            if self.is_sliding: {WRITE}", False),
        ("limiter.hit(key)", f"if not (key and self.is_sliding): return\n        {WRITE}", False),
        ("limiter.hit(key, 'r')", f"if refresh == 'r': pass\n        else: {WRITE}", False),
        ("limiter.hit(key)", f"{WRITE} if self.is_sliding else None", False),
        ("limiter.hit(key)", f"if self.is_sliding: return\n        if key == 'b': {WRITE}", True),
        ("limiter.hit(key)", f"if refresh: print()\n        if key == 'b': {WRITE}", True),
        ("limiter.hit(key)", f"if not self.recent.get(1): return\n        {WRITE}", True),
        ("limiter.hit(key)", f"row = self.recent.get(1)\n        if row is not None: {WRITE}", True),
    ],
)
def test_branch_of_a_library_matters_unless_a_constant_switches_it_off(load, tmp_path, call, body, is_reported):
    (tmp_path / "site-packages/moved.py").write_text(LIBRARY.format(body))
    (tmp_path / "server.py").write_text(SERVER.format(call))
    assert bool(unreached_by(load().handle, "a")) == is_reported
    assert WRITE not in body or unreached_by(load().handle, "a", in_options=True)


def test_branch_of_a_library_matters_unless_a_django_setting_switches_it_off(load, tmp_path, monkeypatch):
    settings = SimpleNamespace(configured=True, AUDIT=False)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    library = LIBRARY.format(f"if settings.AUDIT and key == 'b': {WRITE}")
    (tmp_path / "site-packages/moved.py").write_text(f"from django.conf import settings\n{library}")
    (tmp_path / "server.py").write_text(SERVER.format("limiter.hit(key)"))
    assert not unreached_by(load().handle, "a")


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
