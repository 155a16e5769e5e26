"""`palm simulate --explore` also delays and refuses operations, loses replies, and kills a scenario's programs."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.cli.main import main
from palm.lab.faults.plan import plan_search
from palm.lab.faults.runs import Trials
from palm.lab.sweep import SweepTask
from palm.scenario.run.simulation import run
from palm.scenario.run.tracing import Tracing
from palm.scenario.scenario import load, parse
from tests.support.tools import require
from tests.testing.ticket_bugs import BUGS_BY_FAULT, plant

APP = """
import asyncio, json, os, sqlite3, threading, time
from collections.abc import Iterator
from contextlib import suppress
import palm, redis, requests
from redis.backoff import NoBackoff
from redis.retry import Retry

def connect(**options):
    return redis.Redis("cache", retry=Retry(NoBackoff(), 0), **options)

def numbers(key):
    return [int(item) for item in connect().lrange(key, 0, -1)]

def bank(environ, respond):
    respond("200 OK", [])
    return [b"ok"]

class Shop(palm.RegisteredServer):
    def on_start(self):
        self.cache = connect()
        {start}

    @palm.function({options})
    {define} order(self, number: {hint}) -> {returns}:
        {body}

class Stock(palm.RegisteredServer):
    @palm.function({stock_options})
    def take(self, number: int) -> None:
        {stock}
{more}

def check(history):
    cache, failed = connect(), {{item.sequence for item in history.received.get("main", ()) if item.error}}
    {check}
"""
SCENARIO = """
palm: scenario/1
name: shop
about: The orders survive a fault.
clock: {{limit: 25s, settle: 20s}}
world:
  hosts: {{edge: , one: , two: }}
  services: {{cache: {{url: "redis://cache"}}, bank: {{url: "http://bank", run: "shop.py:bank"}}}}
  env: {{DATA: "{{folder}}/data"}}
  servers:
    shop: {{run: "shop.py:Shop", hosts: [{hosts}], functions: [order]}}
    stock: {{run: "shop.py:Stock", host: one, functions: [take]}}
{work}
expect:
  finally: [{{check: custom, run: "shop.py:check"}}{checks}]
{expect}
"""
LOAD = "load: [{{id: main, client: edge, route: [{route}], messages: {{count: {count}, payload: numbers}}, {job}}}]"
PROGRAM = 'programs: [{id: job, host: edge, run: "shop.py:main"}]'
EXACTLY_ONCE = ", {check: exactly-once, job: main}"
RESULTS = ", {check: results, job: main, file: expected.txt}"
PUSH = "self.cache.rpush('log', number)"


def write(folder, *body, count=3, job="window: 1", work=None, hosts="one", checks="", expect="", **parts):
    defaults = {"start": "pass", "options": "", "stock_options": "", "stock": "pass", "more": "", "check": "pass"}
    parts = defaults | {"define": "def", "hint": "int", "returns": "int | None"} | parts
    (folder / "shop.py").write_text(APP.format(body="\n        ".join(body), **parts))
    work = work or LOAD.format(count=count, job=job, route=parts.get("route", "shop.order"))
    (folder / "shop.yaml").write_text(SCENARIO.format(work=work, hosts=hosts, checks=checks, expect=expect))
    return folder / "shop.yaml"


@pytest.fixture
def explore(capsys):
    def run_command(file, kinds, *options):
        code = main(["simulate", str(file), "--explore", "--jobs", "1", *(["--faults", kinds] * bool(kinds)), *options])
        output = "".join(capsys.readouterr())
        return code, json.loads(output) if "--json" in options else output

    return run_command


def faults_of(file, kind):
    return sorted(plan_search(load(file), 1, [kind]).faults, key=lambda fault: fault.nth)


def try_fault(file, fault):
    return Trials(SweepTask(str(file), 1), plan_search(load(file), 1).usual).try_fault(fault)


def source_at(position):
    file, _, number = position.rpartition(":")
    return Path(file).read_text().splitlines()[int(number) - 1].strip()


# -- aiming -----------------------------------------------------------------------------------------------------------

REQUESTS = [
    "self.cache.set('open', 1)",
    "self.cache.get('write')",
    "self.cache.pipeline().get('k').set('k', 1).execute()",
    "requests.get('http://bank/set')",
    "requests.post('http://bank/open')",
]
FILE_WRITE = "os.close(os.open(os.environ['DATA'] + '-set-get', os.O_CREAT | os.O_WRONLY))"
TIMED = """
def timed(self, index, number, operation):
    began = time.time()
    try:
        operation()
    except (OSError, redis.ConnectionError):
        HIT.append(f"refused {index} {number}")
    if time.time() - began > 2:
        HIT.append(f"delayed {index} {number}")
    assert not HIT, HIT.pop()
HIT = []
"""


@settings(max_examples=2, deadline=None)
@given(operations=st.lists(st.sampled_from([*REQUESTS, FILE_WRITE]), min_size=1, max_size=3), count=st.integers(1, 4))
@example(operations=[FILE_WRITE, REQUESTS[3], REQUESTS[2], REQUESTS[0]], count=4)
def test_each_place_gets_three_delays_and_each_request_a_refusal(operations, count, tmp_path_factory):
    """The server reports which operation was hit. Their descriptions contain each other's commands."""
    body = [f"timed(self, {index}, number, lambda: {operation})" for index, operation in enumerate(operations)]
    check = "return ' '.join(item.error for item in history.received['main']).strip()"
    file = write(tmp_path_factory.mktemp("shop"), *body, count=count, more=TIMED, check=check)
    hits = []
    for fault in faults_of(file, "delay") + faults_of(file, "refuse"):
        scenario = parse(replace(fault, resend=False).added_to(str(file)), str(file))
        [report] = [check.why for check in run(scenario, 1).checks[1:2]]
        hits.append(report.removeprefix("check: AssertionError: "))
    places = range(len(operations))
    delays = [f"delayed {index} {number}" for number in range(min(count, 3)) for index in places]
    assert sorted(hit for hit in hits if hit.startswith("delayed")) == sorted(delays)
    refused = sorted(int(hit.split()[1]) for hit in hits if not hit.startswith("delayed"))
    assert refused == [index for index in places if operations[index] != FILE_WRITE]


