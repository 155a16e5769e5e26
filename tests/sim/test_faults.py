"""The effect of each script action on a small world, and its count of what it affected."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.errors import ScenarioError
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import parse
from palm.sim.draws import Fixed
from palm.sim.kernel import Kernel
from palm.sim.network import Ends, Link, Network

ROOT = Path(__file__).parents[2]
SMALL = """
palm: scenario/1
name: small
about: A short job under one fault.
clock: {limit: 60s, settle: 20s}
world:
  registry: {members: 3}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    count: {run: "examples/text/count.py:Count", hosts: [one, two], service: 5ms}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 40, payload: numbers}, rate: 10/s, deadline: 30s}
script:
  - {id: it, at: 1s, STEP}
expect:
  finally: [{check: exactly-once, job: main}, {check: no-orphans}]
"""


def run_with_step(step: str, **changes: str) -> Result:
    text = SMALL.replace("STEP", step)
    for old, new in changes.items():
        text = text.replace(old, new)
    return run(parse(text, str(ROOT / "scenarios" / "small.yaml")), 8)


@pytest.mark.parametrize(
    "step",
    [
        'do: reset, link: "* <-> *"',
        "do: busy, who: count, by: {uniform: {low: 1ms, high: 9ms}}, for: 1s",
        "do: drift, who: half(count), ppm: 300, for: 2s",
        "do: jump-clock, who: zone:b, by: -1h",
        "do: disk-full, who: registry, for: 1s",
        'do: upgrade, who: "count[1]", to: "examples/text/count.py:Count"',
        "do: scale, server: count, to: 4",
        "do: registry.lose-quorum, for: 2s",
        "do: registry.change-leader",
        "do: registry.expire, who: one(count)",
        "do: registry.compact",
        "do: registry.drop-watch",
        "do: crash, who: registry.leader",
        "do: freeze, who: registry.leader, for: 2s",
        'do: cut, link: "registry.leader <-> registry", for: 3s',
        'do: cut, link: "* <-> registry.leader", for: 3s',
        "do: freeze, who: registry, for: 2s",
    ],
)
def test_single_fault_loses_nothing_and_counts_its_effect(step: str) -> None:
    may_miss = "faults: may-miss\n  finally:" if step.startswith("do: disk-full") else "finally:"
    result = run_with_step(step, **{"finally:": may_miss})
    assert result.verdict is Verdict.HOLDS, result.checks
    assert result.history.touched["it"] > 0 or step.startswith("do: disk-full")


def test_fault_without_an_effect_makes_the_run_inconclusive() -> None:
    """Examples are a lagging watch with no events, and lost responses with no writes."""
    assert run_with_step("do: registry.lag-watch, by: 1s, for: 1ms").verdict is Verdict.INCONCLUSIVE
    assert run_with_step("do: registry.unsure, writes: 3").verdict is Verdict.INCONCLUSIVE


def test_busy_fault_delays_answers() -> None:
    """The delay is added to each call while the fault lasts."""
    begin = "do: busy, who: count, by: 100ms, for: 3s"
    slow = run_with_step(begin, **{"finally: [": "finally: [{check: latency, job: main, p50: 20ms}, "})
    [latency] = [check for check in slow.checks if check.check == "latency"]
    assert latency.verdict is Verdict.BROKEN


def test_crashed_registry_stays_down_until_restarted() -> None:
    result = run_with_step(
        "do: crash, who: registry}\n  - {id: back, after: {step: it, plus: 3s}, do: restart, who: registry"
    )
    assert (
        result.verdict is Verdict.HOLDS and result.history.active["it"][0].end == result.history.active["back"][0].end
    )


def test_load_with_several_clients_is_checked_for_each() -> None:
    """Messages are named by client, and a check of the job covers all clients."""
    result = run_with_step(
        "do: registry.compact", **{"client: edge": "client: edge, clients: 3, takes: 2ms, start: 500ms"}
    )
    assert result.verdict is Verdict.HOLDS and result.ledger.delivered == 120
    assert {entry.job for entry in result.history.entries if entry.job} == {"main[0]", "main[1]", "main[2]"}
    [check] = [check for check in result.checks if check.check == "exactly-once"]
    assert check.why.endswith("(of 3 clients)")


def test_link_queue_drops_frames_that_overflow() -> None:
    """Ten frames of 1,000 bytes enter a link of 1,000 bytes/s whose queue holds 3,000."""
    network = Network(Kernel(1))
    for name in ("a", "b"):
        network.add_host(name)
    network.link(Ends("a", "b"), Link(Fixed(0), rate=1000, queue=3000))
    arrived: list[int] = []
    pipe = network.pipe(("a", "a"), ("b", "b"), "wire", arrived.extend)
    sent = [pipe.send(number, (b"x" * 1000,)) for number in range(10)]
    network.kernel.run(20 * 10**9)
    assert arrived == [0, 1, 2, 3] and sent == [True] * 4 + [False] * 6


@pytest.mark.parametrize(
    ("step", "error_text"),
    [
        ("do: restart, who: registry.leader", "step:ID or registry[INDEX]"),
        ('do: crash, who: "registry[3]"', "an index from 0 to 2"),
        ('do: cut, link: "one <-> registry[3]", for: 1s', "an index from 0 to 2"),
        (
            'do: slow, link: "registry.leader <-> registry", by: 1ms, for: 1s',
            "no other fault applies between registry members",
        ),
        ("do: registry.refuse, for: 1s", "a registry that requires a password"),
        ("do: revoke, job: main", "a script that also has a `secure` step"),
        ("do: revoke, job: mian", "a job of this scenario"),
        ("do: busy, who: registry, by: 1ms, for: 1s", "the registry supports crash, restart, freeze or disk-full"),
        ("do: scale, server: cuont, to: 3", "did you mean 'count'?"),
        ("do: drift, who: count, ppm: 900000", "a whole number from -100000 to 100000"),
        ("do: jump-clock, who: count, by: soon", "a positive or negative time such as 1h or -90s"),
        ("do: disk-full, who: count, for: 1s", "nothing else writes to disk; durable servers: none"),
        ('do: upgrade, who: count, to: "examples/text/count.py:Conut"', "did you mean 'Count'?"),
        ("do: crash, who: step:it", "a step with its own target, found 'step:it'"),
    ],
)
def test_invalid_action_is_rejected_with_its_location(step: str, error_text: str) -> None:
    """The error gives the file, line, key and valid choices."""
    with pytest.raises(ScenarioError) as refused:
        parse(SMALL.replace("STEP", step), str(ROOT / "scenarios" / "small.yaml"))
    assert error_text in str(refused.value) and "small.yaml:14: script[0]" in str(refused.value)


MARKED = """
import palm

