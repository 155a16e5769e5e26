"""A server file's global state belongs to one simulated process, as if each had its own interpreter."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import parse

SERVER = """
import threading
import beside
from palm import RegisteredServer

COUNT = 0
SEEN = []
LOCK = threading.Lock()

class Notes(RegisteredServer):
    notes = {}

    def number(self, message):
        global COUNT
        with LOCK:
            COUNT += 1
            SEEN.append(message)
            self.notes[COUNT] = message
            beside.FOUND.add(COUNT)
        assert COUNT == len(SEEN) == len(self.notes) == len(beside.FOUND)
        return b"%d" % COUNT
"""
SCENARIO = """
palm: scenario/1
name: notes
about: Processes count for themselves, and again after a crash.
clock: {limit: 40s}
world:
  hosts: {edge: , one: , two: }
  servers:
    notes: {run: "notes.py:Notes", functions: [number], hosts: [HOSTS], service: 50ms}
load:
  - {id: main, client: edge, route: [notes.number], messages: {count: 6, payload: numbers}RATE}
STEPS
expect:
  finally: [{check: results, job: main, file: expected.txt}]
"""
CRASH = """script:
  - {id: die, at: 2500ms, do: crash, who: notes}
  - {id: back, at: 2600ms, do: restart, who: notes}"""


@pytest.mark.parametrize(
    ("hosts", "rate", "steps", "expected"),
    [("one", ", rate: 1/s", CRASH, [1, 2, 3, 1, 2, 3]), ("one, two", ", rate: 50/s", "", [1, 1, 2, 2, 3, 3])],
)
def test_each_incarnation_starts_with_fresh_module_state(
    hosts: str, rate: str, steps: str, expected: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This covers numbers, lists, locks, class attributes and sibling modules, even if a module of the same name was
    already imported.
    """
    monkeypatch.setitem(sys.modules, "beside", ModuleType("beside"))
    (tmp_path / "notes.py").write_text(SERVER)
    (tmp_path / "beside.py").write_text("FOUND = set()\n")
    (tmp_path / "expected.txt").write_text("".join(f"{number}\n" for number in expected))
    text = SCENARIO.replace("HOSTS", hosts).replace("STEPS", steps).replace("RATE", rate)
    for _ in range(2):  # a run must not leak state into the next one either
        result = run(parse(text, str(tmp_path / "notes.yaml")), 1)
        assert result.verdict is Verdict.HOLDS, result.checks
