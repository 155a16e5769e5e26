"""Changes to a server that do not make it more or less correct, and small servers to apply them to."""

import ast
import json
import shutil
from pathlib import Path

MEASURED = Path(__file__).parents[3] / "bench/check/servers"
PLACES = ("function", "helper", "module", "library", "task")

_GIFTS = """
import palm

def spend(store, code):
    store.put(code, (store.get(code) or b"") + b"x")

def ignore(store, code):
    pass

class Ledger:
    def __init__(self, store):
        self.store = store

    def update(self, code):
        spend(self.store, code)

    def __setitem__(self, code, value):
        spend(self.store, code)

class Receipt:
    def __init__(self, store, code):
        spend(store, code)

class Gift:
    def apply(self, store, code):
        spend(store, code)

class Nothing:
    def apply(self, store, code):
        pass

class Rule:
    def __init__(self, spends):
        self.spends = spends

    def apply(self, store, code):
        if self.spends:
            spend(store, code)

def spend_if(store, code, is_gift=False):
    if is_gift:
        spend(store, code)

HANDLERS, KINDS, RULES = dict(GIFT=spend), dict(GIFT=Gift), [Rule(False), Rule(True)]

class Gifts(palm.RegisteredServer):
    @palm.rpc
    def redeem(self, code: str) -> None:
{}
    def _spend(self, code):
        spend(self.store, code)

    def _on_GIFT(self, code):
        spend(self.store, code)
"""
_IS_GIFT = "code.startswith('GIFT-')"
DECLINING = {
    "returns early": f"if not {_IS_GIFT}:\n    return\nself._spend(code)",
    "short-circuits": f"{_IS_GIFT} and self._spend(code)",
    "writes first": f"self.store.put('last', b'')\nif {_IS_GIFT}:\n    self._spend(code)",
    "table of functions": "HANDLERS.get(code[:4], ignore)(self.store, code)",
    "table of classes": "KINDS.get(code[:4], Nothing)().apply(self.store, code)",
    "table of objects": f"RULES[{_IS_GIFT}].apply(self.store, code)",
    "chosen function": f"handle = spend if {_IS_GIFT} else ignore\nhandle(self.store, code)",
    "chosen object": f"kind = Gift() if {_IS_GIFT} else Nothing()\nkind.apply(self.store, code)",
    "computed name": "getattr(self, f'_on_{code[:4]}', len)(code)",
    "computed flag": f"spend_if(self.store, code, is_gift={_IS_GIFT})",
    "name of a dict's method": f"ledger = Ledger(self.store)\nif {_IS_GIFT}:\n    ledger.update(code)",
    "item assignment": f"ledger = Ledger(self.store)\nif {_IS_GIFT}:\n    ledger[code] = 1",
    "constructor": f"if {_IS_GIFT}:\n    Receipt(self.store, code)",
    "alias": f"use = self._spend\nif {_IS_GIFT}:\n    use(code)",
}
"""The bodies of functions with a race that only a code such as GIFT-1 reaches."""

_POSTS = """
import os, sqlite3, uuid
import palm

class Posts(palm.RegisteredServer):
    def __init__(self):
        {connect}

    @palm.rpc
    def post(self, text: str) -> str:
        {before}
        id = {next_id}
        self.store.put(f"post/{{id}}", text.encode())
        {after}
        return str(id)
"""
_INSERT = "self.db.execute('INSERT INTO ids DEFAULT VALUES RETURNING id').fetchall()[0][0]"
_SQLITE = """self.db = sqlite3.connect('app.db', isolation_level=None)
        self.db.execute('CREATE TABLE IF NOT EXISTS ids (id INTEGER PRIMARY KEY)')"""
_POSTGRES = """import psycopg
        self.connect = lambda: psycopg.connect(host='127.0.0.1', port=os.environ['SERVICE_PORT'], autocommit=True)
        self.connect().execute('SELECT pg_advisory_xact_lock(1); CREATE TABLE IF NOT EXISTS ids (id SERIAL)')"""
ID_SOURCES = {
    "uuid": ("pass", "uuid.uuid4()"),
    "redis": ("import redis; self.db = redis.Redis('127.0.0.1', os.environ['SERVICE_PORT'])", "self.db.incr('ids')"),
    "store": ("pass", "self.store.increment('ids')"),
    "sqlite": (_SQLITE, _INSERT),
    "postgres": (_POSTGRES, _INSERT.replace("self.db", "self.connect()")),
}
"""For each source of ids, the constructor's statement and the expression for a new id."""


def declining_server(name):
    return _GIFTS.format("".join(f"        {line}\n" for line in DECLINING[name].splitlines()))


def posting_server(source, *, is_buggy):
    """Return a server that stores a post under a new id. The buggy one also loses updates of a total."""
    connect, next_id = ID_SOURCES[source]
    read, write = "total = int(self.store.get('total') or 0)", "self.store.put('total', b'%d' % (total + 1))"
    return _POSTS.format(connect=connect, next_id=next_id, before=read * is_buggy, after=write * is_buggy)


def copy_measured(name, folder):
    """Copy a measured server into a folder, and return its label and its arguments for `palm check`."""
    shutil.copytree(MEASURED / name, folder, dirs_exist_ok=True)
    case = json.loads((folder / "case.json").read_text())
    return case["label"], case["arguments"]


def move_bodies(folder, place):
    """Move the bodies of the `rpc` methods in `server.py`. A library goes to the folder `site-packages`."""
    tree = ast.parse((folder / "server.py").read_text())
    classes = [node for node in tree.body if isinstance(node, ast.ClassDef) and node.bases]
    [server] = [node for node in classes if "Server" in ast.unparse(node.bases[0])]
    methods = [node for node in server.body if "palm.rpc" in ast.unparse(node)]
    if place == "function":
        return
    fronts = [_delegate(method, server.name.lower(), place) for method in methods]
    if place in ("helper", "task"):
        server.body += fronts
        (folder / "server.py").write_text(ast.unparse(tree))
        return
    home = folder / ("site-packages" if place == "library" else "")
    home.mkdir(exist_ok=True)
    (home / "moved.py").write_text(ast.unparse(tree))
    front = ast.parse(f"import moved\nfrom moved import *\nclass {server.name}(moved.{server.name}): pass")
    front.body[-1].body = fronts
    (folder / "server.py").write_text(ast.unparse(front))


def _delegate(method, server, place):
    """Rename a method, and return one with its old name that calls or enqueues it."""
    front = ast.parse(ast.unparse(method)).body[0]
    names = [argument.arg for argument in method.args.args[1:]]
    wait, prefix = ("await ", "a") if isinstance(method, ast.AsyncFunctionDef) else ("", "")
    if place == "task":
        method.name, front.returns = f"do_{method.name}", None
        method.decorator_list = [ast.parse("palm.rpc(retries=3)", mode="eval").body]
        payload = ", ".join(f"{name}={name}" for name in names)
        call = f"{wait}self.{prefix}enqueue('{server}.{method.name}', dict({payload}))"
    else:
        method.name, method.decorator_list = f"_do_{method.name}", []
        call = f"return {wait}self.{method.name}({', '.join(names)})"
    front.body = ast.parse(call).body
    return front
