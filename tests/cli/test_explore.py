"""`palm simulate --explore` kills a server after each of its writes, and reports failures that can be replayed."""

import json
import re
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.cli.main import main
from palm.lab.faults.plan import plan_search
from palm.lab.faults.runs import Trials
from palm.lab.sweep import SweepTask, sweep
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from tests.support.tools import require
from tests.testing.ticket_bugs import BUGS, plant

SERVER = """
import asyncio, os, posix, sqlite3, threading, time
from concurrent.futures import ThreadPoolExecutor
import palm, redis, redis.asyncio

class Shop(palm.RegisteredServer):
    def __init__(self):
        self.cache = redis.Redis("cache")
        self.pool = ThreadPoolExecutor(1)
        {init}

    def push(self, item):
        self.cache.rpush("log", item)

    def later(self, item: int):
        self.push(item)

    def idle(self, item: int) -> None:
        pass

    def relay(self):
        while True:
            self.cache.set("alive", 1)
            [item], _ = self.cache.pipeline().lpop("outbox").execute(), time.sleep(0.5)
            if item:
                self.cache.sadd("sent", item)

    async def order(self, number: int):
        {body}

def check(history):
    cache = redis.Redis("cache")
    log = [int(item) for item in cache.lrange("log", 0, -1)]
    {check}
"""
SCENARIO = """
palm: scenario/1
name: shop
about: The orders survive a kill.
clock: {{limit: 30s, settle: 15s}}
world:
  hosts: {{edge: , one: }}
  services: {{cache: {{url: "redis://cache"}}}}
  env: {{DATA: "{{folder}}/data"}}
  servers: {{shop: {{run: "shop.py:Shop", host: one, functions: [order, later, idle]}}}}
load: [{{id: main, client: edge, route: [shop.order], window: 1, messages: {{count: {count}, payload: numbers}}}}]
expect:
  finally: [{{check: custom, run: "shop.py:check"}}]
"""
NO_DUPLICATES = "assert len(log) == len(set(log)), 'twice'"
SAFE, UNSAFE = "self.cache.set('seen', 1)", "self.push(number)"
PUSHES = [
    "self.cache.rpush('log', {})",
    "self.push({})",
    "await asyncio.to_thread(self.cache.rpush, 'log', {})",
    "await asyncio.to_thread(self.push, {})",
    "await asyncio.wrap_future(self.pool.submit(self.cache.rpush, 'log', {}))",
    "await asyncio.gather(redis.asyncio.Redis(host='cache').rpush('log', {}))",
    "t = threading.Thread(target=self.cache.rpush, args=('log', {})); t.start(); await asyncio.to_thread(t.join)",
    "await asyncio.to_thread(lambda: asyncio.run(redis.asyncio.Redis(host='cache').rpush('log', {})))",
]


def write(folder, *body, check="pass", init="pass", count=1, more=""):
    (folder / "shop.py").write_text(SERVER.format(body="\n        ".join(body), check=check, init=init))
    (folder / "shop.yaml").write_text(SCENARIO.format(count=count) + more)
    return folder / "shop.yaml"


@pytest.fixture
def explore(capsys):
    def run_command(file, *options):
        code = main(["simulate", str(file), "--explore", "--faults", "kill", "--jobs", "1", *options])
        output = "".join(capsys.readouterr())
        return code, json.loads(output) if "--json" in options else output

    return run_command


def plan_kills(file):
    return plan_search(load(file), 1, ["kill"])


def try_kill(file, kill):
    return Trials(SweepTask(str(file), 1), plan_kills(file).usual).try_fault(kill)


def source_at(position):
    file, _, number = position.rpartition(":")
    return Path(file).read_text().splitlines()[int(number) - 1].strip()


