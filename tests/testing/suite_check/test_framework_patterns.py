"""Django's cache tables and `on_commit`, and Flask's extensions, lead to no false finding and no wrong advice."""

from __future__ import annotations

from tests.testing.suite_check.projects import check

SITE = """
import celery, django
from django.conf import settings
settings.configure(
    ROOT_URLCONF="site_", ALLOWED_HOSTS=["*"], SECRET_KEY="x",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "Hot"},
        "local": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "LOCATION": "stock"},
    },
)
django.setup()
from functools import partial
from django.core.cache import cache
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

queue = celery.Celery(broker="memory://")
queue.conf.update(task_always_eager=True, task_acks_late=True)

def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall()

def count_visit():
    cache.set("visits", cache.get("visits", 0) + 1)

def take():
    run(f"UPDATE stock SET count = {run('SELECT count FROM stock')[0][0] - 1}")

def add():
    run("UPDATE stock SET count = count + 1")
    count_visit()

def take_under_lock():
    if not cache.add("lock", 1):
        return 409
    take()
    cache.delete("lock")

@queue.task
def ship():
    run("UPDATE stock SET shipped = 1")

@queue.task
def pay():
    with transaction.atomic():
        if run("UPDATE stock SET paid = 1 WHERE NOT paid RETURNING 1"):
            transaction.on_commit(partial(ship.delay))

def order():
    pay.run.__wrapped__()

def view(request, action):
    return HttpResponse(status=globals()[action]() or 200)

ACTIONS = "count_visit", "take", "add", "take_under_lock", "order"
urlpatterns = [path(name, view, {"action": name}) for name in ACTIONS]
"""

SITE_TESTS = """
import pytest
from site_ import pay, run
from django.core.management import call_command
from django.test import Client

@pytest.fixture(autouse=True)
def tables():
    run("DROP TABLE IF EXISTS stock")
    run("CREATE TABLE stock AS SELECT 5 AS count, 0 AS paid, 0 AS shipped")
    call_command("createcachetable")

@pytest.mark.parametrize("action", ["count_visit", "take", "add", "take_under_lock"])
def test_cached(action):
    assert Client().post(f"/{action}").status_code == 200

def test_commit_in_view():
    assert Client().post("/order").status_code == 200

def test_commit_in_task():
    pay.delay()
"""

API = """
import sqlite3, flask, flask_cors

app = flask.Flask("shop")
flask_cors.CORS(app)
app.register_error_handler(KeyError, lambda error: ({}, 500))

def pop(error):
    db = sqlite3.connect("shop.db", isolation_level=None)
    if not db.execute("SELECT * FROM note").fetchall():
        return "", 404
    if not db.execute("DELETE FROM note").rowcount:
        raise error
    return ""

@app.post("/handled")
def handled():
    return pop(KeyError)

@app.post("/unhandled")
def unhandled():
    return pop(LookupError)
"""

API_TESTS = """
import pytest, sqlite3
from shop import app

@pytest.mark.parametrize("path", ["/handled", "/unhandled"])
def test_pop(path):
    sqlite3.connect("shop.db").executescript("CREATE TABLE IF NOT EXISTS note (text); INSERT INTO note VALUES ('hi')")
    assert app.test_client().post(path).status_code == 200
"""


def test_cache_table_is_not_data_but_its_lock_works(tmp_path):
    found = check(tmp_path, "-p no:django -k cached", site_=SITE, test_site=SITE_TESTS)

    # The question is about a kill that leaves the lock taken.
    assert found.titles == ["error: race in POST /take", "question: lost write in POST /take_under_lock"], found
    assert "note: only Django's cache was written in POST /count_visit." in found.output
    assert found.summary.endswith("Checked 3 of 3 endpoints that wrote.")


def test_task_that_follows_a_commit_may_never_be_enqueued(tmp_path):
    line = SITE.splitlines().index("            transaction.on_commit(partial(ship.delay))") + 1

    found = check(tmp_path, "-p no:django --palm-check-all -k commit", site_=SITE, test_site=SITE_TESTS)

    assert "question: lost write in POST /order" in found.output and "error: lost effect in site_.pay" in found.output
    assert found.text.count("`site_.ship` is never enqueued") == 2, found
    assert found.text.count(f"comes from site_.py:{line}. Keep it after the commit") == 2
    assert "in one transaction" not in found.text and "other writes" not in found.text


def test_new_500_names_its_exception_although_flask_cors_has_bound_the_handlers(tmp_path):
    found = check(tmp_path, shop=API, test_shop=API_TESTS)
    alone = check(tmp_path, "-k unhandled")

    assert "`KeyError` was raised at shop.py:13" in found.text, found
    assert "500 (LookupError)" in alone.text and "`LookupError` was raised at shop.py:13" in alone.text, alone
