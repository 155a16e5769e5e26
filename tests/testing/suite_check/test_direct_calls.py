"""`pytest --palm-check-all` overlaps and kills the methods and tasks that a test calls directly."""

import re

import pytest

from tests.testing.suite_check.projects import check

DATABASE = """
import sqlite3, time
from contextlib import closing

def run(sql, *values):
    with closing(sqlite3.connect("shop.db")) as db, db:
        return db.execute(sql, values).fetchall()

def claim():
    return run("UPDATE parcel SET state = 'packing' WHERE state = 'new' RETURNING 1")

def finish():
    run("UPDATE parcel SET state = 'packed', at = ?", time.time())

def count():
    run("UPDATE parcel SET attempts = ?", run("SELECT attempts FROM parcel")[0][0] + 1)
"""

CONFTEST = """
import pytest
from database import run

@pytest.fixture(autouse=True)
def tables():
    for table in ("parcel", "seen"):
        run(f"DROP TABLE IF EXISTS {table}")
    run("CREATE TABLE parcel (id INTEGER PRIMARY KEY, state, attempts, at)")
    run("CREATE TABLE seen (id TEXT PRIMARY KEY NOT NULL)")
    run("INSERT INTO parcel VALUES (1, 'new', 0, NULL)")
"""

SERVER = """
import palm
from database import *

class Shop(palm.RegisteredServer):
    def __init__(self):
        self.done = set()

    @palm.rpc
    def pack(self, order: dict) -> None:
        if order.pop("id") and claim():
            finish()

    @palm.rpc
    async def keyed(self) -> None:
        run("INSERT OR IGNORE INTO seen VALUES (?)", self.message.id)
        finish()

    @palm.rpc
    def remembers(self) -> None:
        if self.message.id not in self.done:
            self.done.add(self.message.id)
            run("UPDATE parcel SET attempts = attempts + 1")

    @palm.rpc(at_most_once=True)
    def once(self) -> None:
        if claim():
            finish()

    @palm.rpc
    def stores(self) -> None:
        self.store.put("state", b"packed")
"""

SERVER_TESTS = """
import asyncio
from shop import Shop

def test_pack():
    Shop().pack({"id": 1})

def test_others():
    shop = Shop()
    assert shop.once == shop.once
    shop.once(), shop.remembers(), shop.stores(), asyncio.run(shop.keyed())
"""

CELERY = """
import celery, flask
from database import *

queue, web = celery.Celery(broker="memory://"), flask.Flask("shop")
queue.conf.task_always_eager = True
send_mail = None

@queue.task(acks_late=True, autoretry_for=(ConnectionError,))
def pack():
    if claim():
        finish()

class LateCount(celery.Task):
    acks_late = True

    def run(self):
        count()

late_count = queue.register_task(LateCount())

@queue.task
def early_count():
    if claim():
        finish()
    [(attempts,)] = run("SELECT attempts FROM parcel")
    run("UPDATE parcel SET attempts = ?", attempts + 1)

@queue.task(acks_late=True, bind=True)
def keyed(self):
    run("INSERT OR IGNORE INTO seen VALUES (?)", self.request.id)
    send_mail(idempotency_key=self.request.id)

@queue.task(acks_late=True)
def mocked():
    if claim():
        send_mail()

@web.post("/pack")
def view():
    pack.delay()
    return ""
"""

CELERY_TESTS = """
from unittest.mock import patch
import shop

def test_view():
    assert shop.web.test_client().post("/pack").status_code == 200

def test_counts():
    shop.late_count.run(), shop.early_count()

def test_mails():
    with patch("shop.send_mail"):
        shop.keyed.delay().get(), shop.mocked.apply().get()
"""

DJANGO = """
import django
from django.conf import settings

package = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
settings.configure(
    INSTALLED_APPS=["palm.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend",
    TASKS={"default": {"BACKEND": f"{package}.backends.immediate.ImmediateBackend"}},
)
django.setup()
from database import *
from django.core.mail import send_mail
from django.db import connection, transaction
from palm.django import task

@task
def invoice(password):
    if claim():
        send_mail("Invoice", "", None, ["ann@example.com"])

@task
def receipt():
    send_mail("Receipt", "", None, ["ann@example.com"])
    finish()

@task
def index(key):
    pass

@task(takes_context=True)
def order(context):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("INSERT OR IGNORE INTO seen VALUES (%s)", [context.task_result.id])
        if cursor.rowcount:
            index.enqueue(context.task_result.id)
"""

DJANGO_TESTS = """
import shop

def test_tasks():
    shop.invoice.call("hunter"), shop.receipt.func()
    assert not shop.order.enqueue().errors
"""