@settings(max_examples=5, deadline=None)
@given(pushes=st.lists(st.sampled_from(PUSHES), min_size=1, max_size=4))
@example(pushes=[*PUSHES, PUSHES[1], PUSHES[4]])
def test_each_write_gets_one_kill_just_after_it(pushes, tmp_path_factory):
    """The log shows where the first attempt died, because the second one starts again from 0."""
    lines = [push.format(index) for index, push in enumerate(pushes)]
    whole = list(range(len(lines)))
    file = write(tmp_path_factory.mktemp("shop"), *lines, check=f"return log != {whole} and str(log) or None")
    plan = plan_kills(file)
    assert [kill.place.callers[0].text for kill in plan.faults] == lines
    assert plan.baseline.trace_hash == run(load(file), 1).trace_hash and not plan.blind_spots
    for index, kill in enumerate(plan.faults):
        outcome = Trials(SweepTask(str(file), 1), plan.usual).try_fault(kill)
        assert outcome.has_happened and outcome.result.checks[1].why == f"check: {whole[: index + 1] + whole}"


def test_pasted_step_and_saved_file_repeat_the_failure(tmp_path, explore):
    (folder := tmp_path / "scenarios").mkdir()
    more = (
        "chaos: {mix: {slow: 1}, until: 5s}\nscript:\n  - {id: kill-2, at: 0s, do: busy, who: shop, by: 1ms, for: 1s}\n"
    )
    file = write(folder, SAFE, UNSAFE, SAFE, check=NO_DUPLICATES, init=SAFE, more=more)
    code, output = explore(file, "--seed", "3", "--jobs", "2")
    assert code == 1 and "AssertionError: twice" in output and UNSAFE in output and "every kill" not in output
    [saved] = map(load, (folder / "found").iterdir())
    file.write_text(file.read_text() + "  " + re.findall(r"^step +(.*)", output, re.MULTILINE)[-1])
    assert run(load(file), 3).trace_hash == run(saved, *saved.runs.seeds.pinned).trace_hash == saved.found.trace


def test_keep_going_reports_the_enqueue_and_the_task_but_not_the_dispatcher(tmp_path, explore):
    enqueue = "await self.aenqueue('shop.later', number)"
    code, report = explore(write(tmp_path, SAFE, enqueue, check=NO_DUPLICATES), "--keep-going", "--json")
    assert (code, report["verdict"], report["lines"], report["unreachable"]) == (1, "broken", 3, [])
    assert [(source_at(kill["line"]), kill["verdict"], bool(kill["found"])) for kill in report["kills"]] == [
        (SAFE, "holds", False),
        (enqueue, "broken", True),
        ('self.cache.rpush("log", item)', "broken", True),
    ]


def test_polling_thread_is_killed_when_it_has_found_work(tmp_path, explore):
    body = "threading.Thread(target=self.relay).start(); await asyncio.sleep(2); self.cache.rpush('outbox', 1)"
    _, report = explore(write(tmp_path, body, check="assert cache.scard('sent')"), "--keep-going", "--json")
    assert any("lpop" in source_at(kill["line"]) for kill in report["kills"] if kill["found"])


def test_commit_that_changes_something_is_preferred(tmp_path, explore):
    connect = "db = sqlite3.connect(os.environ['DATA'])"
    body = connect, "db.execute('CREATE TABLE IF NOT EXISTS t (n)')", "with db: db.execute(SQL, [number])"
    body = "SQL = 'INSERT INTO t SELECT 1 WHERE ? = 2'", *body
    check = f"{connect}; assert len(db.execute('SELECT * FROM t').fetchall()) == 1"
    _, report = explore(write(tmp_path, *body, check=check, count=3), "--json")
    assert [(kill["effect"], kill["verdict"]) for kill in report["kills"]] == [
        ("CREATE", "holds"),
        ("COMMIT", "broken"),
    ]
    assert report["unreachable"] == []


