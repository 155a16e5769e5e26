"""The summary counts each endpoint that keeps a write, whatever its client, its route or the order of the tests."""

from __future__ import annotations

import re

import pytest

from tests.testing.suite_check.projects import SHOP, SHOP_TESTS, check

FIXTURE = SHOP_TESTS.partition("def test_take")[0]


def races(found):
    """The endpoints that have an error, including those that share its cause."""
    shared = re.findall(r"The same cause also affects (.*)\.", found.output)
    titles = [title.partition(" in ")[2] for title in found.titles if title.startswith("error")]
    return sorted(titles + [name for names in shared for name in names.split(", ")])


def test_two_views_with_one_route_are_two_endpoints(tmp_path):
    app = """
admin = Flask("admin")
admin.post("/stock/<item>/take")(lambda item: run("UPDATE stock SET count = count - 1") or ("", 204))
"""
    first = "def test_admin(): __import__('shop').admin.test_client().post('/stock/rope/take')\n\ndef test_take"

    found = check(tmp_path, shop=SHOP + app, test_shop=SHOP_TESTS.replace("def test_take", first))

    assert found.titles == ["error: race in POST /stock/<item>/take [shop.take:14]"], found
    assert found.summary.endswith("Checked 2 of 2 endpoints that wrote.")


FRAMEWORKS = """
import django.conf, fastapi
django.conf.settings.configure(ROOT_URLCONF="shop", ALLOWED_HOSTS=["*"], SECRET_KEY="for tests")
import ninja
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

django_wsgi, django_asgi, api, urlpatterns = get_wsgi_application(), get_asgi_application(), fastapi.FastAPI(), []

async def take_async(request: fastapi.Request):
    take((await request.body()).decode())

for name in ("webtest", "httpx", "live", "direct"):
    app.post(f"/flask/{name}", endpoint=name)(lambda: take(request.get_data(as_text=True)))
    urlpatterns.append(path(f"django/{name}", lambda request: HttpResponse(take(request.body.decode()))))
    api.post(f"/fastapi/{name}")(take_async)

def locking(environ, start_response):
    with closing(sqlite3.connect("lock.db")) as lock:
        lock.execute("BEGIN EXCLUSIVE")
        body = app(environ, start_response)
    yield from body

router = ninja.Router()

@router.post("/{item}")
def take_with_ninja(request, item: str):
    take(item)

@router.put("/{item}")
def look_with_ninja(request, item: str):
    pass
"""

CLIENTS = """
import asyncio, socket, threading
import httpx, uvicorn, webtest, werkzeug.serving
from asgiref.testing import ApplicationCommunicator
import shop, ninja.testing

def test_webtest():
    webtest.TestApp(shop.django_wsgi).post("/django/webtest", b"rope")

def test_middleware_with_a_lock():
    webtest.TestApp(shop.locking).post("/flask/httpx", b"rope")

def test_unknown_wsgi_client():
    assert webtest.TestRequest.blank("/flask/direct", POST=b"rope").get_response(app).status_code == 204

def test_httpx():
    httpx.Client(transport=httpx.WSGITransport(shop.django_wsgi)).post("http://shop/django/httpx", content=b"rope")

@pytest.mark.parametrize("name", ["django", "fastapi"])
def test_unknown_asgi_client(name):
    async def send():
        scope = {"type": "http", "method": "POST", "path": f"/{name}/direct", "headers": [], "query_string": b""}
        client = ApplicationCommunicator(shop.api if name == "fastapi" else shop.django_asgi, scope)
        await client.send_input({"type": "http.request", "body": b"rope"})
        await client.wait(200)

    asyncio.run(send())

@pytest.mark.parametrize("name", ["django", "flask"])
def test_live_wsgi(name):
    with werkzeug.serving.make_server("127.0.0.1", 0, app if name == "flask" else shop.django_wsgi) as server:
        threading.Thread(target=server.handle_request).start()
        httpx.post(f"http://127.0.0.1:{server.port}/{name}/live", content=b"rope", timeout=200).raise_for_status()

def test_live_asgi():
    listener, server = socket.create_server(("127.0.0.1", 0)), uvicorn.Server(uvicorn.Config(shop.api))
    threading.Thread(target=server.run, args=[[listener]], daemon=True).start()
    httpx.post(f"http://127.0.0.1:{listener.getsockname()[1]}/fastapi/live", content=b"rope", timeout=200)

def test_ninja():
    client = ninja.testing.TestClient(shop.router)
    assert client.post("/rope").status_code == client.put("/rope").status_code == 200
"""


