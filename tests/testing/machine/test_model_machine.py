"""`ModelMachine`, mostly on written steps. examples/testing/models has the tests in which it finds bugs by itself."""

from __future__ import annotations

import re
import textwrap
import warnings

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import rule, run_state_machine_as_test

from palm.errors import BadRequest, HarnessError
from palm.testing import ModelMachine, WeakTestWarning, notes
from tests.support.users_project import command
from tests.testing.machine import model_servers as servers


class Register:
    value = None

    def write(self, value):
        self.value = value

    def read(self):
        return self.value


class KvUnderFaults(ModelMachine):
    server, model = servers.Kv, Register
    calls = {"write": st.fixed_dictionaries({"value": st.integers()}), "read": st.just({})}


def machine_with(**attributes):
    return type("Machine", (KvUnderFaults,), {"__module__": __name__, **attributes})


def write(value, client=0, fault=None):
    return client, "write", {"value": value}, fault


def read(client=0):
    return client, "read", {}, None


CLOSING = {"write": {"value": 0}, "read": {}}
LATE_WRITE = [write(1, fault=("pause", 8, 1)), write(2)]
"""The first run of a write resumes after its second run, and after the next write."""


def run(machine, calls, *steps, closing=CLOSING):
    state = machine()
    try:
        state.begin(seed=0, calls=calls, closing=closing)
        for step in steps:
            step(state)
    finally:
        state.teardown()
    return state


def generate(machine, examples):
    few = settings(machine.TestCase.settings, max_examples=examples, derandomize=True, phases=[Phase.generate])
    run_state_machine_as_test(machine, settings=few)


@pytest.mark.parametrize("server", [servers.Kv, servers.AsyncKv, servers.BatchedKv, servers.ChildKv])
def test_second_effect_fails_unless_the_function_may_repeat(server):
    """The first run has written when it is delayed. Its instance is then killed, after another client's write."""
    calls = [write(1, fault=("delay", 4, 4 if server is servers.AsyncKv else 2))]

    def overwrite_and_kill(state):
        [first] = state.sim.timeline.executions
        state.make_calls([read(client=1), write(2, client=1)])
        state.advance(1)
        state.sim.crash(first.instance)

    with pytest.raises(AssertionError, match=r'repeats = \{"write"\}') as raised:
        run(machine_with(server=server), calls, overwrite_and_kill)
    assert "self.message.id" in str(raised.value)
    run(machine_with(server=server, repeats={"write"}), calls, overwrite_and_kill)


@pytest.mark.short
def test_report_has_the_finding_the_table_and_the_source_lines():
    with pytest.raises(AssertionError) as raised:
        run(KvUnderFaults, LATE_WRITE)
    finding, table, explanation = str(raised.value).split("\n\n")
    assert finding.startswith("read() gave 1, which no order of the calls explains.\nThe model allows 2.\n")
    assert [line[10:].strip() for line in table.splitlines()] == [
        "client 0",
        "write(value=1)",
        "*** kv[0] paused for 8 s",
        "-> None",
        "write(value=2)",
        "-> None",
        "*** all faults have ended",
        "read()",
        "-> 1  <== WRONG",
    ]
    assert "model_servers.py" in explanation and "`write(value=1)` ran twice" in explanation


def test_closing_calls_read_first_and_reach_every_instance():
    """The last write leaves a stale value in the other instance, and a closing write of that value would hide it."""
    machine, closing = machine_with(server=servers.CachingKv), {"write": {"value": 2}, "read": {}}
    with pytest.raises(AssertionError, match=r"read\(\) gave 1") as raised:
        run(machine, [write(1, client=1)], lambda state: state.make_calls([write(2)]), closing=closing)
    assert "repeats" not in str(raised.value)


