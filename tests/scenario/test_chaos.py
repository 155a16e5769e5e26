"""Randomly generated faults stay within their budget, are reproducible, and can be written as a plain script."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.errors import ScenarioError
from palm.lab.shrink.saving import write_random_faults
from palm.scenario.actions import ACTIONS
from palm.scenario.chaos import FAULT_GENERATORS, Budget, Chaos
from palm.scenario.document import read
from palm.scenario.run.chaos import as_plain_script, generate_faults, with_chaos
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load, parse
from palm.scenario.script import At

FOLDER = Path(__file__).parents[2] / "scenarios" / "chaos"
FILE = FOLDER / "two-stages.yaml"
SCENARIO = load(FILE)
SEEDS = st.integers(0, 2**63 - 1)


@given(SEEDS, st.integers(1, 4), st.integers(1, 12), st.integers(0, 3))
def test_generated_faults_respect_the_budget(seed: int, at_once: int, total: int, gap_s: int) -> None:
    """The limits on total, overlap, spacing and end time all hold, and the result parses."""
    budget = Budget(max_concurrent=at_once, total=total, gap_ns=gap_s * 10**9)
    chaos = Chaos(mix=dict.fromkeys(FAULT_GENERATORS, 1), budget=budget, until_ns=18 * 10**9)
    scenario, lines = with_chaos(replace(SCENARIO, chaos=chaos), seed)
    faults = [step for step in scenario.script if isinstance(step.trigger, At)]
    starts = [step.trigger.at_ns for step in faults if isinstance(step.trigger, At)]
    assert len(faults) <= total and all(start < chaos.until_ns for start in starts)
    assert all(b - a >= budget.gap_ns - 10**6 for a, b in zip(starts, starts[1:], strict=False))
    ends = [start + (getattr(step.action, "for_ns", None) or 0) for start, step in zip(starts, faults, strict=True)]
    for start in starts:
        assert sum(a <= start < b for a, b in zip(starts, ends, strict=True)) <= at_once
    assert all(line.startswith("- {id: chaos-") for line in lines)


@given(SEEDS)
def test_declared_services_get_no_faults_and_change_none(seed: int) -> None:
    world = load(FOLDER.parent / "services" / "lease.yaml").world
    chaos = Chaos(mix=dict.fromkeys(FAULT_GENERATORS, 1), until_ns=18 * 10**9)
    assert world.services
    assert generate_faults(chaos, world, seed) == generate_faults(chaos, replace(world, services={}), seed)


@given(SEEDS)
def test_spared_targets_get_no_faults_and_seeds_are_reproducible(seed: int) -> None:
    """A spared name appears neither as an instance nor as the end of a link."""
    chaos = Chaos(mix={"crash": 1, "cut": 1, "freeze": 1}, until_ns=18 * 10**9, exempt=("edge", "clean", "registry"))
    lines = generate_faults(chaos, SCENARIO.world, seed)
    assert lines == generate_faults(chaos, SCENARIO.world, seed)
    assert not any(name in line for line in lines for name in ("edge", "clean", "registry"))


def test_every_chaos_fault_is_a_script_action() -> None:
    assert set(FAULT_GENERATORS) <= set(ACTIONS)


def test_swarm_omits_part_of_the_mix() -> None:
    """Most seeds use only some of the fault kinds."""
    kinds = [len({step.action_name for step in with_chaos(SCENARIO, seed)[0].script}) for seed in range(50)]
    assert min(kinds) < max(kinds) <= len(FAULT_GENERATORS)


OWN_SCRIPTS = [
    "script:\n  - {id: own, at: 1s, do: registry.compact}\n",
    "script:\n- id: own\n  at: 1s\n  do: registry.compact\n",
    "script: [{id: own, at: 1s, do: registry.compact}]\n",
]


def short_text(script: str) -> str:
    text = FILE.read_text().replace("count: 200", "count: 30").replace("until: 18s", "until: 3s")
    return text.replace("expect:\n", f"{script}expect:\n")


@pytest.mark.parametrize("script", ["", OWN_SCRIPTS[0]])
def test_plain_script_has_the_same_trace_as_the_chaos_run(script: str) -> None:
    """A user can then debug by removing lines."""
    text = short_text(script)
    with_chaos_block = run(parse(text, str(FILE)), 7)
    plain_text = as_plain_script(text, with_chaos_block.random_faults)
    plain = parse(plain_text, str(FILE))
    assert with_chaos_block.random_faults and plain.chaos is None and "chaos:" not in plain_text
    assert run(plain, 7).trace_hash == with_chaos_block.trace_hash


def test_plain_script_does_not_depend_on_the_yaml_style_of_existing_steps() -> None:
    texts = [short_text(script) for script in OWN_SCRIPTS]
    plain_texts = [as_plain_script(text, with_chaos(parse(text, str(FILE)), 7)[1]) for text in texts]
    first, *others = [read(text, str(FILE)) for text in plain_texts]
    assert others == [first, first] and len(first["script"]) > 1


def test_plain_script_pins_its_seed(tmp_path: Path) -> None:
    """The file also keeps the scenario's opening comment."""
    text = FILE.read_text().replace("../../examples", str(FILE.parents[2] / "examples")[1:])
    source = tmp_path / "wild.yaml"
    source.write_text(text)
    found = write_random_faults(source, 7, with_chaos(SCENARIO, 7)[1])
    plain = load(found)
    assert plain.runs.seeds.pinned == (7,) and plain.script
    assert "# What this proves: under random faults of the processes" in found.read_text()


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            "crash: 2",
            "crush: 2",
            "chaos.mix.crush: 'crush' is not an action that chaos can generate (did you mean 'crash'?)",
        ),
        ("until: 18s", "until: 40s", "chaos.until: expected at most 21s"),
        ("until: 18s", "until: 18s\n  spare: [two, tow]", "did you mean 'two'?"),
        ("until: 18s", "until: 18s\n  spare: [clean, count]", "a list that leaves at least one instance as a target"),
        (
            "until: 18s",
            "until: 18s\n  spare: [registry]",
            "chaos.mix.registry.down: registry.down targets the registry",
        ),
        (
            "until: 18s",
            "until: 18s\n  spare: [edge, one, two, registry]",
            "chaos.mix.cut: cut needs two hosts that are not listed in 'spare' (available: three)",
        ),
    ],
)
def test_mistake_in_a_chaos_block_is_reported_with_its_location(old: str, new: str, message: str) -> None:
    """The error includes a suggestion."""
    with pytest.raises(ScenarioError) as caught:
        parse(FILE.read_text().replace(old, new), str(FILE))
    assert message in str(caught.value)