def test_select_gets_a_kill_if_its_function_can_write(tmp_path, explore):
    require("postgres")
    connect = "import psycopg; db = psycopg.connect('postgresql://db/x', autocommit=True)"
    function = "CREATE OR REPLACE FUNCTION credit() RETURNS void LANGUAGE sql AS 'INSERT INTO t VALUES (1)'"
    queries = f"CREATE TABLE IF NOT EXISTS t (n int); {function}", "SELECT count(*), random() FROM t", "SELECT Credit()"
    body = [f"db.execute({query!r})" for query in queries]
    check = f"{connect}; rows = db.execute('TABLE t').rowcount; db.close(); assert rows == 1"
    file = write(tmp_path, connect, *body, "db.close()", check=check)
    file.write_text(file.read_text().replace("services: {", 'services: {db: {url: "postgresql://db/x"}, '))
    _, report = explore(file, "--json")
    verdicts = {source_at(kill["line"]): kill["verdict"] for kill in report["kills"]}
    assert verdicts == {body[0]: "holds", body[2]: "broken"} and report["unreachable"] == []


def test_writes_of_a_constructor_the_store_a_call_and_the_settle_period_get_kills(tmp_path, explore):
    body = "await self.astore.put('k', b'v')", "await self.acall('shop.idle', 1)", "await asyncio.sleep(16)", SAFE
    file = write(tmp_path, *body, init="open(os.environ['DATA'], 'w').close()")
    file.write_text(file.read_text().replace("host: one,", "host: one, memory: durable,"))
    code, report = explore(file, "--json")
    effects = [kill["effect"] for kill in report["kills"] if kill["happened"]]
    assert (code, report["missed"], effects) == (0, [], ["open", "store.put", "call shop.idle", "SET"])
    assert plan_kills(file).baseline.trace_hash == run(load(file), 1).trace_hash


def test_only_replica_of_a_store_in_memory_is_not_killed_after_its_write(tmp_path):
    file = write(tmp_path, SAFE, "await self.astore.put('k', b'v')")
    assert [kill.operation for kill in plan_kills(file).faults] == ["SET"]


@pytest.mark.parametrize(("setting", "expected_code"), [("", 2), ("  allow_blind: [unseen-writes]", 0)])
def test_write_from_c_is_inconclusive_unless_it_is_accepted(setting, expected_code, tmp_path, explore):
    from_c = "posix.write(fd := posix.open(os.environ['DATA'], os.O_CREAT | os.O_WRONLY), b'x'); posix.close(fd)"
    code, output = explore(write(tmp_path, SAFE, from_c, more=setting))
    assert code == expected_code and "tried 1 line with 1 kill" in output
    assert bool(re.search(r'blind .* wrote to .*data.* `expect: {allow_blind: \["unseen-writes"\]}`', output)) == bool(
        code
    )


def test_watching_does_not_change_the_run(tmp_path):
    require("postgres")
    more = "script: [{id: lag, at: 0s, do: intercept, effect: POST, phase: after, fault: delay, by: 1s}]"
    enqueue = "await asyncio.to_thread(self.enqueue, 'shop.idle', 1)"
    file = write(tmp_path, enqueue, init="import requests; requests.post('http://bank')", more=more)
    (tmp_path / "bank.py").write_text("def app(environ, respond):\n    respond('200 OK', [])\n    return []")
    services = 'services: {db: {url: "postgresql://db/x"}, bank: {url: "http://bank", run: "bank.py:app"}, '
    text = file.read_text().replace("services: {", services).replace("30s, settle: 15s", "4s, settle: 2s")
    file.write_text(text.replace("env: {", 'env: {PALM_JOURNAL: "postgresql://db/x", '))
    [in_worker] = sweep([SweepTask(str(file), 1)], jobs=2)
    assert plan_kills(file).baseline.trace_hash == in_worker.result.trace_hash


def test_kill_at_another_line_does_not_count(tmp_path):
    file = write(tmp_path, SAFE)
    [kill] = plan_kills(file).faults
    write(tmp_path, "pass", SAFE)
    assert not try_kill(file, kill).has_happened


