"""Each kind of bug is an error that its `replay:` line repeats, and the correct counterpart passes."""

import shlex
import textwrap

import pytest

SERVER = """
import asyncio, os, pickle, sqlite3, tempfile, time, uuid
from pathlib import Path
import palm, redis

db = redis.Redis()

def seed(sim):
    db.rpush("list", "first")

class Shop(palm.RegisteredServer):
    count = 0
{}
"""
KEEPS_KEY = """
@palm.rpc{options}
{prefix}def save(self, key: str, value: str) -> str:
    {name} = key
    {wait}(0.01)
    return {name} + value
"""
ASYNC = {"options": "", "prefix": "async ", "wait": "await asyncio.sleep"}
THREADED = {"options": "(concurrency=2)", "prefix": "", "wait": "time.sleep"}
COUNTS = """
@palm.rpc
async def take(self) -> bool:
    if self.count >= 3:
        return False
    {}
    {}
    return True
"""
COUNT, WAIT = "self.count += 1", "await asyncio.sleep(0.01)"
INSERTS = """
@palm.rpc
def insert(self, position: int, item: str) -> None:
    def change(pipe):
        items = pipe.lrange("list", 0, -1)
        pipe.multi()
        if position < len(items):
            pipe.linsert("list", "BEFORE", items[position], item)
        else:
            pipe.rpush("list", item)
    db.transaction(change, {})
"""
ENQUEUES_ONCE = """
@palm.rpc
def enqueue(self) -> None:
    def change(pipe):
        if not pipe.exists("queued"):
            pipe.multi()
            pipe.set("queued", 1).rpush("jobs", "job")
    db.transaction(change, {})
"""
PICKLES = """
@palm.rpc
def add(self) -> None:
    def change(pipe):
        count, _ = pickle.loads(pipe.get("n") or pickle.dumps((0, 0)))
        pipe.multi()
        pipe.set("n", pickle.dumps((count + 1, time.time())))
    db.transaction(change, {})
"""
LIMITS = """
@palm.rpc
def hit(self) -> bool:
    def change(pipe):
        if pipe.zcount("hits", time.time() - 1, "inf") >= 3:
            return False
        pipe.multi()
        pipe.zadd("hits", {{str(uuid.uuid4()): time.time()}})
        return True
    return db.transaction(change, {}, value_from_callable=True)
"""
CREATES = """
@palm.rpc
def create(self) -> bool:
    if os.path.exists("name"):
        return False
    with tempfile.NamedTemporaryFile(dir=".", delete=False) as draft:
        draft.write(b"text")
    try:
        os.{}(draft.name, "name")
    except FileExistsError:
        return False
    finally:
        Path(draft.name).unlink(missing_ok=True)
    return True
"""
INITIALIZES = """
@palm.rpc
def secret(self) -> str:
    if db.set("secret", "", nx=True, ex=5):
        db.set("secret", "value")
    return db.get("secret").decode(){}
"""
CACHES = """
@palm.rpc
def page(self) -> str:
    if not os.path.exists("page"):
        {}
    return Path("page").read_text()
"""
IN_PLACE = "Path('page').write_text('text')"
REPLACED = "(draft := Path(str(uuid.uuid4()))).write_text('text'); draft.replace('page')"
SWITCHES = """
@palm.rpc
def switch(self, on: bool) -> None:
    pipe = {}
    pipe.set("on", int(on))
    pipe.set("off", int(not on))
    getattr(pipe, "execute", int)()
"""
KINDS = {
    "memory of coroutines": [KEEPS_KEY.format(name=name, **ASYNC) for name in ("self.key", "own")],
    "memory of threads": [KEEPS_KEY.format(name=name, **THREADED) for name in ("self.key", "own")],
    "limit in memory": [COUNTS.format(WAIT, COUNT), COUNTS.format(COUNT, WAIT)],
    "order of a list": [INSERTS.format(watched) for watched in ("'other'", "'list'")],
    "second item in Redis": [ENQUEUES_ONCE.format(watched) for watched in ("'other'", "'queued'")],
    "pickle with a time": [PICKLES.format(watched) for watched in ("'other'", "'n'")],
    "limit for one second": [LIMITS.format(watched) for watched in ("'other'", "'hits'")],
    "file created twice": [CREATES.format(publish) for publish in ("rename", "link")],
    "half-written value": [INITIALIZES.format(otherwise) for otherwise in ("", " or 'busy'")],
    "equal call that arrives late": [CACHES.format(write) for write in (IN_PLACE, REPLACED)],
    "opposite flags": [SWITCHES.format(pipe) for pipe in ("db", "db.pipeline()")],
}
"""For each kind of bug, a buggy function and a correct one."""