def test_exception_fails_before_any_fault_but_may_have_had_its_effect_after_one():
    machine = machine_with(server=servers.RaisingKv)
    with pytest.raises(AssertionError, match=r"write\(value=-1\) failed before any fault.*Deadlock"):
        run(machine, [write(-1)])
    run(machine, [write(1, fault=("delay", 4, 0)), write(-1), read()])


@pytest.mark.parametrize("names", [(servers.Deadlock,), {"Deadlock"}, OSError])
def test_may_raise_names_a_class_or_its_base(names):
    machine = machine_with(server=servers.RaisingKv, may_raise=names)
    run(machine, [write(-1), read()], closing={"write": {"value": -2}, "read": {}})
    with pytest.raises(AssertionError, match="before any fault"):
        run(machine_with(server=servers.RaisingKv, may_raise=[KeyError]), [write(-1)])


def test_may_raise_does_not_allow_a_namesake_of_a_subclass():
    class LibraryError(Exception):
        pass

    namesake = type("Deadlock", (LibraryError,), {})
    with pytest.raises(AssertionError, match=f"before any fault.*{namesake.__name__}"):
        run(machine_with(server=servers.RaisingKv, may_raise={LibraryError}), [write(-1)])


def test_may_raise_does_not_allow_a_namesake_of_its_class():
    namesake = type("OSError", (Exception,), {})
    with pytest.raises(AssertionError, match="before any fault.*Deadlock"):
        run(machine_with(server=servers.RaisingKv, may_raise={namesake}), [write(-1)])


@pytest.mark.parametrize("server", [servers.LateKv, servers.AsyncLateKv])
def test_may_raise_takes_a_function_timeout_for_the_builtin_error(server):
    class LibraryError(Exception):
        pass

    namesake = type("TimeoutError", (LibraryError,), {})
    run(machine_with(server=server, may_raise={TimeoutError}), [write(1)])
    with pytest.raises(AssertionError, match=f"before any fault.*{namesake.__name__}"):
        run(machine_with(server=server, may_raise={LibraryError}), [write(1)])


def test_may_raise_allows_a_wrapper_but_no_bug_in_a_handler():
    machine = machine_with(server=servers.HandlingKv, may_raise={servers.Deadlock})
    run(machine, [write(-1)])
    with pytest.raises(AssertionError, match="before any fault.*AttributeError"):
        run(machine, [write(-2)])


def test_enough_examples_begin_without_faults_to_find_an_exception_of_a_race():
    with pytest.raises(AssertionError, match="before any fault.*Deadlock"):
        generate(machine_with(server=servers.CollidingKv, repeats={"write"}), 60)


def test_exception_in_a_closing_call_fails():
    with pytest.raises(AssertionError, match=r"read\(\) failed ten seconds after all faults had ended"):
        run(machine_with(server=servers.PoisonedKv), [write(1, fault=("kill", 0, 2))])


def test_call_that_timed_out_may_take_effect_later():
    run(KvUnderFaults, [write(1, fault=("delay", 35, 1)), write(2)])
    assert "of which 1 had no answer; faults interrupted 1 function" in notes.take_notes()[-1]


def test_headers_instances_and_own_rules_work():
    class Machine(KvUnderFaults):
        server, instances = servers.LockedKv, 3

        def palm_headers(self):
            return {"user": "ann"}

        @rule()
        def partition_forever(self):
            self.sim.cut("client <-> *")

    state = run(Machine, [write(1)], Machine.partition_forever, lambda state: state.make_calls([write(2)]))
    assert len(state.names) == 3
    with pytest.raises(AssertionError, match=r"write\(value=1\) gave Locked \(status 423\).*\nThe model allows None"):
        run(machine_with(server=servers.LockedKv), [write(1)])


def test_slow_server_needs_a_longer_timeout():
    with pytest.raises(AssertionError, match="failed before any fault"):
        run(machine_with(service_s=31), [write(1)], closing={})
    run(machine_with(service_s=31, timeout_s=60), [write(1)], closing={})