@pytest.mark.parametrize(("odd_plans", "expected_code"), [(1, 0), (9, 2)])
def test_missed_kill_is_aimed_again_and_is_inconclusive_if_it_keeps_missing(
    odd_plans, expected_code, tmp_path, explore, monkeypatch
):
    """Only the runs that plan make an extra write, as a first run does when it fills a library's cache."""
    plans = []

    def plan_with_extra_write(*arguments):
        plans.append(None)
        with monkeypatch.context() as patch:
            patch.setenv("EXTRA", "yes" * (len(plans) <= odd_plans))
            return plan_search(*arguments)

    monkeypatch.setattr("palm.cli.simulate.explore_search.plan_search", plan_with_extra_write)
    code, output = explore(write(tmp_path, "os.environ.get('EXTRA') and self.cache.set('extra', 1)", SAFE))
    assert code == expected_code and ("could not be injected" in output) == bool(code)
    assert code or "tried 1 line with 1 kill" in output


def test_commit_of_a_delayed_task_gets_its_kill_among_the_commits_of_a_journal(tmp_path, explore):
    require("postgres")
    commit = (
        "import psycopg; db = psycopg.connect('postgresql://db/x'); db.execute('SELECT 1'); db.commit(); db.close()"
    )
    file = write(tmp_path, "await self.aenqueue('shop.later', number, id=str(number), delay=5)", count=3)
    file.with_suffix(".py").write_text(file.with_suffix(".py").read_text().replace("self.push(item)", commit))
    text = file.read_text().replace("services: {", 'services: {db: {url: "postgresql://db/x"}, ')
    file.write_text(text.replace("env: {", 'env: {PALM_JOURNAL: "postgresql://db/x", '))
    [kill] = [kill for kill in plan_kills(file).faults if kill.function == "later"]
    assert kill.nth == 4 and try_kill(file, kill).has_happened


def test_reads_leave_nothing_to_try(tmp_path, explore):
    code, output = explore(write(tmp_path, "self.cache.get('k')"))
    assert code == 2 and "nothing to try" in output


def test_broken_scenario_gets_no_kills(tmp_path, explore):
    code, output = explore(write(tmp_path, SAFE, check="assert log"))
    assert code == 1 and "fails as it is written" in output


def test_check_that_raises_after_a_kill_names_the_line(tmp_path, explore):
    code, output = explore(write(tmp_path, UNSAFE, check="[only] = log"))
    assert code == 3 and "ValueError" in output and UNSAFE in output and "do: intercept" in output


def test_longer_run_is_not_blamed_on_the_kill(tmp_path, explore):
    assert explore(write(tmp_path, "self.cache.set('k', 1, ex=20)", check="assert cache.get('k')"))[0] == 0


@pytest.mark.parametrize("options", [[], ["--keep-going"]])
def test_check_that_allows_no_crash_is_reported_once(options, tmp_path, explore):
    code, output = explore(write(tmp_path, SAFE, SAFE, more="  never: [{seen: redelivered}]"), *options)
    assert code == 1 and output.count("BROKEN  never redelivered") == output.count("every kill breaks") == 1


@pytest.mark.parametrize("option", ["--world real", "--compare", "--guard", "--shrink"])
def test_other_modes_are_refused(option, tmp_path, explore):
    code, output = explore(write(tmp_path, SAFE), *option.split())
    assert code == 3 and "--explore cannot be combined" in output and option in output


@pytest.mark.parametrize(
    "name", [None, "Enqueue after the commit", "New idempotency key in each try", "Payout booked twice"]
)
def test_ticket_shop_holds_and_its_crash_bugs_are_found(name, tmp_path, explore):
    require("postgres")
    plant(bug := BUGS.get(name), tmp_path)
    file = tmp_path / "bad-day.yaml"
    file.write_text(re.sub(r"script:\n(  - .*\n)+", "", file.read_text()))
    assert not load(file).script
    code, report = explore(file, "--json")
    assert (code, report["missed"], report["unreachable"]) == (1 if bug else 0, [], [])
    if bug:
        [failure] = [kill for kill in report["kills"] if kill["found"]]
        assert failure["function"] == bug.function and bug.symptom in failure["checks"][0]["why"]
