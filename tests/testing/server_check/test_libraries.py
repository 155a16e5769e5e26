"""Each run and each instance starts afresh, whatever a library or a set-up function keeps between calls."""

import os
import textwrap

import pytest

from tests.support.tools import require

RACE = ["--call", "add", "{}"] * 2 + ["--replay", "0"]
SERVER = """
import palm
{}
class Shop(palm.RegisteredServer):
    @palm.rpc
    def add(self) -> int | None:
{}
"""
INCREMENT = "store.put('n', (store.get('n') or b'') + b'x')"
LIBRARIES = {
    "lock": f"import threading\nlock = threading.Lock()\ndef add(store):\n    with lock:\n        {INCREMENT}",
    "set of held keys": f"""
import time
held = set()
def add(store):
    while held:
        time.sleep(0.01)
    held.add('n')
    {INCREMENT}
    held.clear()
""",
    "singleton": f"""
class Client:
    shared = None
def add(store):
    store = Client.shared = Client.shared or store
    {INCREMENT}
""",
    "context variable": f"""
from contextvars import ContextVar
stores = ContextVar('stores', default=dict())
def add(store):
    store = stores.get().setdefault('default', store)
    {INCREMENT}
""",
    "plug-in that registers itself": """
PLUGINS = dict()
def add(store):
    import plugin
    PLUGINS['add'](store)
""",
}
PLUGIN = f"import tally\ndef add(store):\n    {INCREMENT}\ntally.PLUGINS['add'] = add"
SQLITE = """
import sqlite3
db = sqlite3.connect("app.db", isolation_level=None)
db.execute("PRAGMA journal_mode = {}")
def seed(sim):
    db.executescript("CREATE TABLE c (n); INSERT INTO c VALUES (0)")
"""
SQL_INCREMENT = "[(n,)] = db.execute('SELECT n FROM c')\ndb.execute('UPDATE c SET n = ?', [n + 1])"
REDIS = "import redis\ndb = redis.Redis()\ndef seed(sim):\n    db.set('n', 1)"
WITHOUT_ASYNCIO = "import redis, sys\nvars(redis).pop('asyncio', None)\nsys.modules['redis.asyncio'] = None\n"
DJANGO = """
import django
from django.conf import settings
if not settings.configured:
    apps = ["django.contrib.auth", "django.contrib.contenttypes"]
    settings.configure(INSTALLED_APPS=apps, DATABASES=dict(default={}))
django.setup()
from django.contrib.auth.models import Group
import old_django
def seed(sim):
    Group.objects.create(name="a")
"""
OLD_DJANGO = """
import django
from django.db import connections
django.VERSION = 3, 2, 0, "final", 0
connections.all = lambda: [connections["default"]]
connections.close_all = lambda: connections["default"].close()
"""
DJANGO_INCREMENT = "group = Group.objects.get()\ngroup.name += 'x'\ngroup.save()"
TEMPORARY = "import os, tempfile\npath = os.path.join(tempfile.gettempdir(), 'n')\ndef seed(sim):\n    open(path, 'x')"
FILE_INCREMENT = "text = open(path).read()\nwith open(path, 'r+') as file:\n    file.write(text + 'x')"


def long(*values, id):
    return pytest.param(*values, marks=pytest.mark.long, id=id)


@pytest.fixture
def check_add(check, tmp_path):
    """Check a server whose function `add` has this body. `site-packages` holds the libraries."""
    (tmp_path / "site-packages").mkdir()
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), f"{tmp_path}/site-packages"]))

    def run(head, body, *arguments):
        (tmp_path / "server.py").write_text(SERVER.format(head, textwrap.indent(body, " " * 8)))
        setup = ["--setup", "server:seed"] if "def seed" in head else []
        done = check("server.py", "--json", *setup, *arguments, PYTHONPATH=path)
        assert done.report, done.stderr
        return done.report

    return run


def kinds(findings):
    return [finding["kind"] for finding in findings]


@pytest.mark.parametrize("state", [name if name == "singleton" else long(name, id=name) for name in LIBRARIES])
def test_state_of_a_library_belongs_to_one_process(check_add, tmp_path, state):
    (tmp_path / "site-packages/tally.py").write_text(LIBRARIES[state])
    (tmp_path / "site-packages/plugin.py").write_text(PLUGIN)
    report = check_add("import tally", "tally.add(self.store)", *RACE)
    assert kinds(report["errors"]) == ["race"], report