def test_fault_at_another_line_does_not_count(tmp_path):
    file = write(tmp_path, PUSH, count=1)
    faults = faults_of(file, "delay") + faults_of(file, "refuse")
    assert [try_fault(file, fault).is_tried for fault in faults] == [True, True]
    write(tmp_path, "pass", PUSH, count=1)
    assert [try_fault(file, fault).is_tried for fault in faults] == [False, False]


def test_timeline_does_not_change_the_run(tmp_path):
    body = "await self.astore.put('set', b'v')", "await self.acall('stock.take', number)", "self.cache.set('k', 1)"
    body = FILE_WRITE, "os.path.exists(os.environ['DATA'] + '-set-get')", *body, "return 1"
    script = "script: [{id: lag, at: 0s, do: intercept, effect: set, nth: 4, fault: delay, by: 1s}]"
    work = LOAD.format(count=3, job="window: 3", route="shop.order") + f"\n{script}"
    file = write(tmp_path, *body, define="async def", work=work, stock="connect().set('s', 1)")
    assert plan_search(load(file), 1).baseline.trace_hash == run(load(file), 1).trace_hash


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("position", ["0", ">"])
def test_empty_read_of_a_stream_does_not_get_the_kill(protocol, position, tmp_path):
    start = f"self.cache = connect(protocol={protocol}); self.cache.xgroup_create('s', 'g', mkstream=True)"
    add = "number == 1 and self.cache.xadd('s', {'n': 1})"
    reads = [f"self.cache.xreadgroup('g', 'c', {{'s': {id!r}}})" for id in dict.fromkeys([">", position])]
    file = write(tmp_path, add, *reads, count=2, start=start)
    kills = [kill for kill in faults_of(file, "kill") if kill.place.callers[-1].text == reads[-1]]
    assert kills[-1].nth == 2 * len(reads)


# -- bugs -------------------------------------------------------------------------------------------------------------

READ_AND_WRITE = (
    "seen = set(json.loads(self.cache.get('k') or '[]'))",
    "self.cache.set('k', json.dumps([*seen | {number}]))",
)


def test_delay_finds_a_lost_update_and_its_step_repeats_it(tmp_path, explore):
    check = "assert len(json.loads(cache.get('k'))) == 4, 'lost'"
    file = write(tmp_path, *READ_AND_WRITE, count=4, job="rate: 2/s", hosts="one, two", check=check)
    code, output = explore(file, "all")
    assert code == 1 and "BROKEN  delayed at SET" in output and "In between" in output
    [saved] = map(load, (tmp_path / "found").iterdir())
    file.write_text(file.read_text() + "script:\n  " + re.findall(r"^step +(.*)", output, re.MULTILINE)[-1])
    pasted = run(load(file), 1)
    assert pasted.trace_hash == run(saved, 1).trace_hash == saved.found.trace and "lost" in pasted.checks[1].why


def test_delay_of_a_later_message_finds_what_the_next_one_would_repair(tmp_path, explore):
    body = "count = self.cache.rpush('log', number)", "self.cache.set('count', count)"
    check = "assert int(cache.get('count')) == 3"
    file = write(tmp_path, *body, job="rate: 30/m", hosts="one, two", check=check)
    _, report = explore(file, "delay", "--json", "--keep-going")
    verdicts = [fault["verdict"] for fault in report["faults"] if fault["effect"] == "SET"]
    assert verdicts == ["holds", "broken", "holds"]


def test_refusal_finds_an_error_that_is_dropped(tmp_path, explore):
    file = write(tmp_path, f"with suppress(redis.RedisError): {PUSH}", check="assert {*numbers('log')} == {0, 1, 2}")
    code, report = explore(file, "all", "--json")
    assert code == 1 and [kill["verdict"] for kill in report["kills"]] == ["holds"] and report["lines"] == 1
    assert [fault["fault"] for fault in report["faults"] if fault["found"]] == ["refuse"]


def test_account_shows_the_recovery_after_a_kill(tmp_path, explore):
    claim = "if not self.cache.set(number, 1, nx=True): return"
    code, output = explore(write(tmp_path, claim, PUSH, count=1, check="assert numbers('log')"), "")
    assert code == 1 and "returned early, so `RPUSH log 0` never happened" in output
    assert re.search(r"\*\*\* killed\n.* was started\n.* starts shop.order\n.* SET 0 1 NX -> nil\n", output)


def test_account_keeps_the_delayed_message_among_many_others(tmp_path, explore):
    body = "began = time.time()", PUSH, "assert time.time() - began < 2, 'late'"
    file = write(tmp_path, *body, count=20, job="rate: 20/s", options="concurrency=4", checks=EXACTLY_ONCE)
    _, output = explore(file, "delay")
    assert re.search(r"raises AssertionError: late\n.* other steps are left out", output)


# -- excuses ----------------------------------------------------------------------------------------------------------