BEYOND_ROWS = """
import asyncio, pathlib, socket, celery, fakeredis
from unittest.mock import MagicMock
from database import *

queue, lock = celery.Celery(broker="memory://"), MagicMock(name="lock")
queue.conf.task_acks_late = True

@queue.task
def records_host():
    if run("SELECT 1 FROM parcel WHERE state = 'new'"):
        run("UPDATE parcel SET attempts = ?", socket.gethostname())
        finish()

@queue.task
def loses_file():
    if claim():
        pathlib.Path("label.txt").write_text("Ann")

@queue.task
def loses_task():
    if claim():
        queue.send_task("post.collect")

@queue.task
def loses_message():
    if claim():
        asyncio.run(fakeredis.FakeAsyncRedis().publish("parcels", "1"))

@queue.task
def locks():
    with lock:
        finish()
"""

BEYOND_ROWS_TESTS = """
import pytest
from shop import *

@pytest.mark.parametrize("task", [records_host, loses_file, loses_task, loses_message, locks])
def test_task(task):
    task()
"""


def check_all(folder, options="", **modules):
    return check(folder, f"--palm-check-all {options}", database=DATABASE, conftest=CONFTEST, **modules)


def titles(checked):
    return sorted(re.findall(r"^(\w+: .*) \(run by ", checked.output, re.MULTILINE))


def test_method_that_a_redelivery_leaves_half_done_is_an_error_at_its_own_line(tmp_path):
    checked = check_all(tmp_path, "-k pack", shop=SERVER, test_shop=SERVER_TESTS)
    assert titles(checked) == ["error: lost effect in shop.pack"], checked
    assert "called from shop.py:11." in checked.text
    assert checked.status == 1


def test_summary_accounts_for_every_method_and_a_restart_loses_memory(tmp_path):
    checked = check_all(tmp_path, "-k others", shop=SERVER, test_shop=SERVER_TESTS)
    assert titles(checked) == ["question: repeated effect in shop.remembers"], checked
    assert "Checked 3 of 4 functions that wrote (1 function only overlapped" in checked.summary, checked
    assert "not checked: shop.stores: it writes to the store" in checked.output
    assert checked.status == 0


def test_only_a_celery_task_with_acks_late_is_killed_or_has_errors(tmp_path):
    checked = check_all(tmp_path, shop=CELERY, test_shop=CELERY_TESTS)
    assert titles(checked) == [
        "error: lost effect in shop.pack",
        "error: race in shop.LateCount",
        "question: lost effect in shop.mocked",
        "question: race in shop.early_count",
        "question: repeated effect in shop.LateCount",
    ], checked
    assert "1 of 1 endpoint and 5 of 5 functions that wrote (1 function only overlapped" in checked.summary


def test_effects_outside_the_database_count_but_the_workers_host_name_does_not(tmp_path):
    checked = check_all(tmp_path, shop=BEYOND_ROWS, test_shop=BEYOND_ROWS_TESTS)
    assert titles(checked) == [
        "error: lost effect in shop.loses_message",
        "error: lost effect in shop.loses_task",
        "question: lost effect in shop.loses_file",
    ], checked
    assert "partly checked: shop.locks: its lock" in checked.output
    assert "Checked 5 of 5 functions" in checked.summary


def test_django_task_may_repeat_a_mail_and_enqueue_in_its_transaction_but_not_lose_a_mail(tmp_path):
    checked = check_all(tmp_path, "-p no:django", shop=DJANGO, test_shop=DJANGO_TESTS)
    assert titles(checked) == ["error: lost effect in shop.invoice", "question: repeated effect in shop.receipt"], (
        checked
    )
    assert "Checked 3 of 3 functions" in checked.summary


STAGES = """
import functools, httpx, palm
from database import *

class Shop(palm.RegisteredServer):
    @palm.function
    def stage(self, order: int) -> None:
        self.helper(order)

    def helper(self, order: int) -> None:
        self.two_payloads(order, order)

    def plain(self, order: int) -> None:
        self.two_payloads(order, order)

    def two_payloads(self, order, other):
        if claim():
            finish()

    def on_start(self):
        count()

    @functools.cache
    def cached(self, order: int) -> int:
        return order

    @palm.rpc
    def ship(self) -> None:
        run("UPDATE parcel SET state = ?", httpx.get(self.carrier, trust_env=False).json().get("state").lower())
"""

STAGES_TESTS = """
import threading
from unittest.mock import patch
from wsgiref.simple_server import make_server
from shop import Shop

def test_stage():
    Shop().stage(1)

def test_plain():
    Shop().plain(1)

def test_not_served():
    shop = Shop()
    shop.on_start(), shop.two_payloads(1, 2), shop.cached(1), shop.cached.cache_clear()
    with patch.object(Shop, "plain", autospec=True):
        for calls in (1, 2):
            shop.plain(1)
            assert shop.plain.call_count == calls

def test_ship():
    with make_server("127.0.0.1", 0, lambda _, start: start("200 OK", []) and [b'{"state": "SENT"}']) as carrier:
        threading.Thread(target=carrier.handle_request).start()
        shop = Shop()
        shop.carrier = f"http://127.0.0.1:{carrier.server_port}"
        shop.ship()
"""