def test_request_is_checked_or_named_whatever_its_client(tmp_path):
    found = check(tmp_path, shop=SHOP + FRAMEWORKS, test_shop=FIXTURE + CLIENTS)

    paths = [f"/{name}/{client}" for name in ("django", "fastapi", "flask") for client in ("direct", "live")]
    assert races(found) == sorted(f"POST {path}" for path in [*paths, "/django/webtest", "/django/httpx"]), found
    assert re.search(r"not checked: POST /\{item\}: django-ninja's .*::test_ninja", found.output)
    assert found.summary.endswith("Checked 9 of 10 endpoints that wrote.")


GRAPHQL = """
import graphql

SCHEMA = graphql.build_schema('''
    type Query { count: Int }
    type Shelf { empty: Int, take: Int }
    type Mutation { empty: Int, take: Int, claim: Int, shelf: Shelf }
''')

def claim(info):
    left = run("SELECT count FROM stock")
    if not run("UPDATE stock SET count = ? WHERE count = ? RETURNING 1", left - 1, left):
        raise graphql.GraphQLError("please try again")

ROOT = {"empty": lambda info: run("UPDATE stock SET count = 0"), "take": lambda info: take("rope")[1], "claim": claim}
STORED = '''
    mutation A { empty }
    mutation B { ...Hidden }
    fragment Hidden on Mutation { empty: take }
    mutation C { shelf { empty } }
    mutation D { shelf { take } }
    mutation E { claim }
'''

@app.post("/graphql")
def execute():
    return graphql.graphql_sync(SCHEMA, STORED, ROOT | {"shelf": ROOT}, operation_name=request.json).formatted
"""


def test_each_graphql_mutation_is_an_endpoint(tmp_path):
    tests = """
@pytest.mark.parametrize("operation", "ABCDE")
def test_mutation(operation):
    assert "errors" not in app.test_client().post("/graphql", json=operation).json
"""

    found = check(tmp_path, shop=SHOP + GRAPHQL, test_shop=FIXTURE + tests)

    assert races(found) == ["POST /graphql (shelf.take)", "POST /graphql (take)"], found
    assert found.summary.endswith("Checked 5 of 5 endpoints that wrote.")


ORM = """
import datetime, enum, flask, sqlalchemy as sa
from sqlalchemy import orm

app, engine, Base = flask.Flask(__name__), sa.create_engine({url!r}), orm.declarative_base()
db = orm.Session(engine, expire_on_commit=False)
State = enum.Enum("State", ["hidden", "on_sale"])

class Item(Base):
    __tablename__ = "items"
    id = sa.Column(sa.Integer, primary_key=True)
    count = sa.Column(sa.Integer, default=5)
    state = sa.Column("order", sa.Enum(State), default=State.hidden)
    tags, since, image, is_new = map(sa.Column, [sa.JSON, sa.DateTime, sa.LargeBinary, sa.Boolean])

ON_SALE = dict(state=State.on_sale, tags=["it's"], since=datetime.datetime(2020, 1, 2), image=b"\\0'", is_new=True)

def route(view):
    app.post(f"/{{view.__name__}}", endpoint=view.__name__)(lambda: view() or "")
"""
ORM_FIXTURE = """
import pytest
from shop import *

@pytest.fixture(autouse=True)
def item():
    Base.metadata.create_all(engine)
    db.add(item := Item())
    db.commit()
    yield item
    db.close()
    Base.metadata.drop_all(engine)

def post(path, status=200):
    assert app.test_client().post(path).status_code == status
"""