GENERATOR = {"returns": "Iterator[int]"}
IMPATIENT = "connect(socket_timeout=1).rpush('log', number)"
ASYNC_PUSH = f"await asyncio.to_thread(lambda: {PUSH})"
TAKE = "connect().rpush('log', number)"
MIDDLEWARE = """
    @palm.middleware
    def around(self, call):
        connect().get('before')
        yield
        connect().set('after', 1)
"""
FLUSHER = """
from concurrent.futures import Future

def flush(waiting):
    while not time.sleep(1):
        batch, waiting[:] = waiting[:], []
        try:
            batch and connect().rpush('log', len(batch))
        except redis.RedisError as error:
            [future.set_exception({}) for future in batch]
        else:
            [future.set_result(None) for future in batch]
"""
START_FLUSH = "threading.Thread(target=flush, args=[self.waiting]).start()"
WAIT_FOR_FLUSH = "self.waiting.append(future := Future())", "future.result()"
FLUSHED = {"start": f"self.waiting = []; {START_FLUSH}", "options": "concurrency=3", "job": "window: 3"}
PASSED_ON = {
    "refusal of a background flush": ("refuse", WAIT_FOR_FLUSH, FLUSHED | {"more": FLUSHER.format("error")}),
    "refusal of a flush that the first call starts": (
        "refuse",
        [f"number or {START_FLUSH}", *WAIT_FOR_FLUSH],
        FLUSHED | {"start": "self.waiting = []", "more": FLUSHER.format("error")},
    ),
    "refusal": ("refuse", [PUSH], {}),
    "refusal as another error": ("refuse", ["try: " + PUSH, "except redis.RedisError: raise KeyError(1)"], {}),
    "refusal in a called server": ("refuse", ["self.call('stock.take', number)"], {"stock": TAKE}),
    "refusal in a batch": (
        "refuse",
        ["self.cache.rpush('log', *number)", "return number"],
        {"options": "batch=3", "hint": "list[int]", "returns": "list[int]", "job": "window: 3"},
    ),
    "refusal of an enqueue": ("refuse", ["self.enqueue('stock.take', number)"], {}),
    "refusal of an enqueue in a coroutine": (
        "refuse",
        ["await self.aenqueue('stock.take', number)"],
        {"define": "async def"},
    ),
    "refusal in a generator": ("refuse", ["yield 1", PUSH, "yield 2"], GENERATOR),
    "timeout while a refusal is retried": (
        "refuse",
        ["try: " + PUSH, "except redis.RedisError: time.sleep(2)"],
        {"options": "timeout=1"},
    ),
    "refusal in a middleware": ("refuse", ["pass"], {"more": MIDDLEWARE, "route": "stock.take"}),
    "refusal in a called server's middleware": ("refuse", ["self.call('stock.take', number)"], {"more": MIDDLEWARE}),
    "refusal in a child process": ("refuse", [TAKE], {"options": "process=True"}),
    "timeout of a driver": ("delay", [IMPATIENT], {}),
    "own error after an abandoned request": (
        "delay",
        ["with suppress(redis.TimeoutError): return " + IMPATIENT, "raise LookupError"],
        {},
    ),
    "timeout of the function": ("delay", [ASYNC_PUSH], {"define": "async def", "options": "timeout=1"}),
    "timeout of a slow function": (
        "delay",
        [ASYNC_PUSH, "await asyncio.sleep(7)"],
        {"define": "async def", "options": "timeout=8", "count": 1},
    ),
    "timeout of a call": ("delay", ["self.call('stock.take', number, timeout=1)"], {"stock": TAKE}),
    "timeout of a called function": (
        "delay",
        ["self.call('stock.take', number)"],
        {"stock": TAKE, "stock_options": "timeout=1"},
    ),
    "deadline": ("delay", [PUSH], {"job": "deadline: 1s, rate: 4/s", "count": 12}),
}


@pytest.mark.parametrize("name", PASSED_ON)
def test_message_that_the_fault_has_failed_is_sent_again_or_excused(name, tmp_path, explore):
    kind, body, parts = PASSED_ON[name]
    never = "  never: [{seen: failed}, {seen: expired}]"
    code, output = explore(write(tmp_path, *body, checks=EXACTLY_ONCE, expect=never, **parts), kind)
    assert code == 0 and ("the fault excused exactly-once" if name == "deadline" else "was sent again") in output


ANSWER = "try: " + PUSH, "except redis.RedisError: raise palm.ApplicationError('later')"


@pytest.mark.parametrize(("body", "options"), [([PUSH], "at_most_once=True"), (ANSWER, "")])
@pytest.mark.parametrize(("check", "expected_code"), [("{0, 1, 2} - failed", 0), ("{0, 1, 2}", 1)])
def test_application_error_and_at_most_once_are_not_sent_again(body, options, check, expected_code, tmp_path, explore):
    file = write(tmp_path, *body, options=options, checks=EXACTLY_ONCE, check=f"assert {{*numbers('log')}} == {check}")
    code, output = explore(file, "refuse")
    assert code == expected_code and "so it was sent again" not in output and "BROKEN  exactly-once" not in output
    assert ("are not sent again" if code else "the fault excused exactly-once") in output


def test_message_that_fails_without_the_fault_is_not_sent_again(tmp_path, explore):
    body = "self.cache.hincrby('runs', number)", "assert number != 1"
    file = write(tmp_path, *body, check="assert int(cache.hget('runs', 1) or 0) <= 1")
    assert explore(file, "refuse,delay")[0] == 0


@settings(max_examples=4, deadline=None, suppress_health_check=["function_scoped_fixture"])
@given(
    route=st.sampled_from(["shop.order", "shop.order, stock.take"]),
    job=st.sampled_from(["window: 1", "window: 3", "calls: true", "ordered: true", "deadline: 5s"]),
    hosts=st.sampled_from(["one", "one, two"]),
    options=st.sampled_from(["", "retries=1", "timeout=1", "concurrency=2"]),
)
@example(route="shop.order, stock.take", job="calls: true", hosts="one, two", options="")
def test_check_that_was_written_for_kills_survives_every_fault(route, job, hosts, options, tmp_path_factory, explore):
    """Each message leaves its id once at each stage, however often it runs."""
    record = "connect(socket_timeout=2).sadd('{}', self.message.id)"
    check = f"assert not failed and [cache.scard(key) for key in 'ab'] == [2, {2 * ('stock' in route)}]"
    parts = {"route": route, "job": job, "hosts": hosts, "options": options, "stock": record.format("b")}
    file = write(tmp_path_factory.mktemp("shop"), record.format("a"), "return 1", count=2, check=check, **parts)
    code, output = explore(file, "refuse,lose-reply,delay")
    assert code == 0, output


CHARGE, RECORD = "self.cache.sadd('charged', number)", "self.cache.sadd('orders', number)"
REFUND = "self.cache.srem('charged', number); raise"
CHARGED_IF_PLACED = "assert set(map(int, cache.smembers('charged'))) == {0, 1} - failed, 'not refunded'"


