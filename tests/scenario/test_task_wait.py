"""A run waits for its background tasks, in both worlds, and says which of them remain."""

import pytest

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run import simulation
from palm.scenario.scenario import load
from palm.sim.journal import SimJournal
from palm.testbed import task_wait
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

SERVER = """
import os, time, palm

def done(name):
    with open(os.environ["LOG"], "a") as log:
        log.write(name + " ")

class Shop(palm.RegisteredServer):
    def on_start(self):
        self.began = time.monotonic()

    def order(self, number):
        {order}

    @palm.function(retries=1, backoff={backoff})
    def flaky(self, then: int):
        if self.message.tries == 1:
            raise ConnectionError()
        done("flaky")
        if then:
            self.enqueue("shop.flaky", then - 1)

    @palm.function(concurrency=50)
    def slow(self, seconds: int):
        time.sleep(seconds)
        done("slow")

    @palm.function(concurrency=50)
    def slow_later(self, number):
        time.sleep(500 if time.monotonic() > self.began + 15 else 0)

    def then(self, steps: list[tuple[str, int]]):
        done("then")
        self.chain(steps)

    def other(self, steps: list[tuple[str, int]]):
        done("other")
        self.chain(steps)

    def third(self, steps: list[tuple[str, int]]):
        done("third")
        self.chain(steps)

    def chain(self, steps: list[tuple[str, int]]):
        for function, delay in steps[:1]:
            self.enqueue(f"shop.{{function}}", steps[1:], delay=delay)

    def nested(self, number):
        done("nested")
        self.call("shop.again", 0)

    def again(self, number):
        self.enqueue("shop.nested", 0, delay=20)

    def poll(self, seconds: int):
        time.sleep(seconds)
        raise palm.Snooze(0.01)
"""
CHECK = """
import os

def log(history):
    return "log: " + (open(os.environ["LOG"]).read() if os.path.exists(os.environ["LOG"]) else "")
"""
PROGRAM = """
def main(client):
    {program}
"""
SCENARIO = """
palm: scenario/1
name: tasks
about: The checks run after the tasks.
clock: {{limit: {limit}s, settle: 5s}}
world:
  hosts: {{edge: , one: , two: }}
  services: {services}
  env: {{LOG: "{{folder}}/log", PALM_JOURNAL: "{journal}"}}
  servers:
    shop: {{run: "shop.py:Shop", hosts: [one, two]}}
load:
  - {{id: main, client: edge, route: [shop.order], messages: {{count: 1, payload: numbers}}}}
{more}
expect:
  finally: [{{check: no-orphans}}, {{check: custom, run: "checks.py:log"}}]
"""
SQLITE, POSTGRES = "sqlite:///{folder}/journal.db", "postgresql://db/shop"
USUAL_END_S = 8


def write(folder, order="pass", *, program="", script="", backoff=30, limit=200, journal=SQLITE):
    if journal == POSTGRES:
        require("postgres")
    services = f'{{db: {{url: "{POSTGRES}"}}}}' if journal == POSTGRES else "{}"
    more = 'programs: [{id: setup, host: edge, run: "setup.py:main"}]' if program else ""
    more += f"\nscript: [{script}]" if script else ""
    (folder / "shop.py").write_text(SERVER.format(order=order, backoff=backoff))
    (folder / "checks.py").write_text(CHECK)
    (folder / "setup.py").write_text(PROGRAM.format(program=program or "pass"))
    (folder / "tasks.yaml").write_text(SCENARIO.format(limit=limit, services=services, journal=journal, more=more))
    return folder / "tasks.yaml"


def simulate(folder, *args, **options):
    return simulation.run(load(write(folder, *args, **options)), 1)


def finished(result):
    """Return the functions that had finished when the checks ran."""
    return result.checks[2].why.partition("log: log: ")[2].split()


def has_no_orphans(result):
    return result.checks[1].verdict is Verdict.HOLDS


@pytest.mark.parametrize("journal", [SQLITE, POSTGRES])
def test_run_waits_for_a_retry_and_no_longer(journal, tmp_path):
    result = simulate(tmp_path, "self.enqueue('shop.flaky', 0)", journal=journal)
    assert finished(result) == ["flaky"] and result.notes == () and has_no_orphans(result)
    assert USUAL_END_S < result.simulated_s < 50


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("self.enqueue('shop.slow', 20)", ["slow"]),
        ("self.enqueue('shop.flaky', 0, delay=20)", ["flaky"]),
        ("[self.enqueue('shop.slow', 3, key='k') for _ in range(8)]", ["slow"] * 8),
        ("self.enqueue('shop.slow', 9, after=[self.enqueue('shop.flaky', 0)])", ["flaky", "slow"]),
        ("self.enqueue('shop.slow', 9, after=[self.enqueue('shop.flaky', 0)], when='ended')", ["flaky", "slow"]),
    ],
)
def test_run_waits_for_running_tasks_and_those_behind_them(order, expected, tmp_path):
    result = simulate(tmp_path, order)
    assert finished(result) == expected and result.notes == () and has_no_orphans(result)


