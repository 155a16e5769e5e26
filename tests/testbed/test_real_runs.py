"""Planning a real run before any process starts: unsupported steps, and scaling a scenario down."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from palm.errors import ScenarioError
from palm.scenario.actions.processes import MarkFault
from palm.scenario.actions.registry import RejectPasswords
from palm.scenario.checks.checkers import Verdict
from palm.scenario.scenario import Scenario, load, parse
from palm.scenario.script import At, Step, When
from palm.testbed.capabilities import Requirements, ignored_settings, requirements_of, unsupported_parts
from palm.testbed.clock import RealClock
from palm.testbed.config import ProcessConfig
from palm.testbed.faults import Faults
from palm.testbed.run import run_real
from palm.testbed.scale import scaled
from tests.support.real_runs import COMMAND, cheap_processes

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


def test_script_requires_only_the_facilities_that_it_uses() -> None:
    """A clock jump needs host clocks, losing the quorum needs three members, and a cut needs no proxies."""
    assert requirements_of(parsed()) == Requirements(
        proxies_to_peers=False, proxies_to_registry=False, in_process_faults=True, members=3
    )
    assert ignored_settings(parsed()) == ["world.registry.members: 3, not 1: the script needs a leader change"]
    assert ignored_settings(parsed(members=5)) == [] and unsupported_parts(parsed()) == []


def test_unsupported_step_ends_the_run_before_it_starts() -> None:
    """The result names the step, reason and fix. The verdict is inconclusive, because nothing was tested."""
    scenario = parsed()
    suspending = Step(id="kept", trigger=At(at_ns=1), action=RejectPasswords(for_ns=1), action_name="registry.refuse")
    result = run_real(replace(scenario, script=(*scenario.script, suspending)), "small.yaml", 7)
    assert result.verdict is Verdict.INCONCLUSIVE and result.checks == () and result.history.entries == ()
    reason = "the etcd of a real run has no authentication; run the file with --world sim, or remove the step"
    assert result.unsupported == (f"step kept: registry.refuse: {reason}",)


def test_process_executes_steps_on_itself() -> None:
    """Steps are addressed by name and their effects are counted. A process has its own clock only if a step needs
    one.
    """
    config = ProcessConfig(peers=["p"], secrets=[], machine="one", etcd=[], folder="", tokens={}, server="clean")
    faults = Faults(config, parsed(), RealClock(7))
    assert faults.process is not None and faults.registry_proxies is None
    faults.execute_command("begin", "jump")
    assert faults.process.clock.wall_offset == 3600 * 10**9 and faults.affected_counts == {"jump": 1}
    faults.execute_command("begin", "apart")
    rule = faults.network.rule_named("apart")
    assert rule.active
    faults.execute_command("end", "apart")
    assert not rule.active


def test_fault_is_undone_only_in_processes_that_had_it() -> None:
    """A process that starts while other clocks run fast has a correct clock, and keeps it."""
    config = ProcessConfig(peers=["p"], secrets=[], machine="one", etcd=[], folder="", tokens={}, server="clean")
    faults = Faults(config, parsed(), RealClock(7))
    assert faults.process is not None
    seconds = []
    for command in ("end", "begin", "end"):
        faults.execute_command(command, "fast")
        seconds.append(faults.process.clock.to_monotonic(2 * 10**9) - faults.process.clock.to_monotonic(10**9))
    assert seconds == [10**9, pytest.approx(10**9 / 1.1, abs=2), 10**9]
    assert faults.affected_counts == {"fast": 1}


def test_step_waiting_for_a_simulator_only_event_is_rejected() -> None:
    """Otherwise the step would never run, and the run would hit its time limit."""
    scenario = parsed()
    waits = replace(scenario.script[0], id="waits", trigger=When(event="cut-short", server="clean"))
    [reasons] = unsupported_parts(replace(scenario, script=(waits,)))
    assert reasons.startswith("step waits: jump-clock: it waits for cut-short, which a real disk does not report; use")


@pytest.mark.parametrize(
    ("file", "steps", "reasons"),
    [
        ("registered/suspended", ["lid"], "a killed process cannot keep its memory; use `freeze` instead"),
        ("store/disks", ["first", "second", "third"], "a real commit finishes before it is reported"),
        ("store/disk-full", [], ""),
        ("restart/schemas", [], ""),
        ("butterfly/workers", [], ""),
    ],
)
def test_simulator_only_scenarios_give_a_reason(file: str, steps: list[str], reasons: str) -> None:
    """Scenarios that list both worlds can run in both."""
    scenario = load(ROOT / "scenarios" / f"{file}.yaml")
    assert [line.split(":")[0] for line in unsupported_parts(scenario)] == [f"step {step}" for step in steps]
    assert all(reasons in line and "--world sim" in line for line in unsupported_parts(scenario))
    assert ("real" in scenario.runs.worlds) == (not steps)


def test_faults_at_marks_in_other_languages_are_rejected_with_a_fix() -> None:
    """This is detected before startup. Marks in Python servers of the same scenario are still allowed."""
    scenario = load(ROOT / "javascript/examples/words.yaml")
    assert unsupported_parts(scenario) == []
    for server, count in ((None, 1), ("words", 1), ("other", 0)):
        point = Step(
            id="half",
            trigger=At(at_ns=1),
            action=MarkFault(name="half", effect="fail", server=server),
            action_name="point",
        )
        reasons = unsupported_parts(replace(scenario, script=(point,)))
        assert len(reasons) == count and all("--world sim" in line for line in reasons)


def test_scaled_scenario_has_fewer_messages_and_a_shorter_script() -> None:
    """Counts, times and durations scale, but rates and leases do not."""
    original = load(ROOT / "scenarios" / "partition.yaml")
    scaled_down = scaled(original, 0.1)
    assert scaled_down.load[0].messages.count == 500 and scaled_down.load[0].rate == original.load[0].rate
    assert scaled_down.world == original.world and scaled_down.clock == original.clock
    first = scaled_down.script[0]
    assert first.trigger == At(at_ns=500_000_000)
    assert getattr(first.action, "for_ns", None) == 1_200_000_000


def test_scenario_with_expected_results_cannot_be_scaled() -> None:
    """Fewer messages would give different results."""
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


def test_fault_at_a_mark_in_a_child_kills_only_the_child(tmp_path: Path) -> None:
    """The instance runs the message in another child, as it does in the simulator."""
    (tmp_path / "marked.py").write_text(MARKED)
    file = tmp_path / "point.yaml"
    file.write_text(POINT)
    with cheap_processes():
        result = run_real(load(file), str(file), 7, command=COMMAND)
    assert result.verdict is Verdict.HOLDS, result.checks
    assert result.history.touched["dies"] == 1 and result.ledger.delivered == 20


@pytest.mark.long
def test_concurrent_jobs_send_only_what_the_server_can_hold() -> None:
    """This runs the simulator's scenario with 22 real clients. Whether its short slowdown coincides with the load
    depends on the machine's speed, so the checks for that are ignored.
    """
    file = ROOT / "scenarios/pressure/many-jobs.yaml"
    checks = run_real(load(file), str(file), 3).checks
    verdicts = {(check.check, check.verdict) for check in checks if not check.check.startswith(("sometimes", "faults"))}
    assert {verdict for _, verdict in verdicts} == {Verdict.HOLDS}, checks


@pytest.mark.long
@pytest.mark.timeout(900)
def test_forty_thousand_results_of_one_message_go_through_a_second_stage() -> None:
    """This runs the simulator's scenario at the speed of real functions. The next stage gets only what it has room
    for.
    """
    file = ROOT / "scenarios/flow/many-results.yaml"
    text = file.read_text().replace(", service: 20us", "")
    text = text.replace("limit: 60s", "limit: 600s")  # a busy machine handles under 200 results a second
    result = run_real(parse(text, str(file)), str(file), 1)
    assert result.verdict is Verdict.HOLDS, result.checks