@pytest.mark.parametrize(
    ("body", "kind", "expected_code"),
    [
        ([CHARGE, RECORD], "refuse", 1),
        ([CHARGE, f"try: {RECORD}", f"except redis.RedisError: {REFUND}"], "refuse", 0),
        ([CHARGE, f"try: {RECORD}", f"except redis.RedisError: {REFUND}"], "lose-reply", 1),
        (["try:", f"    {CHARGE}", f"    {RECORD}", f"except redis.RedisError: {REFUND}"], "", 0),
    ],
)
def test_resend_does_not_hide_what_a_failed_message_leaves_behind(body, kind, expected_code, tmp_path, explore):
    file = write(tmp_path, *body, count=2, check=CHARGED_IF_PLACED, checks=EXACTLY_ONCE)
    code, output = explore(file, kind)
    assert code == expected_code and ("so it allows for failures" in output) == bool(code)
    for saved in map(load, tmp_path.glob("found/*")):
        replayed = run(saved, 1)
        assert replayed.trace_hash == saved.found.trace and "not refunded" in replayed.checks[1].why
        write(tmp_path, f"try: {CHARGE}; {RECORD}", f"except redis.RedisError: {REFUND}", check=CHARGED_IF_PLACED)
        assert run(saved, 1).verdict.value == "holds"


@pytest.mark.parametrize(
    ("first", "also"),
    [
        ("open(os.environ['DATA'] + str(number), 'w').close()", "os.path.exists(os.environ['DATA'] + '0')"),
        ("pass", "all('cancelled' in item.error for item in history.received['main'] if item.error)"),
    ],
)
def test_check_that_expects_more_of_a_failed_message_is_judged_before_the_resend(first, also, tmp_path, explore):
    body = first, "try:", f"    {CHARGE}", f"    {RECORD}", "except redis.RedisError: raise RuntimeError('cancelled')"
    code, output = explore(write(tmp_path, *body, count=2, check=f"assert {also}; {CHARGED_IF_PLACED}"), "refuse")
    assert code == 1 and "not refunded" in output


@pytest.mark.parametrize("has_leak", [True, False])
def test_program_whose_call_times_out_hides_no_leaked_lock(has_leak, tmp_path, explore):
    body = ("self.lock.acquire()", PUSH, "self.lock.release()") if has_leak else (f"with self.lock: {PUSH}",)
    program = (
        "def main(client): assert connect().incr('starts') < 2 or HAS_LEAK; client.call('shop.order', 1, timeout=4)"
    )
    parts = {"start": "self.lock = threading.Lock()", "more": program.replace("HAS_LEAK", str(has_leak))}
    code, output = explore(write(tmp_path, *body, work=PROGRAM, **parts), "refuse,delay")
    assert code == has_leak and ("give the call a longer timeout" in output) != has_leak


DIRECT_JOB = """
def main(client):
    with open(source := os.environ['DATA'] + '.jsonl', 'w') as file:
        file.write('{"n": 1}')
    client.run('job', palm.Files(source), 'shop.order', into=palm.Files(source + '.out/{id}.jsonl'), direct='shipped')
"""
TOTAL = """
class Total(palm.ReduceServer):
    def add(self, left: int, right: int) -> int:
        connect().set('busy', 1)
        connect().delete('busy')
        return left + right
"""


def test_row_of_a_direct_job_that_cannot_be_sent_again_is_excused(tmp_path, explore):
    parts = {"hint": "dict", "returns": "dict", "more": DIRECT_JOB, "check": "assert cache.get('k')"}
    file = write(tmp_path, "self.cache.set('k', 1)", "return number", work=PROGRAM, **parts)
    code, output = explore(file, "refuse")
    assert code == 0 and "the fault excused" in output


FILE_JOB = """
def main(client):
    with open(source := os.environ['DATA'] + '.jsonl', 'w') as file:
        file.write(''.join('{"n": %d}\\n' % n for n in range(2000)))
    client.run('job', palm.Files(source), 'shop.order', max_failures=None)
"""


@pytest.mark.parametrize(
    ("check", "expected_code"),
    [("assert cache.scard('orders') == 1", 0), ("assert cache.scard('orders') == cache.scard('charged')", 1)],
)
def test_row_of_a_block_is_sent_again_and_judged_before_that(check, expected_code, tmp_path, explore):
    body = (
        "if number['n'] != 1900: return number",
        "self.cache.sadd('charged', 1)",
        "self.cache.sadd('orders', 1)",
        "return number",
    )
    file = write(tmp_path, *body, work=PROGRAM, hint="dict", returns="dict", more=FILE_JOB, check=check)
    file.write_text(file.read_text().replace("functions: [order]", "functions: [order], service: 5us"))
    tracing = plan_search(load(file), 1).tracing
    assert any(call.steps for call in tracing.resending.unrepeatable), "the row runs in a block"
    code, output = explore(file, "refuse")
    assert code == expected_code and "excused" not in output and (code or "was sent again" in output)


def test_run_with_a_fault_records_only_the_rows_of_a_direct_job_that_do_io_or_raise(tmp_path):
    body = ("if number['n'] == 3: self.cache.set('k', 1)", "assert number['n'] != 5", "return number")
    job = DIRECT_JOB.replace("""'{"n": 1}'""", """''.join('{"n": %d}\\n' % n for n in range(50))""")
    scenario = load(write(tmp_path, *body, work=PROGRAM, hint="dict", returns="dict", more=job))
    whole, brief = Tracing(is_whole=True), Tracing()
    assert run(scenario, 1, tracing=whole).trace_hash == run(scenario, 1, tracing=brief).trace_hash
    calls = [(call.payload, call.outcome, len(call.steps)) for call in whole.timeline.executions]
    assert len(calls) == 50
    assert [(call.payload, call.outcome, len(call.steps)) for call in brief.timeline.executions] == [calls[3], calls[5]]