@pytest.fixture
def check_function(check, tmp_path):
    def run(function, *arguments):
        (tmp_path / "server.py").write_text(SERVER.format(textwrap.indent(function, "    ")))
        done = check("server.py", "--setup", "server:seed", "--json", *arguments)
        assert done.report, done.stderr
        return done.report

    return run


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_bug_is_explained_and_replayed(check, check_function, kind):
    errors = check_function(KINDS[kind][0], "--max-runs=60")["errors"]
    error, *_ = [one for one in errors if len(one["calls"]) == 2]
    assert error["explanation"]
    replayed = check(*shlex.split(error["replay"])[2:], "--json")
    assert [one["id"] for one in replayed.report["errors"]] == [error["id"]]


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_correct_counterpart_passes(check_function, kind):
    report = check_function(KINDS[kind][1], f"--max-runs={260 if 'list' in kind else 90}")
    assert (report["errors"], report["not_checked"]) == ([], {})


@pytest.mark.long
@pytest.mark.parametrize("name", ["tempfile.mktemp(dir='.')", "f'{uuid.uuid4()}.part'", "f'.name.{os.getpid()}'"])
def test_temporary_file_that_a_crash_leaves_is_no_finding(check_function, name):
    function = (
        f"@palm.rpc\ndef save(self) -> None:\n    (draft := Path({name})).write_text('a')\n    draft.replace('name')"
    )
    report = check_function(function, "--call", "save", "{}", "--replay", "0/kill-after:file:2")
    assert (report["errors"], report["questions"]) == ([], [])


@pytest.mark.long
@pytest.mark.parametrize("calls_before", range(4))
def test_memory_that_differs_between_instances_is_no_race(check_function, calls_before):
    function = (
        "@palm.rpc\ndef add(self, key: str) -> None:\n    self.count += 1\n    db.hset('seen', f'{key}{self.count}', 1)"
    )
    arguments = ["--before", "add", '{"key": "a"}'] * calls_before
    arguments += ["--call", "add", '{"key": "a"}', "--call", "add", '{"key": "b"}']
    assert check_function(function, *arguments, "--replay", "0", "--max-runs=30")["errors"] == []


@pytest.mark.long
def test_duration_is_masked_however_many_digits_it_has(check_function):
    function = "@palm.rpc\ndef work(self) -> None:\n    began = time.time()\n    db.get('a')\n"
    function += "    db.hset('took', 's', (time.time() - began) / 10)"
    assert check_function(function, "--call", "work", "{}", "--replay", "0/delay-after:redis:1:60000ms")["errors"] == []


@pytest.mark.long
def test_value_that_varies_only_in_a_repeated_call_is_no_lost_effect(check_function):
    function = "@palm.rpc\ndef hit(self) -> None:\n    first = db.set('first', time.time(), nx=True, get=True)\n"
    function += "    db.set('age', time.time() - float(first) if first else 0)"
    assert check_function(function, "--call", "hit", "{}", "--replay", "0/kill-after:redis:2")["errors"] == []


@pytest.mark.long
def test_entry_that_ages_out_during_a_fault_is_no_lost_effect(check_function):
    function = "@palm.rpc\ndef hit(self) -> None:\n    db.ping()\n    db.zremrangebyscore('hits', 0, time.time() - 6)\n"
    function += "    db.zadd('hits', {'last' if db.zcard('hits') else 'first': time.time()})"
    arguments = "--before", "hit", "{}", "--call", "hit", "{}", "--replay", "0/slow-before:redis:6:8000ms"
    assert check_function(function, *arguments, "--max-runs=16")["errors"] == []
