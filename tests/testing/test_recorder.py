"""A simulator test can be recorded and written out as an ordinary scenario."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm import RegisteredServer
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, load
from palm.sim.draws import Fixed, LogNormal, Mix
from palm.sim.history import EntryKind
from palm.sim.network import Ends, Lose
from palm.testing import Link, Simulation, simulate
from palm.testing.recorder import write_scenario

MS = 1_000_000


class Shout(RegisteredServer):
    def up(self, payload: bytes) -> bytes:
        return payload.upper()


class Counts(RegisteredServer):
    def count(self, _: bytes) -> bytes:
        number = self.store.increment("n")
        self.mark(f"counted-{number}")
        return b"%d" % number


def save_scenario(sim: Simulation, folder: Path) -> Scenario:
    return load(write_scenario(sim.recording, "kept", "A test.", folder))


@pytest.mark.parametrize(
    ("options", "memory"),
    [({}, "volatile"), ({"memory_only": True}, "only"), ({"memory_only": True, "durable": True}, "durable")],
)
def test_recorded_scenario_keeps_or_loses_a_store_as_its_test_did(
    options: dict[str, bool], memory: str, tmp_path: Path
) -> None:
    with simulate(Counts, name="counts", seed=1, **options) as sim:
        client = sim.client()
        client.call("counts.count", b"")
        sim.drain("counts[0]")
        sim.run(5)
        sim.restart("counts[0]")
        assert client.call("counts.count", b"") == (b"1" if memory == "only" else b"2")
        scenario = save_scenario(sim, tmp_path)
    assert scenario.world.servers["counts"].memory == memory
    marks = [entry.detail for entry in run(scenario, 1).history.entries if entry.kind is EntryKind.MARK]
    assert marks == ["counted-1", "counted-1" if memory == "only" else "counted-2"]


def test_recorded_scenario_contains_every_fault(tmp_path: Path) -> None:
    """Targets, kinds and times are kept, so the same faults take effect and the same messages are delivered."""
    with simulate(Shout, name="shout", instances=3, seed=7, service_s=0.05, durable=True) as sim:
        sim.link("* <-> shout[2]", Link(delay=Mix(((0.5, Fixed(MS)), (0.5, LogNormal(MS, 9 * MS)))), twice=0.1))
        sim.at(0.2, lambda: sim.crash("shout[0]"))
        sim.at(1.0, lambda: sim.restart("shout[0]"))
        sim.at(1.5, lambda: sim.freeze("shout[1]", 2.0))
        sim.at(2.0, lambda: sim.cut("client -> shout[2]", 1.5))
        sim.at(2.5, lambda: sim.registry_down(1.0))
        sim.at(3.0, lambda: sim.fill_disk("shout[0]"))
        sim.at(3.5, lambda: sim.fill_disk("shout[0]", full=False))
        sim.at(4.0, lambda: sim.suspend("shout[1]"))
        sim.at(5.0, lambda: sim.restart("shout[1]"))
        sim.at(6.0, lambda: sim.drain("shout[2]"))
        client = sim.client()
        lines = [b"a line\n%d" % n for n in range(200)]
        assert len(list(client.map(lines, ["shout.up"], ordered=True))) == 200
        assert client.call("shout.up", b"\x00 one more") == b"\x00 ONE MORE"
        sim.run(5.0)
        scenario = save_scenario(sim, tmp_path)
    assert [step.action_name for step in scenario.script] == [
        *("crash", "restart", "freeze", "cut", "registry.down", "disk-full", "crash", "restart", "drain")
    ]
    result = run(scenario, 7)
    assert result.verdict is Verdict.HOLDS
    assert [counts.delivered for counts in result.history.counts.values()] == [200, 1]
    assert all(
        result.history.touched[f"{action}-{n}"] for n, action in enumerate(("crash", "restart", "freeze", "cut"))
    )


def test_rule_added_directly_to_the_network_can_be_healed() -> None:
    """The simulation has no record of such a rule."""
    with simulate(Shout, name="shout") as sim:
        rule = sim.cluster.world.network.add_rule(Ends.parse("* <-> *"), Lose(0.5))
        sim.heal(rule)
        assert not rule.active and sim.recording.faults == []


def test_unrecordable_test_is_rejected_and_writes_nothing(tmp_path: Path) -> None:
    """A scenario can name only classes defined at the top level of a file."""

    class Inner(Shout):
        pass

    with simulate(Inner, name="shout") as sim:
        with pytest.raises(ValueError, match="nothing was sent"):
            save_scenario(sim, tmp_path)
        sim.client().call("shout.up", b"x")
        with pytest.raises(ValueError, match="shout is not a module-level class"):
            save_scenario(sim, tmp_path)
    assert list(tmp_path.iterdir()) == []
