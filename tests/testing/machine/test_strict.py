"""The checks of every `PalmMachine`, and those that `palm_strict = False` leaves out."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

from palm.testing import PalmMachine, notes, rules
from tests.testing.machine import model_servers as servers


class TimesTen(PalmMachine):
    server, route, payload = servers.Numbers, "numbers.right", st.integers(0, 3)

    def expected(self, payload):
        return b"%d" % (10 * payload)


def machine_for(function, **attributes):
    return type("Machine", (TimesTen,), {"__module__": __name__, "route": f"numbers.{function}", **attributes})


def run(machine, *steps):
    state = machine()
    state.begin(0)
    for step in steps:
        step(state) if callable(step) else state.send(step)
    state.teardown()
    return state


@settings(max_examples=15, deadline=None)
@given(st.lists(st.integers(0, 3), min_size=1, max_size=6), st.sets(st.integers(0, 3), max_size=1))
def test_machine_fails_exactly_if_a_predicted_payload_gets_another_result(payloads, unpredicted):
    def expected(self, payload):
        return None if payload in unpredicted else b"%d" % (10 * payload)

    machine = machine_for("mixed_up", instances=1, expected=expected)
    state = machine()
    state.begin(0)
    results = list(state.client.map(payloads, "numbers.mixed_up", ordered=True, returns=int))
    state.send(payloads)
    if all(10 * payload == result or payload in unpredicted for payload, result in zip(payloads, results, strict=True)):
        state.teardown()
    else:
        with pytest.raises(AssertionError, match="gave"):
            state.teardown()


def test_swapped_results_fail_even_if_a_rule_has_read_one():
    with pytest.raises(AssertionError, match=r"3 gave b'\d+', not b'30'"):
        run(machine_for("mixed_up", instances=1), [0, 3, 2, 1, 3, 0], lambda state: next(state.sent[0].results))


@pytest.mark.parametrize(
    "read", [lambda state: next(state.sent[0].results), lambda state: rules.drain(state.sim, state.sent)]
)
def test_results_that_a_rule_has_read_are_not_compared_past_a_judge_that_edits(read):
    def judge(self, sent, results):
        TimesTen.judge(self, sent, [[result + b"0" for result in received] for received in results])

    run(machine_for("right", judge=judge, expected=lambda _, n: b"%d" % (100 * n)), [1], read)


def test_swapped_results_fail_if_a_judge_passes_them_on():
    def judge(self, sent, results):
        rules.drain(self.sim, sent)
        TimesTen.judge(self, sent, results)

    with pytest.raises(AssertionError, match="3 gave"):
        run(machine_for("mixed_up", instances=1, judge=judge), [0, 3, 2, 1, 3, 0])


def test_judge_may_pass_on_other_payloads():
    def judge(self, sent, results):
        TimesTen.judge(self, [replace(job, payloads=sorted(job.payloads)) for job in sent], results)

    run(machine_for("right", judge=judge), [2, 1])


def test_edit_that_only_permutes_the_results_is_an_edit():
    def judge(self, sent, results):
        TimesTen.judge(self, sent, [[b"%d" % -int(result) for result in received] for received in results])

    run(machine_for("right", judge=judge, expected=lambda _, n: b"%d" % (-10 * n)), [1, -1])


def test_strict_machine_fails_for_an_exception_before_a_reduction():
    def palm_setup(self, sim):
        sim.serve(servers.Total)

    attributes = {"route": ["numbers.fragile", "total.add"], "palm_setup": palm_setup}
    with pytest.raises(AssertionError, match="0 failed before any fault"):
        run(machine_for("", **attributes), [0, 1])


@pytest.mark.parametrize("is_strict", [False, True])
def test_edited_results_need_only_be_among_the_expected_ones(is_strict):
    def judge(self, sent, results):
        TimesTen.judge(self, sent, [[result + b"0" for result in received] for received in results])

    run(machine_for("right", judge=judge, expected=lambda _, n: b"%d" % (100 * n), palm_strict=is_strict), [1, 2])
    with pytest.raises(AssertionError, match="gave"):
        run(machine_for("right", judge=judge, palm_strict=is_strict), [1, 2])


@pytest.mark.parametrize("is_strict", [False, True])
def test_result_of_a_reduction_need_only_be_among_the_expected_ones(is_strict):
    totals = {1: b"1", 2: b"3"}
    attributes = {"server": servers.Total, "route": "total.add", "palm_strict": is_strict}
    run(machine_for("", expected=lambda _, n: totals[n], **attributes), [1, 2])
    with pytest.raises(AssertionError, match="gave"):
        run(machine_for("", **attributes), [1, 2])


@pytest.mark.parametrize(
    ("function", "failure", "counts"),
    [
        ("forgetful", "0 gave no result, not b'0'", "0 failed and 1 had no result"),
        ("fragile", "0 failed before any fault.*ZeroDivisionError", "1 failed and 0 had no result"),
    ],
)
def test_missing_result_fails_a_strict_machine_and_is_otherwise_counted(function, failure, counts):
    run(machine_for(function, palm_strict=False), [0, 1])
    summary = notes.take_notes()[-1]
    assert f"2 messages in 1 example, of which {counts}; faults interrupted 0 functions" in summary
    with pytest.raises(AssertionError, match=failure):
        run(machine_for(function), [0, 1], lambda state: state.crash(0))


def test_message_without_a_prediction_needs_no_result():
    run(machine_for("forgetful", expected=lambda _, n: b"10" if n else None), [0, 1])


def test_failure_after_a_fault_is_allowed():
    run(machine_for("fragile"), lambda state: state.crash(0), [0, 1])


def test_strict_instances_have_their_own_globals_but_keep_the_directory(tmp_path, monkeypatch):
    def judge(self, sent, results):
        with open("here.txt"):
            assert len(set(results[0])) == len(results[0]), "duplicate"

    monkeypatch.chdir(tmp_path)
    (tmp_path / "here.txt").touch()
    run(machine_for("number", judge=judge, palm_strict=False), [0] * 8)
    with pytest.raises(AssertionError, match="duplicate"):
        run(machine_for("number", judge=judge), [0] * 8)


@pytest.mark.parametrize(
    ("attributes", "kinds"),
    [
        ({"palm_strict": False}, set()),
        ({}, {"killed", "paused", "delayed"}),
        ({"crash": None}, {"paused", "delayed"}),
        ({"freeze": None}, {"killed"}),
    ],
)
def test_faults_land_inside_functions_of_a_strict_machine_that_has_their_rule(attributes, kinds):
    """The server is correct, so each machine also passes."""
    timelines = []
    machine = machine_for("right", palm_setup=lambda _, sim: timelines.append(sim.timeline), **attributes)
    few = settings(machine.TestCase.settings, max_examples=25, derandomize=True, phases=[Phase.generate])
    run_state_machine_as_test(machine, settings=few)
    inside = [step for timeline in timelines for step in timeline.steps if step.is_fault and step.execution]
    assert {step.outcome.split()[0] for step in inside} - {"kill", "pause", "delay"} == kinds
