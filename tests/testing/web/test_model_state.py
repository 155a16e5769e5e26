"""Each web process has its own state of the module and the class of a model. Django needs a process of its own."""

from __future__ import annotations

import pytest

from tests.support.users_project import command

BODY = """
    by_name, history, current, named = {}, [], None, []

    @classmethod
    @lru_cache
    def cached(cls):
        return []

    @classmethod
    def visit(cls):
        cls.by_name[len(cls.by_name)] = cls.current = (cls.current or 0) + 1
        for items in (cls.history, cls.cached(), in_module, cls.named):
            items.append(1)
        return [len(cls.by_name), cls.current, *map(len, (cls.history, cls.cached(), in_module, cls.named))]
"""
DJANGO_MODEL = """
import django
from django.conf import settings
from django.db import models

settings.configure()
django.setup()

def prepare_query():
    Item.objects.filter(size=1)  # it fills caches in the field, which are not the application's

class Item(models.Model):
    size = models.IntegerField(choices=[(1, "small")])

    class Meta:
        app_label = "shop"
"""
SQLALCHEMY_MODEL = """
from sqlalchemy import Column, Integer, select
from sqlalchemy.orm import declarative_base

def prepare_query():
    str(select(Item).where(Item.size == 1))

class Item(declarative_base()):
    __tablename__ = "items"
    size = Column(Integer, primary_key=True)
"""
APPLICATION = """
def app(environ, start_response):
    start_response("200 OK", [])
    prepare_query()
    return [str(Item(size=1).visit()).encode()]
"""
TEST = """
import shop
from palm.testing import explore

@explore(budget_s=0.01, faults=["delay"])
def test_visits(sim):
    {mention}
    client = sim.serve_web(shop.app, instances=2).client()
    counts = [client.get("/").json() for _ in range(3)]
    assert counts == [[1, 1, 1, 1, 1, 1], [1, 1, 1, 1, 1, 2], [2, 2, 2, 2, 2, 3]]
"""


@pytest.mark.parametrize(
    ("model", "mention"),
    [
        pytest.param(DJANGO_MODEL, "shop.Item(size=1).named.clear(), shop.Item.size", id="django"),
        pytest.param(SQLALCHEMY_MODEL, "getattr(shop, 'Item'[:]).named.clear()", id="sqlalchemy, if it is not named"),
    ],
)
def test_only_the_attribute_that_the_test_names_is_shared(tmp_path, model, mention):
    (tmp_path / "shop.py").write_text(f"from functools import lru_cache\nin_module = []\n{model}{BODY}{APPLICATION}")
    (tmp_path / "test_shop.py").write_text(TEST.format(mention=mention))
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    (note,) = [line for line in ended.stdout.splitlines() if line.startswith("note: the application changed")]
    assert "`shop.Item.named`, which all processes share because of test_shop.py:7" in note


ONE_PROCESS = """
import shop
from palm.testing import explore

def increases(web):
    client = web.client()
    before = client.get("/").json()
    shop.Item.visit()
    return [new - old for old, new in zip(before, client.get("/").json())]

@explore(budget_s=0.01, faults=["delay"])
def test_default(sim):
    assert increases(sim.serve_web(shop.app)) == [2] * 6

@explore(budget_s=0.01, faults=["delay"])
def test_one_instance(sim):
    assert increases(sim.serve_web(shop.app, name="shop", instances=1)) == [2] * 6

@explore(budget_s=0.01, faults=["delay"])
def test_variable(sim):
    instances = 1
    assert increases(sim.serve_web(shop.app, instances=instances)) == [2] * 6

@explore(budget_s=0.01, faults=["delay"])
def test_realistic(sim):
    assert increases(sim.serve_web(shop.app, realistic=True))[3] == 1
"""


def test_a_single_process_shares_the_models_with_the_test_unless_it_is_realistic(tmp_path):
    """A cache that `save` empties is correct with one process, and the test may be the one that saves."""
    source = f"from functools import lru_cache\nin_module = []\n{DJANGO_MODEL}{BODY}{APPLICATION}"
    (tmp_path / "shop.py").write_text(source)
    (tmp_path / "test_shop.py").write_text(ONE_PROCESS)
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0 and "4 passed" in ended.stdout, ended.stdout + ended.stderr


STORING_APPLICATION = """
from itertools import product

VALUES = [lambda: None, lambda: Item(size=1), lambda: KeyError, lambda: {query}]
CHANGES = {{f"value_{{index}}": pair for index, pair in enumerate(product(VALUES[:2], VALUES))}}
CHANGES["replaced_class"] = VALUES[2], VALUES[1]
INITIAL = {{name: initial() for name, (initial, _) in CHANGES.items()}}
for name, value in INITIAL.items():
    setattr(Item, name, value)
expected = dict(INITIAL)

def app(environ, start_response):
    wrong = [name for name in [*CHANGES, "new"] if getattr(Item, name, ...) is not expected.get(name, ...)]
    expected.update({{name: later() for name, (_, later) in CHANGES.items()}}, new=Item(size=1))
    for name, value in expected.items():
        setattr(Item, name, value)
    start_response("200 OK", [])
    return [" ".join(wrong).encode()]
"""
STORING_TEST = """
import pytest, shop
from palm.testing import explore

@pytest.mark.parametrize("repetition", range(2))
@explore(budget_s=0.01, faults=["delay"])
def test_visits(sim, repetition):
    client = sim.serve_web(shop.app, instances=2).client()
    assert [client.get("/").text for _ in range(4)] == [""] * 4
"""
DECLARATIVE_MODEL = SQLALCHEMY_MODEL.replace(
    "class Item(declarative_base())",
    "from sqlalchemy.orm import DeclarativeBase\nclass Base(DeclarativeBase): pass\nclass Item(Base)",
)


@pytest.mark.parametrize(
    ("model", "query"),
    [(DJANGO_MODEL, "Item.objects.none()"), (DECLARATIVE_MODEL, "select(Item)")],
    ids=["django", "sqlalchemy"],
)
def test_each_process_reads_what_it_has_stored_in_a_model_class(tmp_path, model, query):
    (tmp_path / "shop.py").write_text(model + STORING_APPLICATION.format(query=query))
    (tmp_path / "test_shop.py").write_text(STORING_TEST)
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0 and "2 passed" in ended.stdout, ended.stdout + ended.stderr
