"""`pytest --palm-check` sees the mails, tasks, HTTP writes and calls of mocks that a request makes."""

import re
from unittest.mock import Mock

import pytest

from palm.testing.suite_check.sends.mocks import describe_mock
from tests.testing.suite_check.projects import check

SHOP = """
import smtplib, sqlite3, uuid
from contextlib import closing, contextmanager

import celery, fakeredis, httpx, requests
from flask import Flask

app, queue, redis = Flask(__name__), celery.Celery(broker="memory://"), fakeredis.FakeRedis()
queue.conf.task_always_eager = True
CARD, charge, render = "visa", None, None

@contextmanager
def transaction():
    with closing(sqlite3.connect("shop.db")) as db, db:
        yield db

def run(sql):
    with transaction() as db:
        return db.execute(sql).fetchall()

def view(function):
    app.post(f"/{function.__name__}", endpoint=function.__name__)(lambda: function() or "")

def claim_badly():
    return run("SELECT 1 FROM stock WHERE count = 0") and run("UPDATE stock SET count = 1 RETURNING 1")

def add_order(db):
    return db.execute("INSERT INTO orders DEFAULT VALUES RETURNING id").fetchall()[0][0]

def mail():
    smtplib.SMTP("localhost", 25).sendmail("shop@example.com", "ann@example.com", CARD)

@queue.task
def index(key):
    pass
"""

TESTS = """
import smtplib
from unittest.mock import Mock

import pytest, responses, shop

@pytest.mark.parametrize("name", sorted(shop.app.view_functions.keys() - {"static"}))
@responses.activate
def test_post(name, monkeypatch):
    for table in ("stock", "orders", "files"):
        shop.run(f"DROP TABLE IF EXISTS {table}")
    shop.run("CREATE TABLE stock AS SELECT 0 AS count")
    shop.run("CREATE TABLE orders (id INTEGER NOT NULL, PRIMARY KEY (id))")
    shop.run("CREATE TABLE files (id TEXT PRIMARY KEY)")
    responses.post("http://localhost/hook/visa")
    responses.put("http://localhost/hook/visa")
    monkeypatch.setattr(shop, "charge", Mock())
    monkeypatch.setattr(shop, "render", Mock())
    monkeypatch.setattr(smtplib.SMTP, "connect", lambda *args: (220, b""))
    monkeypatch.setattr(smtplib.SMTP, "sendmail", lambda *args: None)
    assert shop.app.test_client().post(f"/{name}").status_code == 200
"""

MAILS = """
@view
def announce():
    if claim_badly():
        mail()

@view
def remind():
    if claim_badly():
        mail()
"""

OTHER_SENDS = """
@view
def mocked():
    if claim_badly():
        charge(CARD)

@view
def posted():
    if claim_badly():
        requests.post(f"http://localhost/hook/{CARD}")

@view
def random_key():
    if claim_badly():
        client = httpx.Client(transport=httpx.MockTransport(lambda request: httpx.Response(200)))
        client.post("http://localhost/", headers={"Idempotency-Key": str(uuid.uuid4())})

@view
def enqueued():
    if claim_badly():
        index.delay(CARD)

@view
def harmless():
    mail()
    if claim_badly():
        charge(uuid.uuid4(), idempotency_key="order-1")
        requests.post(f"http://localhost/hook/{CARD}", headers={"Idempotency-Key": "order-1"})
        requests.put(f"http://localhost/hook/{CARD}")
        render()

@view
def claimed():
    if run("SELECT 1 FROM stock WHERE count = 0") and run("UPDATE stock SET count = 1 WHERE count = 0 RETURNING 1"):
        mail()
"""

MESSAGES = """
@view
def early():
    with transaction() as db:
        index.delay(add_order(db))

@view
def before_insert():
    key = uuid.uuid4()
    redis.publish("files", f"added {key}")
    run(f"INSERT INTO files VALUES ('{key.hex}')")

@view
def by_chance():
    with transaction() as db:
        add_order(db)
        index.delay(1)

@view
def committed():
    with transaction() as db:
        first = add_order(db)
    with transaction() as db:
        add_order(db)
        index.delay(first)
"""

ON_POSTGRES = """
import psycopg

@contextmanager
def transaction():
    with psycopg.connect({url!r}) as db:
        yield db

def run(sql):
    with transaction() as db:
        db.execute(sql.replace("INTEGER NOT NULL", "serial"))
"""

PALM_TASKS = """
import palm, socket, sqlalchemy.orm

no_etcd = socket.create_server(("127.0.0.1", 0))
client = palm.Client(f"127.0.0.1:{{no_etcd.getsockname()[1]}}", journal={url!r})
client.enqueue("search.create_tables")

@view
def apart():
    with transaction() as db:
        client.enqueue("search.index", add_order(db))

@view
def together():
    with transaction() as db:
        client.enqueue("search.index", add_order(db), connection=db)

engine = sqlalchemy.create_engine({url!r}.replace("://", "+psycopg://"))

@view
def in_session():
    with sqlalchemy.orm.Session(engine) as session:
        client.enqueue("search.index", add_order(session.connection().connection.driver_connection), connection=session)
        session.commit()
"""

