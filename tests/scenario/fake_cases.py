"""Scenarios whose fakes, checks and programs use one another's files in different ways, each with its true verdict."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from pathlib import Path

from palm.scenario.scenario import Scenario, load

SERVER = """
import os, time, urllib.request, palm
class Pay(palm.RegisteredServer):
    def pay(self, invoice: bytes) -> None:
        time.sleep(0.5)
        for variable in REQUESTS:
            urllib.request.urlopen(os.environ[variable]).close()
def invoices(random):
    return [b"a"]
"""
HEADER = """
import dataclasses, datetime, decimal, enum, functools, importlib, itertools, logging, os, queue, re, sqlite3, threading
import time, types, urllib.request
def serve(handle):
    def application(environ, start_response):
        handle()
        start_response("200 OK", [])
        return []
    return application
def connect():
    return sqlite3.connect(os.environ["DB"], check_same_thread=False)
def once(count):
    assert count == 1, "wrong count"
"""
BANK = """
paid = []
@serve
def bank(): charge()
def charge(): paid.append(1)
def check(_): once(len(paid))
"""
CARRIER = """
labels = []
@serve
def carrier(): ship()
def ship(): labels.append(1)
"""


@dataclass(frozen=True)
class Case:
    """A scenario in which a server sends one request to each service, and a check counts those of the bank.

    Attributes:
        files: The source of each module. `outside` follows `HEADER`, and `payer` follows `SERVER`.
        refusal: A pattern for the error, if the scenario is refused.
        fix: The replacements in all files that do what the error advises.
    """

    files: dict[str, str]
    services: dict[str, str] = field(default_factory=lambda: {"bank": "outside.py:bank"})
    checks: tuple[str, ...] = ("outside.py:check",)
    programs: tuple[str, ...] = ()
    script: tuple[dict[str, str], ...] = ()
    stores: dict[str, str] = field(default_factory=dict)
    """The URL of each Redis or PostgreSQL service."""
    refusal: str = ""
    fix: dict[str, str] = field(default_factory=dict)
    is_simulated_only: bool = False
    """Whether only the simulator refuses it."""

    def write(self, folder: Path, *, pays_twice: bool, is_fixed: bool = False) -> Scenario:
        requests = [name.upper() for name in self.services] + ["BANK"] * pays_twice
        services = {name: {"url": f"http://{name}.invalid", "run": run} for name, run in self.services.items()}
        urls = {name.upper(): service["url"] + "/pay" for name, service in services.items()}
        messages = {"count": 1, "payload": "payer.py:invoices"}
        scenario = {
            "palm": "scenario/1",
            "name": "pay",
            "about": "The invoice is paid once.",
            "clock": {"limit": "60s"},
            "world": {
                "hosts": {"one": {}},
                "services": {name: {"url": url} for name, url in self.stores.items()} | services,
                "env": {"DB": "{folder}/pay.db", **urls, **self.stores},
                "servers": {"pay": {"run": "payer.py:Pay", "host": "one"}},
            },
            "load": [{"id": "main", "client": "one", "route": ["pay.pay"], "messages": messages}],
            "programs": [{"id": id, "host": "one", "run": run} for id, run in zip("ab", self.programs, strict=False)],
            "script": list(self.script),
            "expect": {"finally": [{"check": "custom", "run": run} for run in self.checks]},
        }
        files = {f"{name}.py": source for name, source in self.files.items()}
        files["outside.py"] = HEADER + files["outside.py"]
        files["payer.py"] = f"{SERVER}REQUESTS = {requests}\n{files.get('payer.py', '')}"
        files["pay.yaml"] = json.dumps({key: value for key, value in scenario.items() if value})
        for old, new in self.fix.items() if is_fixed else ():
            assert old in "".join(files.values()), old
            files = {name: text.replace(old, new) for name, text in files.items()}
        folder.mkdir(parents=True)
        for name, text in files.items():
            (folder / name).write_text(text)
        return load(folder / "pay.yaml")


def one_fake(source: str, **options) -> Case:
    return Case({"outside": BANK + source, **options.pop("files", {})}, **options)


def two_fakes(source: str, **options) -> Case:
    services = options.pop("services", {"carrier": "outside.py:carrier", "bank": "outside.py:bank"})
    return one_fake(CARRIER + source, services=services, **options)


AS_MODULES = {"outside.py:": "outside:"}
BOTH_USE = "def ship(): use()\ndef charge(): use(); paid.append(1)\n"
CONSTANTS = """
class Status(enum.Enum):
    PAID = 1
