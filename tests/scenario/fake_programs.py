"""Generates scenarios whose fakes keep connections or common variables next to their records."""

from __future__ import annotations

from pathlib import Path

from palm.scenario.scenario import Scenario, load

SCENARIO = """
palm: scenario/1
name: pay
about: Each invoice is paid once.
clock: {limit: 60s}
world:
  hosts: {one: }
  services: {%(services)s}
  env: {BANK: "http://bank.invalid/", %(env)s}
  servers: {pay: {run: "payer.py:Pay", host: one}}
load: [{id: main, client: one, route: [pay.pay], messages: {count: 1, payload: words}}]
expect:
  finally: [{check: custom, run: "%(reader)s:prepare"}, {check: custom, run: "%(reader)s:check"}]
"""
PROGRAMS = """programs:
  - {id: first, host: one, run: "%(reader)s:prepare"}
  - {id: last, host: one, start: 5s, run: "%(reader)s:check"}
"""
SERVER = """
import os, time, urllib.request, palm
class Pay(palm.RegisteredServer):
    def pay(self, invoice: bytes) -> None:
        time.sleep(0.5)
        for variable in %r:
            urllib.request.urlopen(os.environ[variable] + "pay").close()
"""
HEADER = """
import enum, itertools, os, queue, sqlite3, threading, urllib.request
class Status(enum.Enum):
    PAID = 1
def ask(variable):
    with urllib.request.urlopen(os.environ[variable]) as response:
        return int(response.read())
"""
APPLICATION = """
def {name}(environ, start_response):
    if environ["PATH_INFO"] == "/pay":
        {record}
    start_response("200 OK", [])
    return [b"%d" % {count}]
"""
READERS = """
def prepare(_):
    {late}
    {prefix}use()
def check(_):
    {late}
    {prefix}use()
    assert {prefix}count() {comparison}, "wrong count"
"""
LAYOUTS = {  # the file with the state, the readers' imports at the top and in a function, and their prefix
    "one-file": ("outside.py", None, "", ""),
    "from-import": ("outside.py", "from outside import use, count", "", ""),
    "late-import": ("outside.py", "", "import outside", "outside."),
    "computed": ("outside.py", "import importlib; NAME = 'outside'", "it = importlib.import_module(NAME)", "it."),
    "neighbour": ("state.py", "import state", "", "state."),
    "package": ("kept/state.py", "from kept import state", "", "state."),
}
DRIVERS = {
    "sqlite": 'def connect():\n    return sqlite3.connect(os.environ["DB"], check_same_thread=False)',
    "postgres": 'import psycopg\ndef connect():\n    return psycopg.connect(os.environ["DB"], autocommit=True)',
}
CONNECTIONS = {
    "closed": """
db = connect()
def query():
    db.execute("SELECT 1")
def use():
    query(); db.close()
""",
    "closed-attribute": """
books.db = connect()
def query():
    books.db.execute("SELECT 1")
def use():
    query(); books.db.close()
""",
    "queue": """
idle = queue.Queue()
def query():
    db = connect() if idle.empty() else idle.get()
    db.execute("SELECT 1"); idle.put(db)
use = query
""",
    "drained-queue": """
idle = queue.SimpleQueue()
idle.put(connect())
def query():
    db = idle.get(); db.execute("SELECT 1"); idle.put(db)
def use():
    query(); idle.get().close()
""",
    "counter": """
idle, opened = [], 0
def query():
    global opened
    if not idle and opened < 1:
        opened += 1; idle.append(connect())
    db = idle.pop(); db.execute("SELECT 1"); idle.append(db)
use = query
""",
    "pool-object": """
class Pool:
    def __init__(self):
        self.idle, self.opened = [], 0
    def __enter__(self):
        if not self.idle and self.opened < 1:
            self.opened += 1; self.idle.append(connect())
        return self.idle[0]
    def __exit__(self, *_):
        pass
pool = Pool()
def query():
    with pool as db:
        db.execute("SELECT 1")
use = query
""",
}
RECORDS = """
paid, total = [], 0
class Books:
    def __init__(self):
        self.charges = 0
    def charge(self):
        self.charges += 1
books = Books()
def record():
    global total
    paid.append(Status.PAID); total += 1; books.charge()
"""
COUNTS = {"list": "paid.count(Status.PAID)", "number": "total", "attribute": "books.charges", "http": "ask('BANK')"}
COMMON = {  # definitions, and what the first service does; `seen()` must count only the calling service's requests
    "nothing": ("def note(): pass\ndef seen(): return total", "pass"),
    "list": ("keys = []\ndef note(): keys.append(1)\ndef seen(): return len(keys)", "note()"),
    "number": ("n = 0\ndef note():\n    global n\n    n += 1\ndef seen(): return n", "note()"),
    "class": ("class Db:\n    keys = []\ndef note(): Db.keys.append(1)\ndef seen(): return len(Db.keys)", "note()"),
    "class-number": ("class Db:\n    n = 0\ndef note(): Db.n += 1\ndef seen(): return Db.n", "note()"),
}


def with_connection(folder: Path, layout: str, style: str, count: str, driver: str, **options: bool) -> Scenario:
    """Write a scenario whose fake, checks and programs all use one module's connections."""
    state = DRIVERS[driver] + CONNECTIONS[style] + f"def count(): return {COUNTS[count]}"
    fake = APPLICATION.format(name="bank", record="query(); record()", count="total")
    service, env = "", 'DB: "{folder}/pay.db"'
    if driver == "postgres":
        service, env = 'db: {url: "postgresql://db/pay"}, ', 'DB: "postgresql://db/pay"'
    return _write(folder, layout, state, fake, service, env, ["BANK"], **options)


def with_two_fakes(folder: Path, layout: str, common: str, count: str, **options: bool) -> Scenario:
    """Write a scenario in which the bank is the second of two applications that use the same globals."""
    definitions, note = COMMON[common]
    state = f"{definitions}\nlabels = []\ndef use(): pass\ndef count(): return {COUNTS[count]}"
    state += "" if count == "http" else " * labels.count(Status.PAID)"
    fakes = APPLICATION.format(name="carrier", record=f"{note}; labels.append(Status.PAID)", count="len(labels)")
    fakes += APPLICATION.format(name="bank", record="note(); record()", count="seen()")
    service = 'carrier: {url: "http://carrier.invalid", run: "outside.py:carrier"}, '
    env = 'CARRIER: "http://carrier.invalid/"'
    return _write(folder, layout, state, fakes, service, env, ["CARRIER", "BANK"], **options)


def _write(folder, layout, state, fakes, service, env, requests, *, bug, programs, exact=True) -> Scenario:
    state_file, early, late, prefix = LAYOUTS[layout]
    files = {"payer.py": SERVER % (requests + ["BANK"] * bug), "kept/__init__.py": ""}
    files["outside.py"] = f"from {state_file[:-3].replace('/', '.')} import *"
    files[state_file] = HEADER + RECORDS + state + "\ndef current_total(): return total"
    files["outside.py"] += fakes.replace("% total", "% current_total()")
    reader = "outside.py" if early is None else "audit.py"
    readers = READERS.format(late=late, prefix=prefix, comparison="== 1" if exact else "<= 1")
    files[reader] = files.get(reader, early) + readers
    services = service + 'bank: {url: "http://bank.invalid", run: "outside.py:bank"}'
    files["pay.yaml"] = (SCENARIO + PROGRAMS * programs) % {"services": services, "env": env, "reader": reader}
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return load(folder / "pay.yaml")