@pytest.mark.parametrize(
    ("head", "body"),
    [
        pytest.param(SQLITE.format("WAL"), SQL_INCREMENT, id="SQLite with WAL"),
        long(SQLITE.format("DELETE"), SQL_INCREMENT, id="SQLite"),
        long(TEMPORARY, FILE_INCREMENT, id="temporary file"),
        long(REDIS, "db.set('n', int(db.get('n')) + 1)", id="Redis"),
        long(WITHOUT_ASYNCIO + REDIS, "db.set('n', int(db.get('n')) + 1)", id="redis-py before 4.2"),
        long(DJANGO.format("dict(ENGINE='django.db.backends.sqlite3', NAME='a.db')"), DJANGO_INCREMENT, id="Django"),
        long(DJANGO.format("dict(ENGINE='django.db.backends.postgresql', NAME='a')"), DJANGO_INCREMENT, id="Django PG"),
    ],
)
def test_set_up_leaves_nothing_to_the_next_run(check_add, tmp_path, head, body):
    (tmp_path / "site-packages/old_django.py").write_text(OLD_DJANGO)
    if "postgresql" in head:
        require("postgres")
    report = check_add(head, body, *RACE)
    assert kinds(report["errors"]) == ["race"], report


@pytest.mark.long
def test_file_can_disappear_between_two_reads(check_add):
    head = "import os, contextlib\ndef seed(sim):\n    open('flag', 'x')"
    body = "if os.path.exists('flag'):\n    open('flag').close()\n"
    body += "with contextlib.suppress(FileNotFoundError):\n    os.remove('flag')"
    assert kinds(check_add(head, body, *RACE)["errors"]) == ["new exception"]


@pytest.mark.long
def test_call_that_follows_another_at_once_is_no_race(check_add):
    """The thread keeps the serial runs waiting after each call, for longer than the key lives."""
    head = "import redis, threading, time"
    body = "threading.Thread(target=time.sleep, args=[2]).start()\n"
    body += "return redis.Redis().pipeline().append('n', 'x').pexpire('n', 900).execute()[0]"
    report = check_add(head, body, *RACE)
    assert (report["errors"], report["not_checked"]) == ([], {})


@pytest.mark.long
def test_instance_that_keeps_a_dropped_connection_is_a_question(check_add):
    require("postgres")
    head = "import functools, psycopg\nconnect = functools.cache(lambda: psycopg.connect(autocommit=True))\n"
    head += "def seed(sim):\n    with psycopg.connect() as db:\n        db.execute('CREATE TABLE c (n int UNIQUE)')"
    body = "connect().execute('INSERT INTO c VALUES (1) ON CONFLICT DO NOTHING')"
    report = check_add(head, body, "--max-runs=50")
    assert (report["errors"], [one["id"] for one in report["questions"]]) == ([], ["shop.add:connection"])


@pytest.mark.long
def test_async_sqlalchemy_pool_has_no_stale_connection(check, tmp_path):
    require("postgres")
    (tmp_path / "server.py").write_text("""
import os, palm, psycopg
from sqlalchemy.ext.asyncio import create_async_engine

def seed(sim):
    with psycopg.connect(url := sim.postgres()) as db:
        db.execute("CREATE TABLE c (n int UNIQUE)")
    os.environ["URL"] = url.replace("postgresql:", "postgresql+asyncpg:")

class Shop(palm.RegisteredServer):
    async def on_start(self):
        self.engine = create_async_engine(os.environ["URL"], isolation_level="AUTOCOMMIT")
        await (await self.engine.connect()).close()

    @palm.rpc
    async def add(self) -> None:
        async with self.engine.connect() as db:
            await db.exec_driver_sql("INSERT INTO c VALUES (1) ON CONFLICT DO NOTHING")
""")
    done = check("server.py", "--json", "--setup", "server:seed", "--only-required")
    assert (report := done.report), done.stderr
    assert (report["errors"], report["questions"], report["checked"]) == ([], [], ["add"])


@pytest.mark.long
def test_passlib_keeps_the_backend_that_it_has_loaded(check_add, tmp_path):
    """Like passlib, this stand-in replaces a class's bases, which a reset of its variables would not undo."""
    (tmp_path / "site-packages/passlib").mkdir()
    (tmp_path / "site-packages/passlib/__init__.py").write_text("""
backend = None
class Loaded:
    def hash(self):
        return backend("secret")
class Unloaded:
    def hash(self):
        global backend
        backend, Hasher.__bases__ = len, (Loaded,)
        return self.hash()
class Hasher(Unloaded): ...
""")
    report = check_add("import passlib", "self.store.put('n', b'%d' % passlib.Hasher().hash())", "--only-required")
    assert report["checked"] == ["add"], report


@pytest.mark.long
def test_driver_may_be_an_alias_of_another_module(check_add, tmp_path):
    """As after PyMySQL's `install_as_MySQLdb`."""
    (tmp_path / "site-packages/pure_driver.py").touch()
    (tmp_path / "site-packages/MySQLdb.py").write_text("import sys, pure_driver\nsys.modules['MySQLdb'] = pure_driver")
    report = check_add("import MySQLdb", f"store = self.store\n{INCREMENT}", *RACE)
    assert kinds(report["errors"]) == ["race"], report