@dataclasses.dataclass(frozen=True)
class Price:
    cents: int = 5
HEADERS, LIMITS, PRICE, log = [("A", "b")], {"day": {3}}, Price(), logging.getLogger("bank")
FEE, DAY, ID, env = decimal.Decimal(1), datetime.date(2020, 1, 1), re.compile("a"), os.environ
def use(): return Status.PAID, list(HEADERS), LIMITS["day"], PRICE.cents, Price(), log.debug(""), FEE, DAY, ID, env
"""
COMMON_DATA = {
    "list": "keys = []\ndef use(): keys.append(1)",
    "emptied-list": "keys = []\ndef use(): keys.pop() if keys else keys.append(1)",
    "number": "keys = 0\ndef use():\n    global keys\n    keys += 1",
    "new-global": "def use():\n    global keys\n    keys = globals().get('keys', 0) + 1",
    "class": "class keys:\n    count = 0\ndef use(): keys.count += 1",
    "slots": "class Db:\n    __slots__ = ['last']\nkeys = Db()\ndef use(): keys.last = object()",
    "nested": "keys = {'a': types.SimpleNamespace(seen=set())}\ndef use(): keys['a'].seen.add(object())",
    "large-table": "keys = {n: [n] * 9 for n in range(9000)}\ndef use(): keys[0].append(1)",
    "default": "def keys(seen=[]): seen.append(1)\ndef use(): keys()",
    "iterator": "keys = itertools.count().__next__\ndef use(): keys()",
    "cache": "@functools.cache\ndef keys(): return []\ndef use(): keys().append(1)",
    "thread": "keys = []\ndef use(): threading.Thread(target=lambda: keys.append(1)).start()",
}
FLASK = """
import flask
def make(records):
    app = flask.Flask("fake")
    app.get("/pay")(lambda: records.append(flask.request.path) or "")
    app.records = records
    return app
