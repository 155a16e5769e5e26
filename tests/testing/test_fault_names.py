"""`faults=`, `sim.inject` and scenarios accept both names of a fault, and do the same for either."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st

from palm import RegisteredServer
from palm.errors import ScenarioError
from palm.lab.shrink.script import faults_undone_by
from palm.scenario import yaml_strict
from palm.scenario.chaos import MIX
from palm.scenario.script import SCRIPT
from palm.testing import ModelMachine, explore, simulate

both_names = pytest.mark.parametrize("names", [("kill", "crash"), ("pause", "freeze")], ids="-".join)


class Tally(RegisteredServer):
    def add(self, amount: int) -> int:
        total = int(self.store.get("total") or 0) + amount
        self.store.put("total", b"%d" % total)
        return total


class Sum:
    total = 0

    def add(self, amount):
        self.total += amount
        return self.total


class Machine(ModelMachine):
    server, model = Tally, Sum
    calls = {"add": st.just(1)}  # as users write it


@pytest.fixture(autouse=True)
def _keep_reports_out_of_the_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("parser", "text"),
    [
        (SCRIPT, "[{id: a, at: 1s, do: kill, who: tally}, {id: b, at: 1s, do: pause, who: tally, for: 1s}]"),
        (
            SCRIPT,
            "[{id: a, at: 1s, do: client.kill, client: c}, {id: b, at: 1s, do: client.pause, client: c, for: 1s}]",
        ),
        (SCRIPT, "[{id: a, at: 1s, do: intercept, effect: COMMIT, fault: kill}]"),
        (SCRIPT, "[{id: a, at: 1s, do: intercept, effect: COMMIT, fault: pause, by: 1s}]"),
        (MIX, "{kill: 3, pause: 1}"),
    ],
)
def test_scenario_reads_both_names_alike(parser, text):
    usual = text.replace("kill", "crash").replace("pause", "freeze")
    assert parser.read(yaml_strict.parse(text, "test")) == parser.read(yaml_strict.parse(usual, "test"))


@both_names
def test_schema_has_both_names(names):
    assert set(names) <= set(MIX.schema()["properties"])
    assert set(names) <= {step["properties"]["do"]["const"] for step in SCRIPT.schema()["items"]["anyOf"]}


def test_chaos_refuses_two_weights_for_one_fault():
    with pytest.raises(ScenarioError, match="kill and crash are the same fault"):
        MIX.read(yaml_strict.parse("{crash: 1, kill: 2}", "test"))


def test_shrinking_keeps_a_restart_with_its_kill():
    steps = [{"id": "die", "do": "kill", "who": "tally"}, {"id": "back", "do": "restart", "who": "step:die"}]
    assert faults_undone_by(steps[1], steps) == ["die"]


@pytest.mark.parametrize(("name", "seconds", "stored"), [("kill", None, "crash"), ("pause", 1, "freeze")])
def test_inject_stores_the_name_that_earlier_releases_read(name, seconds, stored):
    with simulate(Tally, name="tally", instances=2) as sim:
        sim.inject(name, who="tally[0]", seconds=seconds)
        assert [step["do"] for step in sim.recording.steps] == [stored]


@both_names
def test_explore_injects_the_fault_under_its_usual_name(names):
    @explore(faults=[names[1]])
    def counts_once(sim):
        sim.serve(Tally, name="tally", instances=2)
        assert sim.client().call("tally.add", 1, returns=int) == 1

    with pytest.raises(AssertionError, match=f"{names[0]}-(before|after)"):
        counts_once()


@both_names
def test_machine_enables_the_same_faults(names):
    for name in names:
        state = type("Chosen", (Machine,), {"faults": {name}})()
        assert state._palm_step_fault_kinds() == {names[0]}
        rules = [rule for rule in state.rules if rule.function.__name__ in ("crash", "freeze")]
        assert [rule.function.__name__ for rule in rules if rule.preconditions[0](state)] == [names[1]]


@both_names
def test_pasted_steps_give_the_same_report(names):
    reports = set()
    for name in names:
        state = Machine()
        state.begin(seed=0, calls=[(0, "add", 1, (name, 8, 8))], closing={"add": 1})
        with pytest.raises(AssertionError, match="no order of the calls") as failure:
            state.teardown()
        reports.add(str(failure.value))
    assert len(reports) == 1


@pytest.mark.parametrize("name", ["kill", "pause"])
def test_machine_leaves_the_other_name_to_its_subclasses(name):
    """A subclass may read its own flag with `getattr(self, "pause", False)`, and skip a check if it is set."""
    assert not hasattr(Machine(), name)