class Marked(palm.RegisteredServer):
    def work(self, message):
        self.mark("half")
        return message

    @palm.function(process=True)
    def apart(self, message):
        self.mark("half")
        return message
"""


@pytest.mark.parametrize(
    ("effect", "handled", "failed"),
    [("effect: fail, times: 3", 40, 3), ("effect: crash", 41, 0), ("effect: wait, by: 3s", 40, 0)],
)
def test_point_injects_a_fault_at_a_mark_in_user_code(effect: str, handled: int, failed: int, tmp_path: Path) -> None:
    """The function fails or is delayed there, or its process dies and the message runs again."""
    (tmp_path / "marked.py").write_text(MARKED)
    text = SMALL.replace("STEP", f"do: point, name: half, {effect}").replace("finally: [", "finally: [] # [")
    text = text.replace("examples/text/count.py:Count", "marked.py:Marked").replace("words]", "work]")
    text = text.replace("service: 5ms", "functions: [work], service: 5ms")
    result = run(parse(text, str(tmp_path / "point.yaml")), 7)
    runs = [entry for entry in result.history.entries if entry.kind.value == "handling"]
    assert result.verdict is Verdict.HOLDS and len(runs) == handled
    assert (result.ledger.delivered, result.ledger.failed) == (40 - failed, failed)
    assert result.history.touched["it"] == max(1, failed)


@pytest.mark.parametrize("effect", ["fail", "crash", "wait, by: 3s"])
def test_point_in_a_child_process_affects_only_the_child(effect: str, tmp_path: Path) -> None:
    """The instance survives, and runs the message in another child."""
    (tmp_path / "marked.py").write_text(MARKED)
    text = SMALL.replace("STEP", f"do: point, name: half, effect: {effect}").replace("finally: [", "finally: [] # [")
    text = text.replace("examples/text/count.py:Count", "marked.py:Marked").replace("words]", "apart]")
    text = text.replace("service: 5ms", "functions: [apart], service: 5ms")
    result = run(parse(text, str(tmp_path / "point.yaml")), 7)
    assert result.verdict is Verdict.HOLDS and result.history.touched["it"] == 1
    assert "crashed" not in {entry.kind.value for entry in result.history.entries}
    assert (result.ledger.delivered, result.ledger.failed) == ((39, 1) if effect == "fail" else (40, 0))