DJANGO = """
from functools import partial

import django
from django.conf import settings

settings.configure(
    ROOT_URLCONF="shop",
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend",
)
django.setup()
from django.core.cache import cache
from django.core.mail import send_mail
from django.db import models, transaction
from django.http import HttpResponse
from django.urls import path
from palm.django import task

class Item(models.Model):
    is_sent = models.BooleanField(default=False)

    class Meta:
        app_label = "shop"

@task
def index(key):
    Item.objects.filter(pk=key).update(is_sent=True)

def announce(item):
    if not item.is_sent:
        send_mail("In stock", "", None, ["ann@example.com"])
        Item.objects.update(is_sent=True)

@transaction.atomic
def early(request):
    index.enqueue(Item.objects.create().pk)
    return HttpResponse()

@transaction.atomic
def on_commit(request):
    transaction.on_commit(partial(index.enqueue, Item.objects.create().pk))
    return HttpResponse()

def autocommit(request):
    for _ in range(2):
        index.enqueue(Item.objects.create().pk)
    return HttpResponse()

@transaction.atomic
def row_lock(request):
    announce(Item.objects.select_for_update().get())
    return HttpResponse()

def cache_lock(request):
    if cache.add("announcing", 1):
        announce(Item.objects.get())
        cache.delete("announcing")
    return HttpResponse()

urlpatterns = [path(view.__name__, view) for view in (early, on_commit, autocommit, row_lock, cache_lock)]
"""

DJANGO_TESTS = """
import pytest, shop
from django.db import connection
from django.test import Client

with connection.schema_editor() as schema:
    schema.create_model(shop.Item)

@pytest.mark.parametrize("url", shop.urlpatterns)
def test_post(url):
    shop.Item.objects.all().delete()
    shop.Item.objects.create()
    assert Client().post(f"/{url.pattern}").status_code == 200
"""


@pytest.mark.parametrize(
    ("name", "counts"),
    [
        *((name, True) for name in ("send_mail", "stripe.Charge.create", "slack.chat_postMessage", "task.delay")),
        *((name, False) for name in ("get_post", "can_send", "sender", "create_token", "post().json", "payload")),
    ],
)
def test_mock_counts_only_if_its_name_has_a_verb_of_sending(name, counts):
    assert (describe_mock(Mock(name=name)) is not None) == counts


def test_double_mail_is_a_question_with_an_id_for_each_caller_of_the_wrapper(tmp_path):
    checked = check(tmp_path, shop=SHOP + MAILS, test_shop=TESTS)
    assert checked.titles == ["question: double send in POST /announce", "question: double send in POST /remind"]
    assert re.findall(r"--palm-accept (\S+)", checked.output) == [
        "shop.announce+shop.mail:mail:double-send",
        "shop.remind+shop.mail:mail:double-send",
    ]
    assert "It is sent at shop.py:31, called from shop.py:40." in checked.text
    assert checked.status == 0


def test_check_all_fails_for_a_double_send_unless_it_is_a_mocks(tmp_path):
    checked = check(tmp_path, "--palm-check-all --palm-steps", shop=SHOP + OTHER_SENDS, test_shop=TESTS)
    assert checked.titles == [
        *(f"error: double send in POST /{name}" for name in ("enqueued", "posted", "random_key")),
        "question: double send in POST /mocked",
    ], checked
    assert "Checked 6 of 6 endpoints" in checked.summary
    assert "visa" not in checked.output


def test_message_is_early_only_if_it_holds_the_key_of_an_uncommitted_row(tmp_path):
    checked = check(tmp_path, shop=SHOP + MESSAGES, test_shop=TESTS)
    assert checked.titles == [f"question: early message in POST /{name}" for name in ("before_insert", "early")], (
        checked
    )
    assert "Checked 4 of 4 endpoints" in checked.summary
    assert "on_commit" in checked.text
    assert checked.status == 0


def test_early_message_on_postgres_is_an_error_under_check_all(tmp_path, postgres_url):
    shop = SHOP + ON_POSTGRES.format(url=postgres_url) + MESSAGES
    checked = check(tmp_path, "--palm-check-all", shop=shop, test_shop=TESTS)
    assert checked.titles == [f"error: early message in POST /{name}" for name in ("before_insert", "early")], checked
    assert "Checked 4 of 4 endpoints" in checked.summary


def test_on_commit_and_locks_that_the_tests_disable_give_no_error_in_django(tmp_path):
    checked = check(tmp_path, "--palm-check-all -p no:django", shop=DJANGO, test_shop=DJANGO_TESTS)
    assert sorted(checked.titles) == [
        "error: early message in POST /early",
        "question: disabled lock in POST /cache_lock",
        "question: disabled lock in POST /row_lock",
    ], checked
    assert "Checked 5 of 5 endpoints" in checked.summary


def test_palm_task_is_early_unless_it_is_enqueued_through_the_requests_connection(tmp_path, postgres_url):
    shop = SHOP + (ON_POSTGRES + PALM_TASKS).format(url=postgres_url)
    checked = check(tmp_path, shop=shop, test_shop=TESTS)
    assert checked.titles == ["question: early message in POST /apart"], checked
    assert "Checked 3 of 3 endpoints" in checked.summary, checked