@pytest.mark.parametrize(
    ("check", "expected_code"), [("assert history.results['main'] == [b'3']", 0), ("assert not cache.get('busy')", 1)]
)
def test_failed_reduction_excuses_only_the_checks_that_need_its_result(check, expected_code, tmp_path, explore):
    file = write(tmp_path, "return number", route="shop.order, stock.add", job="window: 3", more=TOTAL, check=check)
    file.write_text(file.read_text().replace('Stock", host: one, functions: [take]', 'Total", host: one'))
    code, output = explore(file, "refuse")
    assert code == expected_code and (code or "the fault excused custom" in output)


STREAM = """
class Users(palm.KeyedServer):
    def key(self, event: int) -> str:
        return 'all'

    @palm.function({options})
    def update(self, total: int | None, event: int) -> tuple[int, int]:
        if event < 0:
            raise palm.ApplicationError('invalid')
        {body}
        return (total or 0) + event, event

def main(client):
    client.run('events', [1, 2, 3, -1], 'stock.update', max_failures=None)
    for _, total in client.named_jobs.stream('events').states(returns=int):
        assert total == 6 or {allows_failures}
"""
STREAMS = {
    "check of the total": ("", "connect().get('price')", "pass", 0),
    "retry that skips an alert": (
        "retries=2, retry_on=redis.RedisError",
        "if connect().sadd('seen', event):\n            connect().rpush('log', event)",
        "assert len(numbers('log')) == 3",
        1,
    ),
    "charge without an order": (
        "",
        "connect().sadd('charged', event)\n        connect().sadd('orders', event)",
        "assert cache.scard('orders') and cache.smembers('charged') == cache.smembers('orders')",
        1,
    ),
}


@pytest.mark.parametrize("is_first_instance_down", [False, True])
@pytest.mark.parametrize("name", STREAMS)
def test_failed_event_excuses_only_the_checks_that_need_that_event(name, is_first_instance_down, tmp_path, explore):
    options, body, check, expected_code = STREAMS[name]
    more = STREAM.format(options=options, body=body, allows_failures=bool(expected_code))
    script = "\nscript: [{id: die, at: 0s, do: crash, who: two}]" * is_first_instance_down
    file = write(tmp_path, "pass", work=PROGRAM + script, more=more, check=check)
    file.write_text(file.read_text().replace('Stock", host: one, functions: [take]', 'Users", hosts: [two, one]'))
    code, output = explore(file, "refuse")
    assert code == expected_code and (code or "the fault excused" in output)


@pytest.mark.parametrize("error", ["KeyError", "Missing"])
def test_race_is_found_whoever_has_defined_its_exception(error, tmp_path, explore):
    body = (
        "cache = redis.asyncio.Redis(host='cache')",
        "saving = asyncio.create_task(cache.set(number, 1))",
        "await asyncio.sleep(0.2)",
        f"if await cache.get(number) is None and await cache.get(number) is None: raise {error}",
    )
    parts = {"define": "async def", "more": "import redis.asyncio\nclass Missing(Exception): pass"}
    code, output = explore(write(tmp_path, *body, count=1, checks=EXACTLY_ONCE, **parts), "delay")
    assert code == 1 and error in output


def test_batch_that_its_retries_have_repaired_excuses_nothing(tmp_path, explore):
    body = (
        "new = [n for n in number if self.cache.sadd('seen', n)]",
        "new and self.cache.rpush('log', *new)",
        "return number",
    )
    parts = {"options": "batch=3, retries=1", "hint": "list[int]", "returns": "list[int]", "job": "window: 3"}
    assert explore(write(tmp_path, *body, check="assert len(numbers('log')) == 3", **parts), "refuse")[0] == 1


def test_call_that_times_out_before_its_resend_is_judged_without_it(tmp_path, explore):
    program = HANDLING_PROGRAM.format("assert not connect().scard('charged'), 'not refunded'").replace(
        ", 1)", ", 1, timeout=5)"
    )
    code, output = explore(write(tmp_path, CHARGE, RECORD, work=PROGRAM, more=program), "refuse")
    assert code == 1 and "not refunded" in output


def test_check_that_raises_for_a_failed_message_does_not_hide_one_that_allows_for_it(tmp_path, explore):
    more = "def strict(history): [_, _] = connect().smembers('orders')"
    checks = ', {check: custom, run: "shop.py:strict"}'
    code, output = explore(
        write(tmp_path, CHARGE, RECORD, count=2, check=CHARGED_IF_PLACED, more=more, checks=checks), "refuse"
    )
    assert code == 1 and "not refunded" in output


@pytest.mark.parametrize(("key", "expected_code"), [("self.message.id", 0), ("f'{self.message.id}/{attempt}'", 1)])
def test_lost_reply_finds_a_retry_with_a_new_key(key, expected_code, tmp_path, explore):
    body = (
        "for attempt in range(2):",
        "    with suppress(redis.TimeoutError):",
        f"        return connect(socket_timeout=3).sadd('charges', {key})",
    )
    code, output = explore(write(tmp_path, *body, count=1, check="assert cache.scard('charges') == 1"), "")
    assert code == expected_code and ("BROKEN  left unanswered at SADD" in output) == bool(code)


def test_check_that_time_alone_breaks_is_not_blamed_on_a_lost_reply(tmp_path, explore):
    parts = {"start": "self.cache.set('k', 1, ex=30, nx=True)", "check": "assert cache.get('k')"}
    file = write(tmp_path, "requests.post('http://bank')", count=1, **parts)
    code, output = explore(file, "lose-reply")
    assert code == 0 and "fail without any fault" in output


@pytest.mark.parametrize("is_prepared", [True, False])
def test_delay_finds_a_file_that_vanishes_between_exists_and_open(is_prepared, tmp_path, explore):
    """The prepared file is outside the run's folder, and changes only after it has been read."""
    (tmp_path / "page").write_text("page")
    path = repr(str(tmp_path / "page")) if is_prepared else "os.environ['DATA']"
    start = "pass" if is_prepared else f"open({path}, 'w').close()"
    body = f"if number: os.remove({path})", f"elif os.path.exists({path}):", f"    open({path}).close()"
    file = write(tmp_path, *body, start=start, count=2, job="rate: 1/s", options="concurrency=2", checks=EXACTLY_ONCE)
    code, output = explore(file, "delay")
    assert code == 1 and "BROKEN  delayed at read" in output and "FileNotFoundError" in output


