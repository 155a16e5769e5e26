"""A fake's own attribute shares nothing of a server's, and the summary names what is shared."""

from __future__ import annotations

import sys
from importlib import import_module

import pytest

from palm.testing import WeakTestWarning
from palm.testing.isolation.shared_names import SharedNames
from palm.testing.notes import take_notes

SERVER = """
import threading, palm
from time import sleep

visits, idle = [], threading.Lock()

class Desk(palm.RegisteredServer):
    lock = threading.{kind}()

    @palm.rpc
    def book(self) -> None:
        {body}

class Repository:
    def save(self):
        self.lock
"""
TESTS = """
import desk
from desk import Desk, Repository, sleep
from palm.testing import explore

def test_something_else():
    desk.idle, sleep, {mention}

@explore(budget_s=0.01, faults=["pause"])
def test_booking(sim):
    sim.serve(Desk, instances=2)
    list(sim.client().map([{{}}, {{}}], "desk.book"))

{fake}
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    def run(*, mention="Fake", fake="Fake = None", body="pass", kind="Lock"):
        (tmp_path / "desk.py").write_text(SERVER.format(body=body, kind=kind))
        (tmp_path / "desk_test.py").write_text(TESTS.format(mention=mention, fake=fake))
        take_notes()
        return import_module("desk_test")

    monkeypatch.syspath_prepend(tmp_path)
    yield run
    del sys.modules["desk"], sys.modules["desk_test"]


@pytest.mark.parametrize(
    ("fake", "is_shared"),
    [
        ("class Fake:\n  def f(self): self.lock", False),
        ("class Fake:\n  def f(self): return lambda: self.lock", False),
        ("def Fake():\n  class Inner:\n    def f(self): self.lock", False),
        ("class Fake:\n  def f(self): self.lock\nclass Strict(Fake): pass", False),
        ("class Fake(dict):\n  def f(self): self.lock", True),
        ("class Fake:\n  def f(self): self.lock\nclass Spy(Fake, Desk): pass", True),
        ("class Fake:\n  def f(self): self.server.lock", True),
        ("class Fake:\n  def f(self):\n    def book(self): self.lock", True),
        ("class Fake:\n  def f(self):\n    class Spy(Desk):\n      def g(self): self.lock", True),
        ("Fake = Repository", True),
    ],
)
def test_self_in_a_tests_class_without_bases_is_not_the_server(load, fake, is_shared):
    tests = load(fake=fake)

    assert ("lock" in SharedNames(["desk_test"], (), serves_web=False).in_holder(tests.Desk)) == is_shared


def test_fake_still_shares_its_own_class_attribute(load):
    tests = load(fake="class Fake:\n  sent = []\n  def f(self): self.sent")

    assert "sent" in SharedNames(["desk_test"], (), serves_web=False).in_holder(tests.Fake)


@pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")
@pytest.mark.parametrize(
    ("body", "kind", "noted"),
    [
        ("with self.lock: pass", "Lock", "took the lock `desk.Desk.lock`"),
        ("with self.lock: sleep(1)", "RLock", "took the lock `desk.Desk.lock`"),
        ("visits.append(1)", "Lock", "changed `desk.visits`"),
        ("len(visits)", "Lock", None),
    ],
)
def test_note_names_what_the_servers_have_used_and_the_line_that_shares_it(load, body, kind, noted):
    load(mention="Desk.lock, desk.visits", body=body, kind=kind).test_booking()

    notes = [note.partition(", which all processes share because of ") for note in take_notes()]
    assert [(text, place.rpartition("/")[2]) for text, _, place in notes] == (
        [(f"a server {noted}", "desk_test.py:7")] if noted else []
    )


def test_run_that_differs_is_blamed_on_the_shared_variable(load):
    tests = load(mention="desk.visits", body="visits or visits.append(self.store.put('first', b''))")

    with pytest.warns(WeakTestWarning) as caught:
        tests.test_booking()

    [warning] = [str(each.message) for each in caught if "differed" in str(each.message)]
    assert "`desk.visits`" in warning and "library" not in warning