def test_other_server_that_a_rule_has_killed_is_restarted():
    def judge(self, sent, results):
        assert self.client.call("numbers.right", 1, timeout=5) == b"10"

    machine = machine_with(palm_setup=lambda _, sim: sim.serve(servers.Numbers), judge=judge)
    run(machine, [write(1)], lambda state: state.sim.crash("numbers[0]"))


def test_payloads_and_results_follow_the_hints():
    class Model:
        def untyped(self, payload):
            return payload or None

        def typed(self, item):
            return servers.Item(item.name.upper())

        def binary(self, data):
            return {"size": len(data)}

    calls = {
        "untyped": st.binary(max_size=1),
        "typed": st.builds(servers.Item, st.text("ab")),
        "binary": st.fixed_dictionaries({"data": st.binary()}),
    }
    generate(machine_with(server=servers.Shapes, model=Model, calls=calls), 14)


class Unique:
    def __init__(self):
        self.seen = set()

    def by_global(self, result):
        assert result not in self.seen
        self.seen.add(result)

    by_class = by_global


class Increasing:
    last = 0

    def by_clock(self, result):
        assert result >= self.last
        self.last = result


class IdsUnderFaults(ModelMachine):
    server, model, calls = servers.Ids, Unique, {"by_global": st.just({}), "by_class": st.just({})}


@pytest.mark.parametrize("name", ["by_global", "by_class"])
def test_each_instance_has_its_own_globals_even_if_the_model_uses_their_name(name):
    with pytest.raises(AssertionError, match="The model rejects it: `assert result not in self.seen` fails"):
        run(IdsUnderFaults, [], closing={name: {}})


def test_clock_jumps_only_if_selected():
    machine = machine_with(server=servers.Ids, model=Increasing, calls={"by_clock": st.just({})}, faults=["delay"])
    generate(machine, 15)
    with pytest.raises(AssertionError, match="jump-clock"):
        generate(type("Jumping", (machine,), {"faults": ["jump-clock"]}), 100)


def test_generated_cuts_of_an_http_fake_get_no_advice():
    machine = machine_with(faults=["cut-service"], palm_setup=lambda _, sim: sim.http("http://bank", lambda *_: []))()
    machine.begin(1)
    machine.cut_service(0, 0, "{0} <-> {1}")
    machine.teardown()
    assert not [note for note in notes.take_notes() if "HTTP fake" in note]


def test_cut_of_a_service_finds_a_swallowed_timeout():
    machine = machine_with(
        server=servers.RedisKv, faults=["cut-service"], palm_setup=lambda _, sim: sim.redis("redis://cache")
    )
    with pytest.raises(AssertionError, match="cache:6379.* was cut"):
        generate(machine, 100)


@pytest.mark.parametrize(
    ("attributes", "absent"),
    [
        ({"faults": ()}, "killed|restarted|paused|delayed|cut"),
        ({"faults": ["delay", "cut"]}, "killed|paused"),
        ({"crash": None, "restart": None}, "killed"),
    ],
)
def test_only_the_selected_faults_happen(attributes, absent):
    descriptions = []

    def judge(self, sent, results):
        descriptions.extend(step.description for step in self.timeline.steps if step.is_fault)

    def palm_setup(self, sim):
        self.timeline = sim.timeline

    generate(machine_with(repeats={"write"}, judge=judge, palm_setup=palm_setup, **attributes), 20)
    assert bool(descriptions) == (attributes.get("faults") != ())
    assert not [text for text in descriptions for word in absent.split("|") if f"was {word}" in text]