@pytest.mark.parametrize(("fee", "expected_code"), [("sadd('fees', number)", 0), ("sadd('fees', time.time())", 1)])
def test_code_of_a_delayed_task_gets_faults(fee, expected_code, tmp_path, explore):
    enqueue = "self.enqueue('stock.take', number, id=str(number), delay=15)"
    parts = {"stock": f"connect().{fee}", "stock_options": "retries=1", "check": "assert cache.scard('fees') == 1"}
    code, output = explore(write(tmp_path, enqueue, count=1, **parts), "")
    assert code == expected_code and ("BROKEN  killed after SADD" in output) == bool(code)


@pytest.mark.parametrize("route", ["self.call('stock.take', number)", "list(self.remote(Stock.listed)(number))"])
def test_kill_after_a_call_or_a_stream_finds_that_it_is_repeated(route, tmp_path, explore):
    more = "\n    def listed(self, number: int) -> Iterator[int]:\n        yield self.take(number) or 1"
    parts = {"stock": "connect().sadd('ids', self.message.id)", "check": "assert cache.scard('ids') == 1"}
    file = write(tmp_path, route, count=1, more=more, **parts)
    file.write_text(file.read_text().replace("[take]", "[take, listed]"))
    code, output = explore(file, "kill")
    assert code == 1 and re.search("BROKEN  killed after (call|stream).* in shop.order", output)


def test_fault_that_displaces_a_step_of_the_script_is_not_inconclusive(tmp_path, explore):
    script = "script: [{id: lag, at: 0s, do: intercept, effect: RPUSH, fault: delay, by: 1ms, for: 1s}]"
    work = LOAD.format(count=1, job="window: 1", route="shop.order") + f"\n{script}"
    assert explore(write(tmp_path, "self.cache.get('k')", PUSH, work=work), "delay")[0] == 0


@pytest.mark.parametrize(("options", "expected_code"), [("", 1), ("at_most_once=True", 0)])
def test_task_that_a_refusal_fails_breaks_the_run_if_it_could_retry(options, expected_code, tmp_path, explore):
    enqueue = "self.enqueue('stock.take', number, id=str(number))"
    code, output = explore(write(tmp_path, enqueue, stock=TAKE, stock_options=options, count=1), "refuse")
    assert code == expected_code and ("BROKEN  tasks" in output) == bool(code)


ENGINE = """
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
engine = create_async_engine("postgresql+asyncpg://db/x")
"""


def test_refusal_leaves_no_dead_connection_in_a_pool_of_sqlalchemy(tmp_path, explore):
    require("postgres")
    body = "async with engine.begin() as db:", "    await db.execute(text('SELECT 1'))"
    file = write(tmp_path, *body, define="async def", more=ENGINE, checks=EXACTLY_ONCE)
    file.write_text(file.read_text().replace("services: {", 'services: {db: {url: "postgresql://db/x"}, '))
    code, report = explore(file, "refuse", "--json")
    assert code == 0 and {len(fault["failed_messages"]) for fault in report["faults"]} == {1}


KEEPS_FAILING = "assert not self.__dict__.get('busy'); self.busy = True", PUSH, "self.busy = False"
ONLY_ONCE = "assert self.__dict__.setdefault('seen', {}).setdefault(number, me := object()) is me"
RING = """
async def ring(bell):
    await asyncio.sleep(1)
    async with bell:
        bell.notify()
"""
NOT_EXPLAINED = {
    "a flush passes another error on": ("refuse", WAIT_FOR_FLUSH, FLUSHED | {"more": FLUSHER.format("KeyError()")}),
    "later messages fail too": ("refuse", KEEPS_FAILING, {}),
    "the retry fails in another way": ("refuse", [ONLY_ONCE, PUSH], {"options": "retries=1"}),
    "a race raises": ("delay", [f"assert {PUSH} == number + 1"], {"job": "rate: 2/s", "hosts": "one, two"}),
    "a race raises in a called server": (
        "delay",
        ["self.call('stock.take', number)"],
        {
            "stock": f"assert {TAKE} == number + 1",
            "job": "rate: 2/s",
            "hosts": "one, two",
            "stock_options": "concurrency=2",
        },
    ),
    "the call never ends": (
        "delay",
        ["began = time.time()", PUSH, "time.sleep(999 * (time.time() - began > 2))"],
        {"job": "deadline: 1s", "count": 1},
    ),
    "later messages time out too": (
        "delay",
        ["if self.__dict__.get('busy'): raise TimeoutError", "self.busy = True", IMPATIENT, "self.busy = False"],
        {"job": "rate: 20/m", "count": 2},
    ),
    "the call misses its notification": (
        "delay",
        [
            "bell = asyncio.Condition(); ringing = asyncio.create_task(ring(bell))",
            ASYNC_PUSH,
            "async with bell: await asyncio.wait_for(bell.wait(), 8)",
        ],
        {"define": "async def", "count": 1, "more": RING},
    ),
}


@pytest.mark.parametrize("name", NOT_EXPLAINED)
def test_error_that_the_fault_does_not_explain_is_a_failure(name, tmp_path, explore):
    kind, body, parts = NOT_EXPLAINED[name]
    code, output = explore(write(tmp_path, *body, checks=EXACTLY_ONCE, **parts), kind)
    assert code == 1 and "BROKEN  exactly-once" in output and "fails as it is written" not in output


@pytest.mark.parametrize("kind", ["delay", "refuse"])
@pytest.mark.parametrize(("options", "wait_s"), [("timeout=8", None), ("", 8)])
@pytest.mark.parametrize("has_leak", [True, False])
def test_timeouts_behind_a_leaked_lock_are_not_excused(kind, options, wait_s, has_leak, tmp_path, explore):
    acquire = f"await asyncio.wait_for(self.lock.acquire(), {wait_s})"
    body = acquire, f"try: await asyncio.to_thread(lambda: {IMPATIENT})"
    body += ("except KeyError: pass", "self.lock.release()") if has_leak else ("finally: self.lock.release()",)
    parts = {"define": "async def", "start": "self.lock = asyncio.Lock()", "options": options}
    code, output = explore(write(tmp_path, *body, count=2, job="window: 2", checks=EXACTLY_ONCE, **parts), kind)
    assert code == has_leak and ("BROKEN  exactly-once" in output) == has_leak


