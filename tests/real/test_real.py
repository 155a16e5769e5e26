"""What runs on real processes is decided before they start: what is left out, and how a scenario is made smaller."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from palm.errors import ScenarioError
from palm.real.capabilities import Needs, impossible, needs, notes
from palm.real.clock import RealClock
from palm.real.faults import Faults
from palm.real.orders import Orders
from palm.real.run import run_real
from palm.real.scale import scaled
from palm.scenario.actions.processes import Point
from palm.scenario.actions.registry import Refuse
from palm.scenario.checks.checkers import Verdict
from palm.scenario.scenario import Scenario, load, parse
from palm.scenario.script import At, Step, When

ROOT = Path(__file__).parents[2]
SCRIPT = """
palm: scenario/1
name: small
about: Faults of all sorts.
clock: {{limit: 30s}}
world:
  registry: {{members: {members}}}
  hosts: {{edge: , one: }}
  servers:
    clean: {{run: "examples/text/clean.py:Clean", hosts: [one], instances: 2}}
load:
  - {{id: main, client: edge, route: [clean.line], messages: {{count: 200, payload: words}}}}
script:
  - {{id: jump, at: 1s, do: jump-clock, who: clean, by: 1h}}
  - {{id: late, after: {{step: jump, plus: 1s}}, do: crash, who: "clean[0]"}}
  - {{id: away, at: 2s, do: registry.lose-quorum, for: 2s}}
  - {{id: fast, at: 3s, do: drift, who: clean, ppm: 100000, for: 2s}}
  - {{id: apart, at: 4s, do: cut, link: "edge -> one", for: 2s}}
"""


def parsed(members: int = 1) -> Scenario:
    return parse(SCRIPT.format(members=members), str(ROOT / "small.yaml"))


def test_a_script_needs_no_more_than_what_is_done_in_it() -> None:
    """Clocks of their own for a jump; three members where a quorum is to be lost; no proxies for a cut."""
    assert needs(parsed()) == Needs(proxies_to_peers=False, proxies_to_registry=False, skewed=True, members=3)
    assert notes(parsed()) == ["world.registry.members: 3, not 1: the script needs a leader change"]
    assert notes(parsed(members=5)) == [] and impossible(parsed()) == []


def test_what_real_processes_cannot_do_ends_a_run_before_it_begins() -> None:
    """With the step, the reason and the way out; the verdict is inconclusive, as nothing was shown."""
    scenario = parsed()
    kept = Step(id="kept", trigger=At(at_ns=1), action=Refuse(for_ns=1), do="registry.refuse", line=1)
    result = run_real(replace(scenario, script=(*scenario.script, kept)), "small.yaml", 7)
    assert result.verdict is Verdict.INCONCLUSIVE and result.checks == () and result.history.entries == ()
    why = "the etcd of a real run has no authentication; run the file with --world sim, or remove the step"
    assert result.impossible == (f"step kept: registry.refuse: {why}",)


def test_a_process_does_to_itself_what_a_step_says() -> None:
    """By the step's name; it counts what that touched, and has no clock of its own where no step needs one."""
    orders = Orders(peers=["p"], secrets=[], place="one", etcd=[], folder="", tokens={}, server="clean", upgraded=[])
    faults = Faults(orders, parsed(), RealClock(7))
    assert faults.process is not None and faults.to_registry is None
    faults.execute_command("begin", "jump")
    assert faults.process.clock.wall_offset == 3600 * 10**9 and faults.touched == {"jump": 1}
    faults.execute_command("lay", "apart")
    assert faults.rules["apart"].active
    faults.execute_command("lift", "apart")
    assert not faults.rules["apart"].active


def test_a_fault_ends_only_in_a_process_that_had_it() -> None:
    """A life that begins while the clocks of others run fast has a right one, and keeps it."""
    orders = Orders(peers=["p"], secrets=[], place="one", etcd=[], folder="", tokens={}, server="clean", upgraded=[])
    faults = Faults(orders, parsed(), RealClock(7))
    assert faults.process is not None
    seconds = []
    for word in ("end", "begin", "end"):
        faults.execute_command(word, "fast")
        seconds.append(faults.process.clock.moment(2 * 10**9) - faults.process.clock.moment(10**9))
    assert seconds == [10**9, pytest.approx(10**9 / 1.1, abs=2), 10**9]
    assert faults.touched == {"fast": 1}