@pytest.mark.parametrize(
    ("order", "expected", "end_s"),
    [
        ("self.enqueue('shop.slow', 1, delay=15)", "slow", 16),
        ("self.enqueue('shop.slow', 4, delay=99)", "slow", 103),  # it begins within the limit, and may end after it
        ("[self.enqueue('shop.slow', 1, delay=n, key='k') for n in (30, 20)]", "slow slow", 32),
        ("self.enqueue('shop.slow', 1, delay=40, after=[self.enqueue('shop.slow', 0, delay=20)])", "slow slow", 41),
        ("self.chain([('then', 15), ('other', 15), ('third', 15)])", "then other third", 45),
        ("self.chain([('then', 15), ('other', 15)]); self.chain([('other', 10)])", "other then other", 30),
        ("self.chain([('then', 60), ('other', 60)])", "then", 60),
        ("self.chain([('then', 0), ('then', 20)])", "then", 0),
        ("self.chain([('then', 0), ('other', 0), ('then', 20)])", "then other", 0),
        ("self.chain([('then', 0), ('then', 0), ('other', 20)])", "then then", 0),
        ("self.chain([('then', 20), ('other', 20), ('then', 20)])", "then other", 40),
        ("self.again(0)", "nested", 20),
        ("self.enqueue('shop.poll', 10, delay=20)", "", 30),
    ],
)
def test_run_waits_for_first_delays_within_the_limit_but_not_for_cycles(order, expected, end_s, tmp_path):
    result = simulate(tmp_path, order, limit=100)
    assert finished(result) == expected.split() and has_no_orphans(result)
    assert end_s <= result.simulated_s <= max(end_s + 4, USUAL_END_S)


def test_run_does_not_wait_for_the_delayed_tasks_of_a_schedule(tmp_path):
    program = "client.every('* * * * * *', 'shop.then', [['other', 20]])"
    assert simulate(tmp_path, program=program).simulated_s == USUAL_END_S


@pytest.mark.parametrize("world", ["sim", "real"])
def test_both_worlds_wait_for_a_delayed_task_and_not_for_one_that_enqueues_itself(world, tmp_path):
    order = "self.chain([('other', 9)]); self.chain([('then', 0), ('then', 30)])"
    file = write(tmp_path, order, journal=POSTGRES if world == "sim" else SQLITE)
    with cheap_processes():
        result = (
            run_real(load(file), str(file), 1, command=COMMAND) if world == "real" else simulation.run(load(file), 1)
        )
    assert finished(result) == ["then", "other"]


def judged_by(check, folder, *args, **options):
    """Run with a check that has the list `log` of the finished functions."""
    file = write(folder, *args, **options)
    read = 'log = open(os.environ["LOG"]).read().split() if os.path.exists(os.environ["LOG"]) else []'
    (folder / "checks.py").write_text(f"import os\ndef log(history):\n    {read}\n    {check}\n")
    return simulation.run(load(file), 1)


@pytest.mark.parametrize(
    ("check", "is_remarked"), [("assert not log", True), ("assert len(log) == 2", False), ("assert not log[0]", False)]
)
def test_report_says_if_a_check_passed_before_the_wait(check, is_remarked, tmp_path):
    result = judged_by(check, tmp_path, "self.enqueue('shop.slow', 0, delay=15)")
    remark = "it passed at 8.000 s, before the run waited for the delayed tasks of shop.slow"
    assert result.verdict is Verdict.BROKEN and (remark in result.checks[2].why) == is_remarked


def test_check_of_a_passing_run_is_called_once(tmp_path, capsys):
    result = judged_by("print('called'); assert log", tmp_path, "self.enqueue('shop.slow', 0, delay=15)")
    assert result.verdict is Verdict.HOLDS and capsys.readouterr().out == "called\n"


def fault(settings, duration=""):
    return f"{{id: fault, at: 0s, do: intercept, {settings}, recover: true{duration}}}"


@pytest.mark.parametrize("duration", ["", ", for: 1s"])
@pytest.mark.parametrize("delay", [20, 57, 59.9])
@pytest.mark.parametrize("kind", ["crash, by: 1s", "delay, by: 20s"])
def test_step_with_recover_reaches_any_delayed_task_and_the_run_recovers(kind, delay, duration, tmp_path):
    script = fault(f"effect: open, fault: {kind}", duration)
    result = judged_by("assert log", tmp_path, f"self.enqueue('shop.slow', 0, delay={delay})", script=script, limit=60)
    assert result.verdict is Verdict.HOLDS and result.history.touched == {"fault": 1}


def test_duration_of_a_step_with_recover_says_how_long_the_run_is_kept_going(tmp_path):
    script = fault("effect: open, fault: delay, by: 1s", ", for: 20s")
    assert simulate(tmp_path, "done('order')", script=script).simulated_s == 20 + USUAL_END_S


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("done('order'); self.chain([('then', 55)])", "order then"),
        ("done('order'); self.chain([('then', 25), ('other', 30)])", "order then other"),
        ("done('order'); self.chain([('then', 25), ('other', 50)])", "order then"),
        ("done('order'); self.chain([('then', 65)])", "order"),
    ],
)
def test_fault_that_postpones_an_enqueue_changes_no_verdict(order, expected, tmp_path):
    for script in "", fault("effect: open, fault: delay, by: 30s"):
        result = judged_by(f"assert log == {expected.split()}", tmp_path, order, script=script, limit=60)
        assert result.verdict is Verdict.HOLDS, result.checks