"""
CACHES = {
    "global": "kept = None\ndef db():\n    global kept\n    kept = kept or connect()\n    return kept",
    "function": "@functools.cache\ndef kept(): return connect()\ndef db(): return kept()",
    "dict": "kept = {}\ndef db(): return kept.get(0) or kept.setdefault(0, connect())",
    "class": "class kept:\n    db = None\ndef db():\n    kept.db = kept.db or connect()\n    return kept.db",
    "object": "class Db:\n    it = functools.cached_property(lambda _: connect())\nkept = Db()\ndb = lambda: kept.it",
    "queue": "kept = queue.SimpleQueue()\n"
    "def db():\n    it = connect() if kept.empty() else kept.get()\n    kept.put(it)\n    return it",
}
FAKE_QUERIES = "\ndef query(_=None): db().execute('SELECT 1')\ndef charge(): query(); paid.append(1)\n"
NEW_CONNECTIONS = {"db().execute": "connect().execute"}
QUERY_FIRST = ("outside.py:query", "outside.py:check")
ON_IMPORT = "kept = connect()\ndb = lambda: kept" + FAKE_QUERIES + "def close(_): db().close()\n"
WITHOUT_KEPT = {"lambda: kept": "connect"}
LATE = {
    "outside": "@serve\ndef bank():\n    import records\n    records.paid.append(1)",
    "records": "paid = []",
    "audit": "import records, time\ndef check(_): assert len(records.paid) == 1, 'wrong count'\n"
    "def watch(client): time.sleep(5); assert records.paid",
    "payer": "import records",
}
AT_THE_TOP = {"@serve\ndef bank():\n": "import records\n@serve\ndef bank():\n"}
TABLE = "CREATE TABLE IF NOT EXISTS seeds (id int PRIMARY KEY, other int REFERENCES seeds ON DELETE CASCADE)"
SEED = "; INSERT INTO seeds SELECT count(*), NULL FROM seeds"
BODY = "BEGIN DELETE FROM seeds WHERE id < 0; UPDATE seeds SET other = NULL; END"
TRIGGER = f"{TABLE}; CREATE TRIGGER IF NOT EXISTS tidy AFTER INSERT ON seeds {BODY}"
FUNCTION = f"{TABLE}; CREATE OR REPLACE FUNCTION tidy() RETURNS void LANGUAGE plpgsql AS $$ {BODY} $$"
SQLITE = "connect().executescript({!r})\n".format
POSTGRES = "import psycopg\nwith psycopg.connect(os.environ['PG']) as db: db.execute({!r})\n".format
REDIS = "import redis\nredis.Redis.from_url(os.environ['KEYS']).{}('seeds')\n".format
WRITES_ON_IMPORT = {
    "sqlite": (SQLITE(TRIGGER), SQLITE(TRIGGER + SEED), {}),
    "postgres": (POSTGRES(FUNCTION), POSTGRES(FUNCTION + SEED), {"PG": "postgresql://db.invalid/pay"}),
    "redis": (REDIS("get"), REDIS("incr"), {"KEYS": "redis://keys.invalid"}),
    "file": (
        "os.makedirs(os.environ['DB'] + '.logs', exist_ok=True); open(__file__).close(); open(os.devnull, 'w').close()",
        "with open(os.environ['DB'] + '.log', 'a') as log: log.write('started')",
        {},
    ),
}
"""For each store, code that leaves its data unchanged, code that changes it, and the services that both need."""
late_import = Case(LATE, checks=("audit.py:check",))

CASES = {
    "ordinary": one_fake(""),
    "file-with-server": one_fake("", files={"payer": "import outside\noutside.paid.append('its own')"}),
    "two-services-with-own-data": two_fakes("def check(_): once(len(paid) * len(labels))"),
    "two-services-with-constants": two_fakes(BOTH_USE + CONSTANTS),
    "two-flask-applications": two_fakes(
        FLASK + "carrier, bank = make([]), make([])\ndef check(_): once(len(bank.records))"
    ),
    "two-files-with-a-helper": one_fake(
        "import settings\ndef charge(): paid.append(settings.FEES['card'])",
        files={
            "settings": "FEES = {'card': 1}",
            "post": HEADER + "import settings\nsent = []\ncarrier = serve(lambda: sent.append(settings.FEES['card']))",
        },
        services={"carrier": "post.py:carrier", "bank": "outside.py:bank"},
    ),
    "two-modules-with-common-data": two_fakes(
        BOTH_USE + COMMON_DATA["list"], services={"carrier": "outside:carrier", "bank": "outside:bank"}
    ),
    "file-and-module-with-common-data": two_fakes(
        BOTH_USE + COMMON_DATA["list"], services={"carrier": "outside.py:carrier", "bank": "outside:bank"}
    ),
    **{
        f"two-services-with-common-{name}": two_fakes(
            BOTH_USE + source, refusal="carrier and bank both use `keys` of .*outside.py.*`module:name`", fix=AS_MODULES
        )
        for name, source in COMMON_DATA.items()
    },
    "two-services-with-a-free-lock": two_fakes(
        BOTH_USE + "lock, outer = threading.Lock(), threading.RLock()\n"
        "def use():\n    with outer, outer:\n        lock.acquire(); time.sleep(0.1); lock.release()"
    ),
    "two-services-with-a-held-lock": two_fakes(
        BOTH_USE + "lock = threading.Lock()\ndef use(): lock.acquire(blocking=False)",
        refusal="carrier and bank both use `lock`",
        fix=AS_MODULES,
    ),
    "two-services-with-a-lock-in-a-closure": two_fakes(
        BOTH_USE + "def use(lock=threading.Lock()): lock.acquire(blocking=False)",
        refusal="carrier and bank both use `use`",
        fix=AS_MODULES,
    ),
    "two-services-with-records-that-a-check-reads": two_fakes(
        "def ship(): paid.append(1)\ndef check(_): once(len(paid) - 1)"
    ),
    "check-computes-the-name": two_fakes(
        "NAME = 'paid'\ndef ship(): paid.append(1)\ndef check(_): once(len(globals()[NAME]) - 1)",
        refusal="both use `paid`",
        fix=AS_MODULES,
    ),
    "check-calls-an-application": two_fakes(
        BOTH_USE
        + COMMON_DATA["list"]
        + "\ndef carrier(environ, start_response): return serve(ship)(environ, start_response)"
        "\ndef bank(environ, start_response): return serve(charge)(environ, start_response)"
        "\ndef check(_): carrier({}, print); once(len(paid))",
        refusal="both use `keys`",
        fix=AS_MODULES,
    ),
    "two-closures-with-common-list": two_fakes(
        FLASK + "carrier, bank = make(paid), make(paid)\ndef check(_): once(len(paid) - 1)",
        refusal="both use `paid`",
        fix=AS_MODULES,
    ),
    "two-coroutines-with-common-list": two_fakes(
        "async def bank(scope, receive, send):\n    if scope['type'] == 'http':\n        paid.append(ship())\n"
        "        await send({'type': 'http.response.start', 'status': 200})\n"
        "        await send({'type': 'http.response.body'})\n"
        "async def carrier(*args): await bank(*args)\ndef check(_): once(len(paid) - 1)",
        refusal="both use `labels`",
        fix=AS_MODULES,
    ),
    "one-application-twice": two_fakes(
        "",
        services={"bank": "outside.py:bank", "carrier": "outside.py:bank"},
        refusal="bank and carrier both run the file of `paid`.*its own file and variables",
        fix={'carrier.invalid", "run": "outside.py:bank': 'carrier.invalid", "run": "outside.py:carrier'},
    ),
    "records-under-another-name": two_fakes(
        BOTH_USE + CONSTANTS + "def both(): return paid, labels\nbooks = both()\ndef check(_): once(len(books[0]))",
        refusal="both run the file of `paid` of .*outside.py, which check check uses",
        fix=AS_MODULES,
    ),
    "helper-changed-on-import": one_fake(
        "import settings\ndef charge(): paid.append(settings.FEE)",
        files={"settings": "FEE = 1", "post": HEADER + "import settings\nsettings.FEE = 2\ncarrier = serve(list)"},
        services={"carrier": "post.py:carrier", "bank": "outside.py:bank"},
        refusal="service bank uses `FEE` of .*settings.py, which the file of service carrier changes",
        fix={"outside.py:": "outside:", "post.py:": "post:"},
    ),
    **{
        f"two-services-prepare-{name}-on-import": two_fakes(source, stores=stores)
        for name, (source, _, stores) in WRITES_ON_IMPORT.items()
    },
    **{
        f"two-services-write-to-{name}-on-import": two_fakes(
            source,
            stores=stores,
            refusal="carrier and bank both run .*outside.py, which changes rows, keys or files.*`module:name`",
            fix=AS_MODULES,
            is_simulated_only=True,
        )
        for name, (_, source, stores) in WRITES_ON_IMPORT.items()
    },
    "common-helper-writes-on-import": one_fake(
        "import seeds",
        files={"seeds": HEADER + SQLITE(TABLE + SEED), "post": HEADER + "import seeds\ncarrier = serve(list)"},
        services={"carrier": "post.py:carrier", "bank": "outside.py:bank"},
        refusal="both run .*seeds.py, which changes rows",
        fix={"outside.py:": "outside:", "post.py:": "post:"},
        is_simulated_only=True,
    ),
    "own-files-write-through-a-helper-on-import": one_fake(
        "import seeds\nseeds.add()",
        files={
            "seeds": f"{HEADER}def add(): {SQLITE(TABLE + SEED)}",
            "post": HEADER + "import seeds\nseeds.add()\ncarrier = serve(list)",
        },
        services={"carrier": "post.py:carrier", "bank": "outside.py:bank"},
    ),
    "programs-read-records": one_fake(
        CONSTANTS + "def main(_): use(); time.sleep(5); assert paid", programs=("outside.py:main",) * 2
    ),
    "programs-configure-the-fake": one_fake(
        "modes = []\ndef main(_): modes.append(1)\ndef charge(): paid.append(len(modes))",
        programs=("outside.py:main",) * 2,
    ),
    "programs-with-own-variables": one_fake(
        "x, y = [], []\ndef first(_): x.append(1)\ndef second(_): y.append(1)",
        programs=("outside.py:first", "outside.py:second"),
    ),
    "programs-with-own-helpers": one_fake(
        "",
        files={"ids": "used = []", "shop": "import ids\ndef main(_): ids.used.append(1); assert ids.used == [1]"},
        programs=("shop.py:main",) * 2,
    ),
    "programs-with-common-variable": one_fake(
        "mine = []\ndef main(_):\n    mine.append(1); assert mine == [1]",
        programs=("outside.py:main",) * 2,
        refusal="programs a and b both use `mine`.*create the variable in the program's function",
        fix={"    mine.append": "    mine = []; mine.append"},
    ),
    "programs-import-common-variable": one_fake(
        "mine = []",
        files={"shop": "from outside import *\ndef main(_): mine.append(1)"},
        programs=("shop.py:main",) * 2,
        refusal="programs a and b both use `mine`.*`module:name`",
        fix=AS_MODULES,
    ),
    "only-the-fake-caches": one_fake(CACHES["global"] + FAKE_QUERIES),
    **{
        f"connection-cached-in-{name}": one_fake(
            source + FAKE_QUERIES,
            checks=QUERY_FIRST,
            refusal="check query uses `kept` of .*where service bank.* has opened.*new connection in each function",
            fix=NEW_CONNECTIONS,
            is_simulated_only=True,
        )
        for name, source in CACHES.items()
    },
    "pool-in-a-neighbour": one_fake(
        "import pool\ndb = lambda: pool.db()" + FAKE_QUERIES,
        files={"pool": HEADER + CACHES["object"], "shop": "import outside\ndef main(_): outside.query()"},
        programs=("shop.py:main",) * 2,
        refusal="uses `kept` of .*pool.py, where program a has opened",
        fix=NEW_CONNECTIONS,
    ),
    "connection-cached-before-a-restart": one_fake(
        CACHES["global"] + "\ndef main(_): db().execute('SELECT 1'); time.sleep(2)",
        programs=("outside.py:main",),
        script=({"id": "die", "at": "1s", "do": "client.crash", "client": "a"},),
        refusal="program a uses `kept` of .*where an earlier start of it has opened",
        fix=NEW_CONNECTIONS,
    ),
    "connection-opened-on-import": one_fake(ON_IMPORT, checks=QUERY_FIRST, programs=("outside.py:query",)),
    "connection-closed-last": one_fake(ON_IMPORT, checks=("outside.py:close", "outside.py:check")),
    "connection-closed-by-check": one_fake(
        ON_IMPORT,
        files={"audit": "from outside import kept\ndef query(_): kept.execute('SELECT 1')"},
        checks=("outside.py:close", "audit.py:query", "outside.py:check"),
        refusal="check query uses `kept` of .*where check close has opened or closed",
        fix=WITHOUT_KEPT,
    ),
    "connection-closed-by-program": one_fake(
        ON_IMPORT, programs=("outside.py:close",), refusal="where program a has opened or closed", fix=WITHOUT_KEPT
    ),
    "pool-filled-on-import": one_fake(
        "kept = [connect()]\ndb = lambda: kept[0]" + FAKE_QUERIES,
        programs=("outside.py:query",),
        refusal="both take connections from `kept`",
        fix=NEW_CONNECTIONS,
    ),
    "program-crashes-on-common-connection": one_fake(
        ON_IMPORT + "def charge(): db().execute('SAVEPOINT s'); paid.append(1)\n"
        "def main(_): time.sleep(5); db().execute('BEGIN')",
        programs=("outside.py:main",),
        refusal="program a raised OperationalError.*possibly because .* share the connection in `kept`",
        fix=WITHOUT_KEPT,
    ),
    "late-import": late_import,
    "late-import-through-another-module": replace(
        late_import,
        files=LATE
        | {"between": "import records", "payer": "import between"}
        | {"outside": LATE["outside"].replace("import records", "from between import records")},
    ),
    "late-import-of-a-shared-module": replace(
        late_import, files=LATE | {"outside": "import records\n" + LATE["outside"]}
    ),
    "late-import-after-a-program": replace(
        late_import,
        programs=("audit.py:watch",),
        refusal="program a already has its own copy of it: import it at the top of .*outside.py",
        fix=AT_THE_TOP,
    ),
    "late-import-by-name": replace(
        late_import,
        files=LATE | {"outside": "@serve\ndef bank():\n    importlib.import_module('rec' + 'ords').paid.append(1)"},
        refusal="imports .*records.py by its name.*use an `import` statement",
        fix={"importlib.import_module('rec' + 'ords')": "import records; records"},
        is_simulated_only=True,
    ),
    "late-import-that-never-runs": Case(
        {
            "outside": "paid = []\n@serve\ndef bank():\n    paid.append(1)\n    if not paid: import records",
            "records": "orders = []",
            "shop": "import records\ndef main(_): records.orders.append(1)",
            "audit": "from records import orders\nfrom outside import *\ndef check(_): once(len(paid) * len(orders))",
        },
        checks=("audit.py:check",),
        programs=("shop.py:main",),
        refusal="check check uses its own copy of `orders` of .*records.py, without the changes of program a",
        fix=AT_THE_TOP,
    ),
}
