"""`--few-examples` cuts the examples of every kind of model, and of no other test."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.support.users_project import command

TESTS = """
import pytest
from hypothesis import given, settings, stateful, strategies
from tests.support.examples import thinned

def fifty_times(name):
    return settings(max_examples=50)(given(strategies.integers())(lambda number: print("example of", name)))

@settings(max_examples=50)
@given(strategies.integers())
def test_property(number):
    print("example of property")

class Machine(stateful.RuleBasedStateMachine):
    @stateful.rule(number=strategies.integers())
    def step(self, number): pass
    def teardown(self): print("example of machine")

TestMachine = Machine.TestCase
TestMachine.settings = settings(max_examples=50, stateful_step_count=2)

@pytest.mark.model
def test_inner():
    fifty_times("inner")()

@pytest.mark.model
def test_loop():
    for _ in thinned(range(50)):
        print("example of loop")

def test_search():
    fifty_times("search")()
"""


@pytest.mark.parametrize(("option", "examples"), [("--few-examples", 5), ("", 50)])
def test_models_run_a_tenth_of_their_examples(option: str, examples: int, tmp_path: Path) -> None:
    (tmp_path / "test_one.py").write_text(TESTS)
    plugins = "-p tests.support.few_examples -p tests.support.hypothesis_profiles -p hypothesispytest"
    done = command(tmp_path, f"pytest -s {plugins} {option}")
    assert done.returncode == 0, done.stdout + done.stderr
    counts = Counter(re.findall(r"example of (\w+)", done.stdout))
    assert examples <= counts.pop("machine") < 3 * examples  # Hypothesis abandons some runs, and does not count them
    assert counts == {"property": examples, "inner": examples, "loop": examples, "search": 50}
