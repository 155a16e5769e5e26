"""`no-orphans` allows servers the time to forget a killed caller, and still finds state that they keep."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.core.server.node import ServerNode
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run import simulation
from palm.scenario.scenario import load
from palm.testbed import run as real_run
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes

CODE = """
import time
from collections.abc import Iterator
import palm

class Maths(palm.RegisteredServer):
    def square(self, number: int) -> int:
        time.sleep(0.2)
        return number * number

    def ask(self, number: int) -> int:
        return self.call("inner.square", number, returns=int)

    def count(self, limit: int) -> Iterator[int]:
        for number in range(limit):
            time.sleep(0.2)
            yield number

    def hang_once(self, number: int) -> int:
        if not hasattr(self, "has_hung"):
            self.has_hung = True
            time.sleep(10_000)
        return number

class Sink:
    def write(self, output):
        list(output)

def named(client):
    client.run("squares", range(6), "outer.square", into=Sink())

def route(client):
    client.run("squares", range(6), ["outer.square", "inner.square"], into=Sink())

def calls(client):
    for number in range(6):
        client.call("outer.square", number)

def nested(client):
    for number in range(6):
        client.call("outer.ask", number)

def stream(client):
    list(client.stream("outer.count", 6))

def hangs(client):
    client.call("outer.hang_once", 1)
"""
SCENARIO = """
palm: scenario/1
name: orphans
about: Nothing is left of a killed caller.
clock: {{limit: 40s, settle: 20s}}
world:
  hosts: {{edge: , one: , two: }}
  servers:
    outer: {{run: "maths.py:Maths", host: one}}
    inner: {{run: "maths.py:Maths", host: two}}
programs:
  - {{id: job, host: edge, run: "maths.py:{program}"}}
script:
  - {{id: kill, at: {at_ms}ms, do: {fault}}}
expect:
  finally: [{checks}]
"""
NO_LATE_FILE = """
from pathlib import Path

def no_late_file(history):
    assert not Path(__file__).with_name("late").exists()
"""
LOCKING = """
import fcntl

def lock(flags=0):
    file = open(__file__)
    fcntl.flock(file, fcntl.LOCK_EX | flags)
    return file

class Locking(Maths):
    def on_start(self):
        self.lock = lock()

def waits(history):
    lock().close()

def raises(history):
    lock(fcntl.LOCK_NB).close()