@pytest.mark.parametrize(
    ("attributes", "text"),
    [
        ({"calls": {"wirte": st.just({})}}, r"Kv has no such function \(did you mean 'write'\?\)"),
        ({"calls": {"read": {}}}, "must map each function's name to a strategy"),
        ({"calls": {"watch": st.just({})}}, "streams its results"),
        ({"calls": {"write": st.integers()}}, "needs a dict of arguments"),
        ({"calls": {"write": st.just({"valeu": 1})}}, "there is no parameter 'valeu'"),
        (
            {
                "server": servers.Shapes,
                "model": type("Echo", (), {"text": print}),
                "calls": {"text": st.just({"a": 1})},
            },
            "takes one string",
        ),
        ({"model": Register()}, "model must be a class"),
        ({"model": Unique}, "the model Unique has no method 'write'"),
        ({"faults": ["kil"]}, r"unknown name 'kil' \(did you mean 'kill'\?\)"),
        ({"faults": ["cut-service"]}, "has not declared any service"),
        ({"repeats": "write"}, "must be a set of names"),
        ({"repeats": {"put"}}, "unknown name 'put'"),
    ],
)
def test_mistake_in_the_machine_is_named(attributes, text):
    with pytest.raises(BadRequest, match=text):
        generate(machine_with(**attributes), 5)


@pytest.mark.parametrize("is_test_case", [True, False])
@pytest.mark.parametrize("user", ["ann", "bob"])
def test_function_that_never_succeeded_gives_a_warning(user, is_test_case):
    class Model(Register):
        def write(self, value):
            if user != "ann":
                raise servers.Locked
            super().write(value)

    machine = machine_with(server=servers.LockedKv, model=Model, palm_headers={"user": user}, faults=())
    machine.TestCase.settings = settings(machine.TestCase.settings, max_examples=3)
    with warnings.catch_warnings(record=True, action="always", category=WeakTestWarning) as caught:
        machine.TestCase().debug() if is_test_case else generate(machine, 3)
    texts = {str(one.message) for one in caught if one.category is WeakTestWarning}
    warning = "write never succeeded, so its results were not checked: Locked (status 423)"
    assert texts == (set() if user == "ann" else {warning})


@pytest.mark.parametrize("is_test_case", [True, False])
def test_mostly_undecided_histories_are_inconclusive_unless_accepted(monkeypatch, is_test_case):
    def check(**attributes):
        machine = machine_with(faults=(), **attributes)
        machine.TestCase.settings = settings(machine.TestCase.settings, max_examples=2)
        machine.TestCase().debug() if is_test_case else generate(machine, 2)

    monkeypatch.setattr("palm.testing.machine.linearizability.STEPS", 1)
    with pytest.raises(HarnessError, match=r'inconclusive: 2 of 2 .* too large .*palm_allow_blind = \["undecided"\]'):
        check()
    check(palm_allow_blind=["undecided"])
    assert notes.take_notes()[-1].endswith("histories that were too large to decide: 2")


def test_example_with_more_operations_than_the_timeline_holds_is_undecided(monkeypatch):
    monkeypatch.setattr("palm.sim.timeline.model.MAX_STEPS", 3)
    with pytest.raises(HarnessError, match="1 of 1 histories .* and so lacked some faults"):
        run(machine_with(server=servers.RaisingKv, may_raise={OSError}), [write(1), write(-1)])


PROJECT = """
import palm
from hypothesis import settings, strategies as st
from palm.testing import ModelMachine


class Counter(palm.RegisteredServer):
    count = 0

    @palm.rpc
    def add(self) -> int:
        self.count += 1
        return self.count


class Model:
    count = 0

    def add(self):
        self.count += 1
        return self.count


class Machine(ModelMachine):
    server, model, calls = Counter, Model, {"add": st.just({})}


class Alone(Machine):
    instances, faults = 1, ()


TestMachine, TestAlone = Machine.TestCase, Alone.TestCase
TestAlone.settings = settings(TestAlone.settings, max_examples=2)
"""


