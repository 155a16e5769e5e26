"""Under `explore`, every instance can use the classes of an ORM, however and whenever they are mapped."""

from __future__ import annotations

import importlib
import sys

IMPERATIVE = """
from sqlalchemy import Column, ForeignKey, Integer, Table, orm

class Shelf:
    def __init__(self, id):
        self.id = id

class Jar:
    pass

registry = orm.registry()
metadata = registry.metadata
shelves = Table("shelves", metadata, Column("id", Integer, primary_key=True))
jars = Table("jars", metadata, Column("id", Integer, primary_key=True), Column("shelf_id", ForeignKey("shelves.id")))
registry.map_imperatively(Shelf, shelves)
registry.map_imperatively(Jar, jars, properties={"shelf": orm.relationship(Shelf, backref="jars")})
"""
TESTS = """
from sqlalchemy import create_engine, orm
from palm import RegisteredServer
from palm.testing import explore
import models

class Pantry(RegisteredServer):
    def on_start(self):
        self.engine = create_engine("sqlite:///pantry.db")

    def add(self, number: int) -> int:
        with orm.Session(self.engine) as session, session.begin():
            shelf = models.Shelf(id=number)
            shelf.jars.append(models.Jar())
            session.add(shelf)
            session.flush()
            return shelf.jars[0].shelf_id

@explore(budget_s=0.01, faults=["delay"])
def test_pantry(sim):
    models.metadata.drop_all(create_engine("sqlite:///pantry.db"))
    models.metadata.create_all(create_engine("sqlite:///pantry.db"))
    sim.serve(Pantry, name="one")
    sim.serve(Pantry, name="two")
    assert [sim.client().call(f"{name}.add", n, returns=int) for n, name in enumerate(["one", "two"])] == [0, 1]
"""


def test_each_instance_sees_a_finished_mapping(tmp_path, monkeypatch):
    for name, source in {"models": IMPERATIVE, "pantry_tests": TESTS}.items():
        (tmp_path / f"{name}.py").write_text(source)
        monkeypatch.setitem(sys.modules, name, None)  # so that it is removed afterwards
        del sys.modules[name]
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    importlib.import_module("pantry_tests").test_pantry()