def test_run_waits_for_a_redelivery(tmp_path):
    crash = "{id: die, when: {event: handling, nth: 2}, do: crash, who: that}"
    assert finished(simulate(tmp_path, "self.enqueue('shop.slow', 20)", script=crash)) == ["slow"]


def test_run_waits_for_one_more_generation_of_tasks(tmp_path):
    result = simulate(tmp_path, "self.enqueue('shop.flaky', 99)")
    assert finished(result) == ["flaky"] * 2
    assert result.notes == ("1 task was unfinished when the checks ran: 1 awaiting a retry",)


@pytest.mark.parametrize(
    ("program", "reasons"),
    [
        ("client.enqueue('shop.slow', 0, delay=300)", "1 delayed"),
        ("client.enqueue('shop.slow', 0, after=[client.enqueue('shop.slow', 0, delay=300)])", "1 waiting for other"),
        ("client.enqueue('shop.flaky', 0)", "1 awaiting a retry that is due after the time limit"),
        ("client._tasks.table.pause('shop.slow'); client.enqueue('shop.slow', 0)", "1 paused"),
        ("client.enqueue('absent.work', 0)", "1 not served"),
        ("client.enqueue('shop.absent', 0)", "1 not served"),
        ("client.enqueue(['shop.slow', 'absent.work'], 0)", "1 not served"),
        ("client.every('0 0 1 6 *', 'shop.slow', 0)", ""),
    ],
)
def test_other_tasks_are_counted_and_leave_the_trace_as_it_is(program, reasons, tmp_path, monkeypatch):
    result = simulate(tmp_path, program=program, backoff=1000)
    assert [reasons in note for note in result.notes] == [True] * bool(reasons), result.notes
    monkeypatch.setattr(simulation._Run, "_wait_for_tasks", lambda run, wait: None)
    without_wait = simulate(tmp_path, program=program, backoff=1000)
    assert (result.trace_hash, result.simulated_s) == (without_wait.trace_hash, USUAL_END_S)


def test_snooze_ends_the_wait_for_its_task(tmp_path):
    result = simulate(tmp_path, "self.enqueue('shop.poll', 10)")
    assert 10 < result.simulated_s < 15 and len(result.notes) == 1


def test_schedule_neither_prolongs_the_wait_nor_counts_as_a_leak(tmp_path):
    program = "client.every('* * * * * *', 'shop.slow_later', 0)"
    result = simulate(tmp_path, "self.enqueue('shop.flaky', 0)", program=program)
    assert "flaky" in finished(result) and result.simulated_s < 50
    assert "still running" in result.notes[0] and has_no_orphans(result)


def test_rows_read_do_not_grow_with_the_product_of_tasks_and_time(tmp_path, monkeypatch):
    counts, peek = [], SimJournal.peek

    def counting_peek(journal, sql):
        counts.append(len(rows := peek(journal, sql)))
        return rows

    monkeypatch.setattr(SimJournal, "peek", counting_peek)
    order = "[self.enqueue('shop.slow', 0, delay=999) for _ in range(20)]; self.enqueue('shop.flaky', 0)"
    assert finished(simulate(tmp_path, order)) == ["flaky"]
    assert sum(count >= 20 for count in counts) == 4  # twice in the first part, once in the second, and for the note


def test_task_that_outlasts_the_limit_is_reported(tmp_path):
    result = simulate(tmp_path, "self.enqueue('shop.slow', 500)", limit=20)
    assert result.simulated_s == 20
    assert result.notes == ("1 task was unfinished when the checks ran: 1 still running",)


@pytest.mark.sample("sqlite")
@pytest.mark.parametrize("journal", [SQLITE, POSTGRES], ids=["sqlite", "postgres"])
def test_real_run_waits_for_tasks_up_to_its_own_limit(journal, tmp_path, monkeypatch):
    monkeypatch.setattr(task_wait, "MAX_WAIT_NS", 8 * 10**9)
    order = "self.enqueue('shop.slow', 12); self.enqueue('shop.slow', 500); self.enqueue('shop.flaky', 0)"
    file = write(tmp_path, order, backoff=1000, limit=2000, journal=journal)
    with cheap_processes():
        result = run_real(load(file), str(file), 1, command=COMMAND)
    assert finished(result) == ["slow"]
    reasons = "1 still running, 1 awaiting a retry that is due after the time limit"
    assert result.notes == (f"2 tasks were unfinished when the checks ran: {reasons}",)


def test_real_run_without_a_journal_says_that_no_task_has_run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = write(tmp_path, "self.enqueue('shop.slow', 0)", journal="")
    with cheap_processes():
        result = run_real(load(file), str(file), 1, command=COMMAND)
    [note] = result.notes
    assert finished(result) == [] and note.startswith("shop could not enqueue any tasks")
