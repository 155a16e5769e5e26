"""Overlapping faults each last for their own duration, and steps can refer to other steps' targets."""

from __future__ import annotations

import pytest

from palm.scenario.checks.checkers import Verdict
from palm.sim.history import EntryKind
from palm.sim.host import SimClock
from palm.sim.kernel import Kernel
from tests.sim.test_faults import run_with_step

S = 10**9


def test_instance_frozen_twice_resumes_when_both_freezes_end() -> None:
    result = run_with_step(
        'do: freeze, who: "count[0]", for: 5s}\n  - {id: short, at: 2s, do: freeze, who: count, for: 500ms'
    )
    entries = result.history.entries
    handled = [entry.at for entry in entries if entry.kind is EntryKind.HANDLING and entry.instance == "count[0]"]
    assert result.verdict is Verdict.HOLDS
    assert not any(S < at < 6 * S for at in handled) and any(at > 6 * S for at in handled)


@pytest.mark.parametrize("fault", ["registry.down", "registry.lose-quorum", "disk-full"])
@pytest.mark.parametrize("members", ["members: 3", "members: 1"])
def test_registry_recovers_when_all_its_faults_end(fault: str, members: str) -> None:
    """An instance that starts between the ends of two outages cannot register until the later one ends."""
    later = f"{{id: short, at: 2s, do: {fault}, for: 500ms}}\n  - {{id: new, at: 3s, do: restart, who: 'count[1]'"
    changes = {"members: 3": members, "finally:": "faults: may-miss\n  finally:"}
    result = run_with_step(f"do: {fault}, for: 7s}}\n  - {later}", **changes)
    [again] = [
        entry.at
        for entry in result.history.entries
        if entry.kind is EntryKind.REGISTERED and entry.instance == "count[1]" and entry.at > 3 * S
    ]
    assert again > 8 * S


@pytest.mark.parametrize(
    ("members", "who"), [("members: 1", "registry"), ("members: 3", "registry"), ("members: 3", '"registry[1]"')]
)
def test_end_of_an_outage_does_not_undo_a_crash(members: str, who: str) -> None:
    """Only a restart does, whichever fault began first."""
    crash, outage = f"do: crash, who: {who}", "do: registry.down, for: 2s"
    for first, second in ((crash, outage), (outage, crash)):
        steps = [first, f"{{id: other, at: 2s, {second}", f"{{id: back, at: 5s, do: restart, who: {who}"]
        result = run_with_step(
            "}\n  - ".join(steps), **{"members: 3": members, "finally:": "faults: may-miss\n  finally:"}
        )
        assert result.history.touched["back"] == 1, "the end of the outage undid the crash"


def test_unused_lost_responses_are_discarded_when_the_script_ends() -> None:
    """Otherwise an instance could not regain its lease in the fault-free tail, and would keep finished jobs."""
    steps = 'do: registry.unsure, writes: 9}\n  - {id: late, at: 3s, do: registry.expire, who: "count[1]"'
    result = run_with_step(steps, **{"service: 5ms": "service: 60ms"})  # so that both instances have work
    assert result.verdict is Verdict.HOLDS, result.checks
    [lost] = result.history.active["it"]
    assert 0 < result.history.touched["it"] < 9 and 4 * S < lost.end < result.history.end_ns


def test_instance_resumed_during_a_freeze_stays_frozen() -> None:
    steps = ['do: freeze, who: "count[0]", for: 8s', '{id: nap, at: 2s, do: crash, memory: kept, who: "count[0]"']
    steps += ["{id: up, at: 3s, do: restart, who: step:nap"]
    result = run_with_step("}\n  - ".join(steps))
    entries = result.history.entries
    handled = [entry.at for entry in entries if entry.kind is EntryKind.HANDLING and entry.instance == "count[0]"]
    assert result.verdict is Verdict.HOLDS, result.checks
    assert not any(S < at < 9 * S for at in handled)


def test_overlapping_clock_drifts_add_up() -> None:
    """When one ends, the other remains."""
    kernel = Kernel(1)
    clock = SimClock(kernel, 0, 0)
    clock.add_drift(300)
    clock.add_drift(-100)
    kernel.run(10 * S)
    assert clock.now() == 10 * S + 10 * S * 200 // 10**6
    clock.add_drift(100)
    kernel.run(20 * S)
    assert clock.now() == 20 * S + 10 * S * (200 + 300) // 10**6


@pytest.mark.parametrize(
    ("cut", "healed", "is_over"),
    [
        ("edge <-> one", "one <-> edge", True),
        ("edge -> one", "* <-> *", True),
        ("edge <-> two", "zone:a <-> zone:b", True),
        ("registry.leader <-> one", "one <-> registry", True),
        ("edge <-> one", "edge -> one", False),
        ("zone:a <-> zone:b", "edge <-> two", False),
        ("edge -> one", "one -> edge", False),
    ],
)
def test_heal_ends_only_the_faults_on_its_links(cut: str, healed: str, is_over: bool) -> None:
    """This holds however the links are written."""
    result = run_with_step(f'do: cut, link: "{cut}"}}\n  - {{id: well, at: 2s, do: heal, link: "{healed}"')
    assert (result.history.active["it"][0].end == 2 * S) is is_over
    assert bool(result.history.touched["well"]) is is_over


def test_step_references_can_be_chained() -> None:
    """This also works for a member of the registry."""
    steps = ["do: crash, who: registry.leader", "{id: back, at: 3s, do: restart, who: step:it"]
    steps += ["{id: again, at: 6s, do: crash, who: step:back", "{id: last, at: 8s, do: restart, who: step:again"]
    result = run_with_step("}\n  - ".join(steps))
    assert result.verdict is Verdict.HOLDS, result.checks
    assert result.history.active["again"][0].end == 8 * S


def test_reference_to_a_later_step_affects_nothing() -> None:
    """This also holds if the later step fills the registry's disk."""
    early = ["{id: restart, at: 500ms, do: restart, who: step:it", "{id: crash, at: 500ms, do: crash, who: step:it"]
    result = run_with_step(
        "}\n  - ".join(["do: disk-full, for: 1s", *early, "{id: late, at: 2s, do: restart, who: step:it"])
    )
    assert [result.history.touched[step] for step in ("restart", "crash", "late")] == [0, 0, 0]


def test_instance_added_by_scaling_can_be_targeted() -> None:
    """Before it exists, the step affects nothing."""
    crash = "{{id: {}, at: {}, do: crash, who: 'count[3]'"
    steps = ["do: scale, server: count, to: 4", crash.format("early", "500ms"), crash.format("late", "3s")]
    result = run_with_step("}\n  - ".join(steps))
    assert (result.history.touched["early"], result.history.touched["late"]) == (0, 1)