@pytest.mark.parametrize(("factor", "excused"), [(1, ["results"]), (10, [])])
def test_results_may_lack_only_those_of_the_failed_message(factor, excused, tmp_path, explore):
    (tmp_path / "expected.txt").write_text("1\n2\n3\n0\n0\n0\n")
    body = "self.cache.set(number, 1)", "yield 0", f"yield (number + 1) * (1 if self.cache.exists(0) else {factor})"
    file = write(tmp_path, *body, checks=RESULTS, options="at_most_once=True", **GENERATOR)
    _, report = explore(file, "refuse", "--json")
    assert report["faults"][0]["excused"] == excused


def test_message_may_not_return_the_result_of_the_failed_one(tmp_path, explore):
    (tmp_path / "expected.txt").write_text("0\n1\n2\n")
    body = "self.replies.append(number)", PUSH, "return self.replies.pop(0)"
    file = write(tmp_path, *body, start="self.replies = []", checks=RESULTS, options="at_most_once=True")
    code, output = explore(file, "refuse")
    assert code == 1 and "BROKEN  results" in output and "`results` may lack only" in output


@pytest.mark.parametrize(
    ("call", "options", "expected_code"),
    [
        ("client.call('shop.order', 1)", "", 0),
        ("client.call('shop.order', 1)", "at_most_once=True", 0),
        ("assert client.run('job', [1], 'shop.order').ledger.delivered", "", 0),
        ("client.enqueue('shop.order', 1).result()", "", 1),
    ],
)
def test_call_of_a_program_is_sent_again_or_may_raise(call, options, expected_code, tmp_path, explore):
    file = write(tmp_path, PUSH, work=PROGRAM, more=f"def main(client): {call}", options=options)
    code, output = explore(file, "refuse")
    assert code == expected_code and ("the fault excused program" in output) == bool(options)
    assert "fails as it is written" not in output


HANDLING_PROGRAM = """
def main(client):
    try:
        client.call('shop.order', 1)
    except palm.errors.HandlerFailed:
        {}
"""


@pytest.mark.parametrize(
    ("handler", "expected_code"),
    [("raise", 0), ("client.call('shop.order', 1)", 1), ("raise RuntimeError('not refunded')", 1)],
)
def test_program_is_excused_only_for_the_error_of_the_fault(handler, expected_code, tmp_path, explore):
    program = HANDLING_PROGRAM.format(handler)
    code, output = explore(
        write(tmp_path, *KEEPS_FAILING, work=PROGRAM, more=program, options="at_most_once=True"), "refuse"
    )
    assert code == expected_code and ("BROKEN  refused at" in output) == bool(code)


def test_program_that_allows_for_a_failure_is_judged_before_the_resend(tmp_path, explore):
    program = HANDLING_PROGRAM.format("assert not connect().scard('charged'), 'not refunded'")
    code, output = explore(write(tmp_path, CHARGE, RECORD, work=PROGRAM, more=program), "refuse")
    assert code == 1 and "not refunded" in output


RACING_PROGRAM = """
def main(client):
    client.enqueue('shop.order', 1)
    connect().set('input', 1)
    time.sleep(3)
    if not numbers('log'):
        raise TimeoutError('the order never ended')
"""


def test_timeout_of_a_program_after_an_answered_request_is_a_bug(tmp_path, explore):
    file = write(tmp_path, "time.sleep(1)", f"self.cache.get('input') and {PUSH}", work=PROGRAM, more=RACING_PROGRAM)
    code, output = explore(file, "delay")
    assert code == 1 and "BROKEN  delayed at SET" in output


def test_instance_that_no_longer_starts_is_a_bug(tmp_path, explore):
    start = "assert self.cache.set('starting', 1, nx=True); self.cache.delete('starting')"
    code, output = explore(write(tmp_path, "pass", start=start, checks=EXACTLY_ONCE, count=1), "refuse")
    assert code == 1 and "BROKEN  refused at DEL" in output and "failed to start" in output


@pytest.mark.parametrize(("options", "arguments"), [("timeout=1", ""), ("", ", deadline=1")])
def test_program_may_raise_the_timeout_of_its_call(options, arguments, tmp_path, explore):
    program = f"def main(client): client.call('shop.order', 1{arguments})"
    code, output = explore(write(tmp_path, PUSH, work=PROGRAM, more=program, options=options), "delay")
    assert code == 0 and ("the fault excused" if arguments else "was sent again") in output


@pytest.mark.parametrize("kind", ["delay", "refuse"])
def test_instance_whose_start_the_fault_has_failed_is_restarted(kind, tmp_path, explore):
    file = write(
        tmp_path, "self.cache.get('k')", start="connect(socket_timeout=1).ping()", checks=EXACTLY_ONCE, count=1
    )
    code, output = explore(file, kind)
    assert code == 0 and "tried 2 lines" in output and "missed" not in output


@pytest.mark.parametrize("hosts", ["one", "one, two"])
def test_failed_start_does_not_hide_a_custom_check(hosts, tmp_path, explore):
    start = "self.cache.set('seeded', 1, nx=True) and self.cache.rpush('stock', 1)"
    check = "assert not cache.get('seeded') or numbers('stock'), 'no stock'"
    code, output = explore(write(tmp_path, PUSH, start=start, hosts=hosts, check=check), "refuse")
    assert code == 1 and "no stock" in output


def test_error_that_a_start_drops_is_a_bug(tmp_path, explore):
    start = "with suppress(redis.RedisError): self.cache.set('ready', 1)"
    assert explore(write(tmp_path, "pass", start=start, check="assert cache.get('ready')"), "refuse")[0] == 1