def test_a_step_that_waits_for_what_real_processes_never_show_is_refused() -> None:
    """Else it would never be done, and the run would end at its limit."""
    scenario = parsed()
    waits = replace(scenario.script[0], id="waits", trigger=When(event="cut-short", server="clean"))
    [said] = impossible(replace(scenario, script=(waits,)))
    assert said.startswith("step waits: jump-clock: it waits for cut-short, which a real disk does not report; use")


@pytest.mark.parametrize(
    ("file", "steps", "said"),
    [
        ("registered/suspended", ["lid"], "a killed process cannot keep its memory; use `freeze` instead"),
        ("store/disks", ["first", "second", "third"], "a real commit finishes before it is reported"),
        ("store/disk-full", [], ""),
        ("restart/schemas", [], ""),
        ("butterfly/workers", [], ""),
    ],
)
def test_each_scenario_of_the_simulator_alone_says_why(file: str, steps: list[str], said: str) -> None:
    """And those that name both worlds can be had in both."""
    scenario = load(ROOT / "scenarios" / f"{file}.yaml")
    assert [line.split(":")[0] for line in impossible(scenario)] == [f"step {step}" for step in steps]
    assert all(said in line and "--world sim" in line for line in impossible(scenario))
    assert ("real" in scenario.runs.worlds) == (not steps)


def test_faults_at_marks_in_other_languages_are_refused_with_the_way_out() -> None:
    """Before anything is started; marks of servers in Python can have them beside."""
    scenario = load(ROOT / "javascript/examples/words.yaml")
    assert impossible(scenario) == []
    for server, count in ((None, 1), ("words", 1), ("other", 0)):
        point = Step(
            id="half", trigger=At(at_ns=1), action=Point(name="half", effect="fail", server=server), do="point", line=1
        )
        said = impossible(replace(scenario, script=(point,)))
        assert len(said) == count and all("--world sim" in line for line in said)


def test_a_smaller_scenario_has_fewer_messages_and_a_shorter_script() -> None:
    """Counts, moments and durations shrink alike; rates and leases stay."""
    whole = load(ROOT / "scenarios" / "partition.yaml")
    small = scaled(whole, 0.1)
    assert small.load[0].messages.count == 500 and small.load[0].rate == whole.load[0].rate
    assert small.world == whole.world and small.clock == whole.clock
    first = small.script[0]
    assert first.trigger == At(at_ns=500_000_000)
    assert getattr(first.action, "for_ns", None) == 1_200_000_000


def test_a_scenario_that_knows_all_its_results_is_not_made_smaller() -> None:
    """Half of the messages have other results."""
    with pytest.raises(ScenarioError, match="without --scale"):
        scaled(load(ROOT / "scenarios" / "reduce" / "ran-twice.yaml"), 0.5)


MARKED = """
import palm


class Marked(palm.RegisteredServer):
    @palm.function(process=True)
    def apart(self, message):
        self.mark("half")
        return message
"""
POINT = """
palm: scenario/1
name: point
about: A fault at a mark in a child process.
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: , one: }
  servers:
    marked: {run: "marked.py:Marked", hosts: [one]}
load:
  - {id: main, client: edge, route: [marked.apart], messages: {count: 20, payload: words}, rate: 20/s}
script:
  - {id: dies, when: {event: mark, name: half, nth: 5}, do: point, name: half, effect: crash, for: 1s}
expect:
  finally: [{check: exactly-once, job: main}]
  never: [{seen: crashed, server: marked}]
"""


def test_a_point_in_a_child_process_is_the_childs(tmp_path: Path) -> None:
    """It alone dies there, and its instance has the message run by another: the simulator's test says the same."""
    (tmp_path / "marked.py").write_text(MARKED)
    file = tmp_path / "point.yaml"
    file.write_text(POINT)
    result = run_real(load(file), str(file), 7)
    assert result.verdict is Verdict.HOLDS, result.checks
    assert result.history.touched["dies"] == 1 and result.ledger.delivered == 20


def test_many_jobs_at_once_send_what_their_server_has_room_for() -> None:
    """The simulator's scenario, on 22 clients."""
    file = ROOT / "scenarios/pressure/many-jobs.yaml"
    result = run_real(load(file), str(file), 3)
    assert result.verdict is Verdict.HOLDS, result.checks


@pytest.mark.long
def test_forty_thousand_results_of_one_message_go_through_a_second_stage() -> None:
    """The simulator's scenario, as quick as real functions are: the next stage gets what it has room for."""
    file = ROOT / "scenarios/flow/many-results.yaml"
    result = run_real(parse(file.read_text().replace(", service: 20us", ""), str(file)), str(file), 1)
    assert result.verdict is Verdict.HOLDS, result.checks