def test_every_served_method_is_accounted_for_and_an_undecorated_one_gets_only_questions(tmp_path):
    checked = check_all(tmp_path, shop=STAGES, test_shop=STAGES_TESTS)
    assert titles(checked) == ["error: lost effect in shop.stage", "question: lost effect in shop.plain"], checked
    assert "Checked 2 of 3 functions" in checked.summary
    assert re.search(r"not checked: shop.ship: .*AttributeError.*gave an empty answer.*`sim`", checked.output), checked


LEASES = """
import celery
from celery.exceptions import Reject
from database import *

queue = celery.Celery(broker="memory://")
queue.conf.update(task_acks_late=True, task_always_eager=True, task_eager_propagates={propagates})

def leased(name, when_taken, **options):
    @queue.task(name=name, bind=True, **options)
    def task(self):
        return finish() if claim() else when_taken(self)
    return task

def throw(error):
    raise error

@queue.task(bind=True)
def subtask(self):
    if not self.request.retries:
        self.retry()

TASKS = [
    leased("automatic", lambda task: throw(KeyError()), autoretry_for=(KeyError,)),
    leased("endless", lambda task: task.retry(exc=KeyError()), max_retries=None),
    leased("gives_up", lambda task: task.request.retries or task.retry()),
    leased("returns", lambda task: task.retry(throw=False)),
    leased("returns_endlessly", lambda task: task.retry(exc=KeyError(), throw=False), max_retries=None),
    leased("requeues", lambda task: throw(Reject(requeue=True))),
    leased("rejects", lambda task: throw(Reject(requeue=False))),
    leased("other_retries", lambda task: subtask.apply(throw=False)),
]
"""

LEASES_TESTS = """
import pytest, shop

@pytest.mark.parametrize("task", shop.TASKS)
def test_task(task):
    task.delay()
"""


@pytest.mark.parametrize("propagates", [False, pytest.param(True, marks=pytest.mark.long)])
def test_celery_task_has_lost_nothing_if_a_worker_would_run_it_again(tmp_path, propagates):
    checked = check_all(tmp_path, shop=LEASES.format(propagates=propagates), test_shop=LEASES_TESTS)
    assert titles(checked) == [
        *(f"error: lost effect in {name}" for name in ("other_retries", "rejects")),
        *(f"question: lost effect in {name}" for name in ("automatic", "endless", "gives_up", "requeues")),
        *(f"question: lost effect in {name}" for name in ("returns", "returns_endlessly")),
    ], checked


ATTEMPTS = """
import celery
from database import *

queue = celery.Celery(broker="memory://")
queue.conf.update(task_acks_late=True, task_always_eager=True)

def pack(self):
    finish() if claim() else self.retry()

last = queue.task(pack, name="last", bind=True, max_retries=3)
never = queue.task(pack, name="never", bind=True, max_retries=0)
"""

ATTEMPTS_TESTS = """
from shop import last, never

def test_last():
    last.apply(retries=3)

def test_never():
    never.delay()
"""


def test_celery_task_gets_no_error_because_the_test_runs_its_last_attempt(tmp_path):
    checked = check_all(tmp_path, shop=ATTEMPTS, test_shop=ATTEMPTS_TESTS)
    assert titles(checked) == ["error: lost effect in never", "question: lost effect in last"], checked


STATIC = """
import palm
from database import *

class Shop(palm.RegisteredServer):
    @palm.rpc
    def pack(self) -> None:
        self.helper(1)

    @staticmethod
    def helper(parcel):
        finish()

    @staticmethod
    def plain(parcel):
        Shop.helper(parcel)

    @staticmethod
    @palm.function
    def static(parcel: int) -> None:
        finish()

    @palm.rpc
    @classmethod
    def of_class(cls) -> None:
        finish()

    @classmethod
    def unserved(cls, parcel):
        finish()

    @staticmethod
    def reads(parcel):
        run("SELECT * FROM parcel")
"""

STATIC_TESTS = """
from shop import Shop

def test_all():
    Shop().pack(), Shop.plain(1), Shop.static(1), Shop().of_class(), Shop.unserved(1), Shop.reads(1)
"""


def test_static_and_class_methods_that_write_are_counted_as_not_checked(tmp_path):
    checked = check_all(tmp_path, shop=STATIC, test_shop=STATIC_TESTS)
    skipped = re.findall(r"^not checked: shop\.(\w+): it is a static or class method", checked.output, re.MULTILINE)
    assert skipped == ["of_class", "plain", "static"], checked
    assert checked.status == 0 and checked.summary.endswith("Checked 1 of 4 functions that wrote."), checked
