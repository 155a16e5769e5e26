"""Under `explore`, every instance can use the classes of an ORM, however and whenever they are mapped.

Each case shows that a correct server answers every call, and that a lost update in a wrong one is found.
"""

from __future__ import annotations

import sys
from textwrap import indent

import pytest

from tests.support import forked

SQLALCHEMY = """
import dataclasses
from sqlalchemy import Column, ForeignKey, Integer, Table, create_engine, orm
from sqlalchemy.ext import automap, declarative
from sqlalchemy.orm import Mapped, mapped_column, relationship

def add(shelf_class, jar_class, is_atomic):
    with orm.Session(create_engine("sqlite:///pantry.db")) as session, session.begin():
        shelf = session.get(shelf_class, 1)
        shelf.stock = (shelf_class.stock if is_atomic else shelf.stock) + 1
        shelf.jars.append(jar_class())
"""
ANNOTATED = """
{decorator}
class Shelf({base}):
    __tablename__ = "shelves"
    id: Mapped[int] = mapped_column(primary_key=True)
    stock: Mapped[int]

{decorator}
class Jar({base}):
    __tablename__ = "jars"
    id: Mapped[int] = mapped_column(primary_key=True, {optional})
    shelf_id: Mapped[int] = mapped_column(ForeignKey("shelves.id"), {optional})
    shelf: Mapped[Shelf] = relationship(backref="jars", {optional})
"""
TABLES = """
registry = orm.registry()
metadata = registry.metadata
shelves = Table("shelves", metadata, Column("id", Integer, primary_key=True), Column("stock", Integer))
jars = Table("jars", metadata, Column("id", Integer, primary_key=True), Column("shelf_id", ForeignKey("shelves.id")))
"""
MANY_TABLES = """
for n in range(30):
    Table(f"other_{n}", metadata, *(Column(name, Integer) for name in "abcdefghij"))
"""
PLAIN_CLASSES = """
class Shelf:
    def __init__(self, stock=0):
        self.stock = stock

class Jar:
    pass
"""
DATACLASSES = """
@dataclasses.dataclass
class Shelf:
    stock: int = 0

@dataclasses.dataclass
class Jar:
    id: int | None = None
"""
IMPERATIVE = """
registry.map_imperatively(Shelf, shelves)
registry.map_imperatively(Jar, jars, properties={"shelf": relationship("Shelf", backref="jars")})
"""
REFLECTED = """
class Shelf({bases}):
    __tablename__ = "shelves"
    jars = relationship("Jar")

class Jar({bases}):
    __tablename__ = "jars"
"""
SQLMODEL = """
from sqlmodel import Field, Relationship, SQLModel

class Shelf(SQLModel, table=True):
    __tablename__ = "shelves"
    id: int = Field(primary_key=True)
    stock: int
    jars: list["Jar"] = Relationship(back_populates="shelf")

class Jar(SQLModel, table=True):
    __tablename__ = "jars"
    id: int | None = Field(None, primary_key=True)
    shelf_id: int | None = Field(None, foreign_key="shelves.id")
    shelf: Shelf = Relationship(back_populates="jars")
"""
PEEWEE = """
import peewee

class Shelf(peewee.Model):
    stock = peewee.IntegerField()
    class Meta:
        table_name = "shelves"

class Jar(peewee.Model):
    shelf = peewee.ForeignKeyField(Shelf, backref="jars")
    class Meta:
        table_name = "jars"

database = peewee.SqliteDatabase(None)

def add(shelf_class, jar_class, is_atomic):
    with database.connection_context():
        shelf = shelf_class.get_by_id(1)
        shelf_class.update(stock=(shelf_class.stock if is_atomic else shelf.stock) + 1).execute()
        jar_class.create(shelf=shelf)
"""
DJANGO = """
import django
from django.conf import settings
from django.db import connection, models

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "pantry.db"}})
django.setup()

class Shelf(models.Model):
    stock = models.IntegerField()
    class Meta:
        app_label, db_table = "pantry", "shelves"

class Jar(models.Model):
    shelf = models.ForeignKey(Shelf, models.CASCADE, related_name="jars")
    class Meta:
        app_label, db_table = "pantry", "jars"

def add(shelf_class, jar_class, is_atomic):
    shelf = shelf_class.objects.get(id=1)
    shelf_class.objects.update(stock=(models.F("stock") if is_atomic else shelf.stock) + 1)
    shelf.jars.create()
"""


def annotated(setup, base="", decorator="", optional=""):
    return SQLALCHEMY + setup + ANNOTATED.format(base=base, decorator=decorator, optional=optional)


def base_class(bases):
    return f"class Base({bases}): pass\n"