@pytest.fixture(params=["sqlite", *(pytest.param(name, marks=pytest.mark.long) for name in ("psycopg", "psycopg2"))])
def models(request):
    if request.param == "sqlite":
        return ORM.format(url="sqlite:///shop.db")
    address = request.getfixturevalue("postgres_url").partition(":")[2]
    return ORM.format(url=f"postgresql+{request.param}:{address}")


def test_rolled_back_write_is_no_write_unless_commit_is_patched(tmp_path, models):
    views = """
def subtract(end):
    with orm.Session(engine) as own:
        own.get(Item, 1).count -= 1
        own.flush()
        getattr(own, end)()

@route
def preview(): subtract("close")

@route
def refuse(): return subtract("rollback") or ("", 409)

@route
def take(): subtract(flask.request.args["end"])

@route
def patched(): subtract("commit")

@route
def nested():
    with engine.begin() as own:
        savepoint = own.begin_nested()
        own.execute(sa.update(Item).values(count=0))
        savepoint.rollback()
"""
    tests = """
def test_preview(): post("/preview")
def test_refuse(): post("/refuse", 409)
def test_nested(): post("/nested")
def test_dry_run_first(): post("/take?end=rollback"), post("/take?end=commit")

def test_patched(monkeypatch):
    monkeypatch.setattr(orm.Session, "commit", orm.Session.flush)
    post("/patched")
"""

    found = check(tmp_path, shop=models + views, test_shop=ORM_FIXTURE + tests)

    assert races(found) == ["POST /take"], found
    assert re.findall(r"checked: (.*) \(", found.output) == [
        "POST /patched: its replay committed nothing, because the test has patched `commit`"
    ], found
    assert "all writes were rolled back in POST /nested, POST /preview, POST /refuse." in found.output, found
    assert found.summary.endswith("Checked 1 of 2 endpoints that wrote.")
    # A suite with only one of these passes if its request was refused, or rolled back to a savepoint.
    assert [check(tmp_path, f"-k {name}").status for name in ("nested", "refuse", "preview")] == [0, 0, 1]


def test_unflushed_sql_expression_does_not_prevent_the_check(tmp_path):
    views = """
@route
def take():
    db.get(Item, 1).count -= 1
    db.commit()
"""
    tests = """
def test_take(item):
    item.since = sa.func.now()
    post("/take")
"""

    found = check(tmp_path, shop=ORM.format(url="sqlite:///shop.db") + views, test_shop=ORM_FIXTURE + tests)

    assert races(found) == ["POST /take"], found


def test_change_that_the_test_has_not_flushed_is_in_the_copy(tmp_path, models):
    views = """
def sell(item):
    assert {name: getattr(item, name) for name in ON_SALE} == ON_SALE
    item.count -= 1
    db.commit()

@route
def look(): db.query(Item).one()

@route
def queried(): sell(db.query(Item).one())

@route
def cached(): sell(db.get(Item, 1))

@route
def replaced():
    db.add(Item(count=0))
    item = db.query(Item).filter(Item.count > 0).one()
    db.commit()
    sell(item)
"""
    tests = """
@pytest.mark.parametrize("path", ["/look", "/queried", "/cached"])
def test_changed(item, path):
    for name, value in (ON_SALE | {"count": 9}).items():
        setattr(item, name, value)
    post(path)

def test_replaced(item):
    db.delete(item)
    db.add(Item(**ON_SALE))
    post("/replaced")
"""

    found = check(tmp_path, shop=models + views, test_shop=ORM_FIXTURE + tests)

    assert races(found) == ["POST /cached", "POST /queried", "POST /replaced"], found
    assert "leave items.count = 8. One after the other, they leave 7." in found.text
    assert found.summary.endswith("Checked 3 of 3 endpoints that wrote.")