"""
KILL_PROGRAM = "client.crash, client: job"
KILL_SERVER = "crash, who: outer}\n  - {id: back, at: 2s, do: restart, who: outer"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("orphans")
    (folder / "maths.py").write_text(CODE)

    def run(program, fault=KILL_PROGRAM, at_ms=700, checks="{check: no-orphans}"):
        (folder / "s.yaml").write_text(SCENARIO.format(program=program, fault=fault, at_ms=at_ms, checks=checks))
        return simulation.run(load(folder / "s.yaml"), 1)

    return run


def orphans(result):
    return next(check for check in result.checks if check.check == "no-orphans")


@settings(max_examples=12, deadline=None)
@given(
    program=st.sampled_from(["named", "route", "calls", "nested", "stream"]),
    fault=st.sampled_from([KILL_PROGRAM, KILL_SERVER]),
    at_ms=st.integers(1, 1000),
)
@example(program="named", fault=KILL_PROGRAM, at_ms=700)
@example(program="nested", fault=KILL_SERVER, at_ms=700)
def test_killed_caller_leaves_no_orphans(run, program, fault, at_ms):
    result = run(program, fault, at_ms)
    assert orphans(result).verdict is Verdict.HOLDS, orphans(result).why


def test_wait_changes_nothing_else_in_the_result(run):
    waited, plain = run("calls"), run("calls", checks="")
    assert plain.history.left_open and not waited.history.left_open
    assert waited.verdict is Verdict.HOLDS
    assert (waited.trace_hash, waited.events, waited.simulated_s) == (plain.trace_hash, plain.events, plain.simulated_s)


def test_server_that_never_forgets_a_killed_caller_is_found(run, monkeypatch):
    monkeypatch.setattr(ServerNode, "_forget_client", lambda self, client, now: [])
    result = run("calls")
    assert result.verdict is Verdict.BROKEN and "outer[0] remembers" in orphans(result).why


def test_state_of_a_closed_client_is_found_although_it_would_expire_too(run, monkeypatch):
    monkeypatch.setattr(ServerNode, "_on_job_ended", lambda self, job, now: [])
    assert orphans(run("named")).verdict is Verdict.BROKEN


def test_function_of_a_killed_caller_that_never_returns_is_found(run):
    assert "outer[0] runs" in orphans(run("hangs")).why


@pytest.mark.long
def test_killed_server_leaves_no_orphans_on_real_processes(tmp_path, monkeypatch):
    """The custom check must not see what the servers write while `no-orphans` waits."""
    wait = real_run._left_open_after_killed_callers_expire

    def write_and_wait(testbed):
        (tmp_path / "late").touch()
        return wait(testbed)

    monkeypatch.setattr(real_run, "_left_open_after_killed_callers_expire", write_and_wait)
    (tmp_path / "checks.py").write_text(NO_LATE_FILE)
    checks = '{check: no-orphans}, {check: custom, run: "checks.py:no_late_file"}'
    text = SCENARIO.format(program="calls", fault=KILL_SERVER, at_ms=700, checks=checks)
    program = 'programs:\n  - {id: job, host: edge, run: "maths.py:calls"}'
    job = "load: [{id: main, client: edge, route: [outer.ask], messages: {count: 8, payload: numbers}}]"
    (tmp_path / "maths.py").write_text(CODE)
    (path := tmp_path / "s.yaml").write_text(text.replace(program, job))
    with cheap_processes():
        result = run_real(load(path), str(path), 1, command=COMMAND)
    assert result.verdict is Verdict.HOLDS, result.checks


@pytest.mark.parametrize(("check", "timeout_s"), [("waits", 1), ("raises", 60)])
def test_check_gets_the_lock_of_a_server_on_real_processes(check, timeout_s, tmp_path, monkeypatch):
    monkeypatch.setattr(real_run, "EARLY_CHECKS_TIMEOUT_S", timeout_s)
    path = loaded_file(tmp_path, KILL_SERVER, route="outer.ask", limit="40s")
    text = path.read_text().replace("count: 200", "count: 8").replace('Maths", host: two', 'Locking", host: two')
    text = text.replace("at: 700ms", "when: {event: handling, server: inner, nth: 2}")
    text = text.replace("at: 2s", "after: {step: kill, plus: 100ms}")
    path.write_text(text.replace("no-orphans}", f'no-orphans}}, {{check: custom, run: "maths.py:{check}"}}'))
    (tmp_path / "maths.py").write_text(CODE + LOCKING)
    with cheap_processes():
        result = run_real(load(path), str(path), 1, command=COMMAND)
    not_holding = {check.check: check.verdict for check in result.checks if check.verdict is not Verdict.HOLDS}
    assert not_holding == {"no-orphans": Verdict.INCONCLUSIVE}


def loaded_file(folder, fault, *, route, limit):
    """Write a scenario with a job of 200 messages instead of a program."""
    text = SCENARIO.format(program="calls", fault=fault, at_ms=700, checks="{check: no-orphans}")
    program = 'programs:\n  - {id: job, host: edge, run: "maths.py:calls"}'
    job = f"load: [{{id: main, client: edge, route: [{route}], messages: {{count: 200, payload: numbers}}}}]"
    (folder / "maths.py").write_text(CODE)
    path = folder / "s.yaml"
    path.write_text(text.replace(program, job).replace("limit: 40s, settle: 20s", f"limit: {limit}, settle: 1s"))
    return path


def test_job_that_is_unfinished_at_the_limit_gets_no_more_time(tmp_path):
    result = simulation.run(load(loaded_file(tmp_path, KILL_SERVER, route="outer.ask", limit="20s")), 1)
    assert "job 1 of client@edge holds" in orphans(result).why


def test_kill_gives_an_unfinished_job_no_more_time_on_real_processes(tmp_path):
    path = loaded_file(tmp_path, "crash, who: inner", route="outer.square", limit="2s")
    with cheap_processes():
        result = run_real(load(path), str(path), 1, command=COMMAND)
    assert [check.check for check in result.checks if check.verdict is Verdict.BROKEN] == ["no-orphans"]
    assert result.ledger.in_flight > 0