REGISTRY = "registry = orm.registry()\n"
ENGINE = 'create_engine("sqlite:///pantry.db")'
STYLES = {
    "declarative": (annotated(base_class("orm.DeclarativeBase"), "Base"), ""),
    "legacy": (annotated("Base = orm.declarative_base()\n", "Base"), ""),
    "no_metaclass": (annotated(base_class("orm.DeclarativeBaseNoMeta"), "Base"), ""),
    "dataclass_base": (
        annotated(base_class("orm.MappedAsDataclass, orm.DeclarativeBase"), "Base", "", "init=False"),
        "",
    ),
    "decorator": (annotated(REGISTRY, "", "@registry.mapped"), ""),
    "dataclass_decorator": (annotated(REGISTRY, "", "@registry.mapped_as_dataclass", "init=False"), ""),
    "imperative": (SQLALCHEMY + TABLES + PLAIN_CLASSES, IMPERATIVE),
    "imperative_large": (SQLALCHEMY + TABLES + MANY_TABLES + PLAIN_CLASSES, IMPERATIVE),
    "imperative_dataclass": (SQLALCHEMY + TABLES + DATACLASSES, IMPERATIVE),
    "reflection": (
        SQLALCHEMY + base_class("orm.DeclarativeBase") + REFLECTED.format(bases="declarative.DeferredReflection, Base"),
        f"declarative.DeferredReflection.prepare({ENGINE})",
    ),
    "automap": (
        SQLALCHEMY + "Base = automap.automap_base()\n" + REFLECTED.format(bases="Base"),
        f"Base.prepare(autoload_with={ENGINE})",
    ),
    "sqlmodel": (SQLALCHEMY + SQLMODEL, ""),
    "peewee": (PEEWEE, 'database.init("pantry.db")\ndatabase.bind([Shelf, Jar])'),
    "django": (DJANGO, ""),
}
"""For each style, the source that defines the classes, and the statements that then map them."""

SERVER = """
import palm
{imports}

class Pantry(palm.RegisteredServer):
    def on_start(self):
        import models
        {on_start}

    def add(self, is_atomic: bool) -> None:
        import models
        models.add(models.Shelf, models.Jar, is_atomic)
"""
TESTS = """
import asyncio, sqlite3
from palm.testing import explore

database = sqlite3.connect("pantry.db", isolation_level=None)
database.execute("CREATE TABLE shelves (id INTEGER PRIMARY KEY, stock INTEGER)")
database.execute("CREATE TABLE jars (id INTEGER PRIMARY KEY, shelf_id INTEGER REFERENCES shelves)")
database.execute("INSERT INTO shelves VALUES (1, 0)")
database.close()

from pantry import Pantry
{imports}

async def add_twice(sim, is_atomic):
    {in_test}
    sim.serve(Pantry, name="one")
    sim.serve(Pantry, name="two")
    client = sim.async_client()
    await asyncio.gather(client.call("one.add", is_atomic), client.call("two.add", is_atomic))
    return sqlite3.connect("pantry.db").execute("SELECT stock, count(*) FROM shelves, jars").fetchone()

@explore(budget_s=0.01, faults=["delay"])
async def test_correct(sim):
    assert await add_twice(sim, True) == (2, 2)

@explore(budget_s=60, faults=["delay"], pairs=False)
async def test_wrong(sim):
    assert await add_twice(sim, False) != (1, 2), "an update is lost"
"""
MAIN = """
import palm.testing, pantry_tests
pantry_tests.test_correct()
print("correct")
pantry_tests.test_wrong()
"""


def cases():
    for style, (_, mapping) in STYLES.items():
        later = ["on_start", "on_start_and_named", "imported_in_on_start", "test"] if mapping else []
        for moment in ["import", "late_import", *later]:
            yield pytest.param(style, moment, id=f"{style}-{moment}")


def sources(style, moment):
    """Return the modules of a project that maps its classes on import, in `on_start` or in the test."""
    classes, mapping = STYLES[style]
    models = f"{classes}\ndef map_classes():\n{indent(mapping or 'pass', '    ')}\n"
    if moment.endswith("import"):
        models += "map_classes()\n"
    imports = "" if moment == "late_import" else "import models"
    on_start = "models.map_classes()" if moment.startswith("on_start") else ""
    if moment == "imported_in_on_start":
        on_start = "import mapping"
    # The variables and attributes that a test names are shared with its servers.
    naming = "lambda: (models.registry, models.Shelf.stock, models.Jar.id)"
    in_test = {"test": "models.map_classes()", "on_start_and_named": naming}.get(moment, "")
    return {
        "models": models,
        "mapping": "import models\nmodels.map_classes()\n",
        "pantry": SERVER.format(imports=imports, on_start=on_start),
        "pantry_tests": TESTS.format(imports=imports, in_test=in_test),
    }


@pytest.mark.sample("dataclass_decorator-import", "imperative_large-on_start_and_named", "imperative-test")
@pytest.mark.parametrize(("style", "moment"), list(cases()))
def test_correct_server_passes_and_lost_update_is_found(style, moment, tmp_path):
    for name, source in sources(style, moment).items():
        (tmp_path / f"{name}.py").write_text(source)
    done = forked.run([sys.executable, "-c", MAIN], cwd=tmp_path, capture_output=True, text=True)
    assert "correct" in done.stdout.splitlines(), done.stderr
    assert "AssertionError: an update is lost" in done.stderr