NOISY_MACHINE = """
import itertools, logging, sys
from hypothesis.stateful import rule

RUNS = itertools.count()


class Noisy(Machine):
    def palm_setup(self, sim):
        self.number = next(RUNS)
        print(f"stdout of run {self.number}.")
        print(f"stderr of run {self.number}.", file=sys.stderr)
        logging.error(f"log of run {self.number}.")

    def judge(self, sent, results):
        assert len(self.palm_history) < 3, f"run {self.number} has failed"


class NoisyWithRule(Noisy):
    @rule()
    def idle(self):
        pass


Noisy.instances, Noisy.faults = 1, ()
TestSearch, TestRules = Noisy.TestCase, NoisyWithRule.TestCase
"""


@pytest.mark.parametrize("name", ["TestSearch", "TestRules"])
def test_a_report_shows_the_output_of_only_the_reported_run(tmp_path, name):
    (tmp_path / "test_counter.py").write_text(PROJECT + NOISY_MACHINE)
    report = command(tmp_path, f"pytest test_counter.py::{name}").stdout
    [number] = set(re.findall(r"E .*run (\d+) has failed", report))
    assert re.findall(r"(\w+) of run (\d+)\.", report) == [(kind, number) for kind in ("stdout", "stderr", "log")]


OWN_OUTPUT = """
from hypothesis.stateful import run_state_machine_as_test

def test_around():
    print("printed " + "before")
    TestAlone().runTest()
    run_state_machine_as_test(Alone, settings=TestAlone.settings)
    assert False
"""


def test_a_machine_keeps_the_earlier_output_of_the_test_that_runs_it(tmp_path):
    (tmp_path / "test_counter.py").write_text(PROJECT + OWN_OUTPUT)
    report = command(tmp_path, "pytest test_counter.py::test_around").stdout
    assert "assert False" in report and "printed before" in report


def test_pytest_shows_the_first_failure_at_once_and_steps_that_repeat_it(tmp_path):
    (tmp_path / "test_counter.py").write_text(PROJECT)
    done = command(tmp_path, "pytest test_counter.py")
    assert done.stderr.count("Machine has failed, and is shrinking this example:\nadd() gave 1") == 1, done.stderr
    assert "note: Alone made " in done.stdout and "1 failed, 1 passed" in done.stdout, done.stdout
    lines = [line[1:].strip() for line in done.stdout.splitlines() if line.startswith("E ")]
    steps = "\n".join(lines[lines.index("state = Machine()") : lines.index("state.teardown()") + 1])
    regression = f"from test_counter import Machine\n\ndef test_again():\n{textwrap.indent(steps, '    ')}\n"
    (tmp_path / "test_again.py").write_text(regression)
    again = command(tmp_path, "pytest test_again.py")
    assert "add() gave 1, which no order" in again.stdout and "is shrinking" not in again.stderr, again.stdout


@pytest.mark.parametrize(
    ("attributes", "option"),
    [
        ({"at_most_once": True}, "palm_at_most_once"),
        ({"durations": [30]}, "palm_durations"),
        ({"packages": {"limits"}}, "palm_packages"),
        ({"setup": lambda self, sim: None}, "palm_setup"),
        ({"headers": lambda self: {}}, "palm_headers"),
        ({"sweep": lambda self: None}, None),
        ({"headers": {"user": "ann"}, "palm_headers": {"user": "ann"}}, None),
    ],
)
def test_summary_names_an_option_without_its_prefix(attributes, option):
    notes.take_notes()
    with warnings.catch_warnings(action="error"):
        run(machine_with(**attributes), [])
    named = [note.rpartition(" ")[2] for note in notes.take_notes() if "PALM ignores" in note]
    assert named == ([f"`{option}`"] if option else [])


@pytest.mark.parametrize(
    ("inherited", "own", "is_named"),
    [("palm_at_most_once", "at_most_once", True), ("at_most_once", "palm_at_most_once", False)],
)
def test_summary_names_an_option_that_fails_to_override_an_inherited_one(inherited, own, is_named):
    notes.take_notes()
    run(type("Child", (machine_with(**{inherited: False}),), {"__module__": __name__, own: True}), [])
    assert any("PALM ignores" in note for note in notes.take_notes()) == is_named