def test_program_gets_no_refusal_and_its_own_timeout_is_not_a_bug(tmp_path, explore):
    program = "def main(client): connect(socket_timeout=1).get('k'); client.call('shop.order', 1)"
    file = write(tmp_path, PUSH, work=PROGRAM, more=program, options="retries=1", check="assert numbers('log')")
    code, report = explore(file, "delay,refuse", "--json")
    assert code == 0 and sorted((fault["fault"], fault["server"], "why" in fault) for fault in report["faults"]) == [
        ("delay", "job", True),
        ("delay", "shop", False),
        ("refuse", "shop", False),
    ]


# -- named jobs -------------------------------------------------------------------------------------------------------

JOB = """
class Source(palm.Connector):
    def read(self, position):
        time.sleep(0.3)
        start = 0 if position is None else position + 1
        items = {read}
        return [(start + index, int(item)) for index, item in enumerate(items)] or None

    def ack(self, position):
        pass

class Sink(palm.Connector):
    def open(self, job):
        {open}

    def write(self, output):
        for payload in output.payloads:
            {write}

def main(client):
    connect().eval("if redis.call('SETNX', 'filled', 1) == 1 then redis.call('RPUSH', 'in', 0, 1, 2) end", 0)
    client.run("job", Source(), "shop.order", into=Sink())
"""
CORRECT_JOB = {
    "read": "connect().lrange('in', start, start)",
    "open": "pass",
    "write": "connect().sadd('out', payload)",
    "body": "self.cache.sadd('seen', number)",
}
JOB_BUGS = {
    "none": ("", {}),
    "the source pops": ("kill-program", {"read": "connect().lpop('in', 1) or []"}),
    "the sink starts afresh": ("kill-program", {"open": "connect().delete('out')"}),
    "the server counts": ("kill", {"body": "self.cache.sadd('seen', self.cache.incr('n') - 1)"}),
    "the server drops an error": (
        "refuse",
        {"body": "with suppress(redis.RedisError): self.cache.sadd('seen', number)"},
    ),
    "the server assumes an order": (
        "delay",
        {"body": "self.cache.sismember('seen', number + 1) or self.cache.sadd('seen', number)"},
    ),
}


@pytest.mark.parametrize("name", JOB_BUGS)
def test_named_job_holds_and_each_kind_finds_its_bug(name, tmp_path, explore):
    kind, changes = JOB_BUGS[name]
    parts = CORRECT_JOB | changes
    check = "assert cache.smembers('out') == cache.smembers('seen') == {b'0', b'1', b'2'}"
    body, program = [parts["body"], "return number"], JOB.format(**parts)
    file = write(tmp_path, *body, work=PROGRAM, more=program, options="retries=2", hosts="one, two", check=check)
    code, report = explore(file, "", "--json")
    found = [fault.get("fault", "kill") for fault in report["kills"] + report["faults"] if fault["found"]]
    assert (code, found) == ((1, [kind]) if kind else (0, []))
    if not kind:
        assert {fault["fault"] for fault in report["faults"] if fault["happened"]} == {
            "kill-program",
            "delay",
            "refuse",
            "lose-reply",
        }
        assert "notes" not in report and not any("why" in fault for fault in report["faults"])


def test_program_that_its_scenario_kills_at_the_same_write_restarts_once(tmp_path, explore):
    program = "def main(client): connect().set('k', 1); client.call('shop.order', 1); time.sleep(2)"
    script = "script: [{id: die, at: 0s, do: intercept, server: job, effect: SET, phase: after, fault: crash}]"
    _, report = explore(write(tmp_path, "pass", work=f"{PROGRAM}\n{script}", more=program), "kill-program", "--json")
    assert report["faults"][0]["checks"][1]["why"] == "job returned after 2 starts"


@pytest.mark.timeout(900)  # about fifty runs on PostgreSQL
def test_ticket_shop_holds_under_all_faults(tmp_path, explore):
    require("postgres")
    plant(None, tmp_path)
    code, report = explore(tmp_path / "quiet-day.yaml", "all", "--json")
    assert code == 0 and not report["missed"] and not any("why" in fault for fault in report["faults"])
    assert {fault["fault"] for fault in report["faults"]} == {"kill-program", "delay", "refuse", "lose-reply"}


@pytest.mark.parametrize("kind", BUGS_BY_FAULT)
def test_each_kind_finds_its_bug_in_the_ticket_shop(kind, tmp_path, explore):
    require("postgres")
    plant(bug := BUGS_BY_FAULT[kind], tmp_path)
    code, report = explore(tmp_path / "quiet-day.yaml", kind, "--json")
    [failure] = [fault for fault in report["faults"] if fault["found"]]
    assert code == 1 and failure["function"] == bug.function and bug.symptom in failure["checks"][0]["why"]


def test_program_without_a_named_job_is_killed_only_on_request(tmp_path, explore):
    program = "def main(client): client.call('shop.order', 1); [connect().set('k', 1) for _ in range(22)]"
    file = write(tmp_path, "self.cache.set('k', 1)", work=PROGRAM, more=program)
    code, report = explore(file, "", "--json")
    assert code == 0 and report["notes"] == ["the program job wrote and got no kill; --faults all kills it"]
    _, output = explore(file, "kill-program")
    assert "with 21 program kills" in output and "only the first 20 writes and the last" in output


def test_pass_names_a_kind_that_had_nothing_to_try(tmp_path, explore):
    code, output = explore(write(tmp_path, FILE_WRITE, count=1), "all")
    assert code == 0 and "refuse was not tried, because no server made a request" in output
    assert explore(write(tmp_path, FILE_WRITE, count=1), "refuse")[0] == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [("--faults all", "--faults needs --explore"), ("--explore --faults kill,dely", "did you mean 'delay'")],
)
def test_bad_faults_option_is_an_error(options, message, tmp_path, capsys):
    with pytest.raises(SystemExit, match="3"):
        raise SystemExit(main(["simulate", str(write(tmp_path, PUSH)), *options.split()]))
    assert message in capsys.readouterr().err
