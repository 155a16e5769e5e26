"""Properties of butterfly servers under faults that their scenarios' checks do not cover."""

from __future__ import annotations

from pathlib import Path

from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load, parse

FOLDER = Path(__file__).parents[2] / "scenarios" / "butterfly"


FROZEN = """
palm: scenario/1
name: frozen
about: A leader sleeps through its own succession while a worker's answer waits for it.
clock: {limit: 60s}
world:
  hosts: {edge: , three: }
  servers:
    sum: {run: "examples/reduce/words.py:Sum", functions: [add], hosts: [three], instances: 2, service: 20ms}
load:
  - {id: j0, client: edge, route: [sum.add], messages: {count: 6, payload: numbers}}
script:
  - {id: ice, when: {event: answered, server: sum, nth: 2}, do: freeze, who: leader(sum), for: 8s}
expect:
  always: [{check: one-holder, server: sum, fenced: true}]
  sometimes: [{seen: elected, during: ice}]
"""


def test_deposed_leader_that_only_rejects_clients_does_not_count_as_leading() -> None:
    """On waking, it first receives a worker's answer. It tells the clients that it no longer leads, and forwards
    nothing.
    """
    result = run(parse(FROZEN, str(FOLDER / "frozen.yaml")), 1)
    assert result.verdict is Verdict.HOLDS, result.checks


def test_only_the_poison_message_is_lost() -> None:
    """It is dead-lettered after three crashes."""
    scenario = load(FOLDER / "poison.yaml")
    result = run(scenario, scenario.runs.seeds.pinned[0])
    assert (result.ledger.delivered, result.ledger.dead_lettered) == (249, 1)
    lost = [entry.sequence for entry in result.history.entries if entry.kind.value == "dead-lettered"]
    ran = [entry for entry in result.history.entries if entry.kind.value == "handling" and entry.sequence in lost]
    assert len(ran) == 3
