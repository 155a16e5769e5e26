"""The servers of a scenario accept shipped jobs, as those of `palm run` do."""

import pytest

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run import simulation
from palm.scenario.scenario import load

CODE = """
import os, pathlib, palm

class Maths(palm.RegisteredServer):
    def square(self, number: int) -> int:
        return number * number

def main(client):
    folder = pathlib.Path(os.environ["DATA"])
    source = palm.Files(pathlib.Path(__file__).with_name("in.jsonl"))
    client.run("squares", source, "maths.square", into=palm.Files(folder / "{id}.jsonl"), direct="shipped")
    squares = [int(line) for file in folder.glob("*.jsonl") for line in file.read_text().split()]
    assert sorted(squares) == [number * number for number in range(40)]
"""
SCENARIO = """
palm: scenario/1
name: shipped
about: A shipped job writes each row once.
clock: {limit: 150s, settle: 30s}
world:
  hosts: {edge: , one: , two: }
  env: {DATA: "{folder}/out"}
  servers:
    maths: {run: "maths.py:Maths", hosts: [one, two], service: 20ms}
programs:
  - {id: batch, host: edge, run: "maths.py:main"}
script:
  - {id: fault, when: {event: handling, nth: 15}, do: FAULT}
"""


def run(folder, rows, fault="crash, who: that"):
    (folder / "in.jsonl").write_text("".join(f"{row}\n" for row in rows))
    (folder / "maths.py").write_text(CODE)
    (folder / "shipped.yaml").write_text(SCENARIO.replace("FAULT", fault))
    return simulation.run(load(folder / "shipped.yaml"), 1)


@pytest.mark.parametrize("fault", ["crash, who: that", "client.crash, client: batch"])
def test_shipped_job_of_a_program_survives_a_crash(tmp_path, fault):
    result = run(tmp_path, range(40), fault)
    assert result.verdict is Verdict.HOLDS, result.checks


def test_delivered_split_is_not_reported_as_the_cause_of_failed_rows(tmp_path):
    result = run(tmp_path, ['"many"'] * 3)
    assert result.verdict is Verdict.BROKEN
    assert result.total_failure == "every message failed (3 of 3)"


def test_trace_does_not_depend_on_the_paths_or_times_of_the_files(tmp_path):
    """Otherwise `--guard` would fail, and `--shrink` could not confirm its result."""
    assert run(tmp_path, range(40)).trace_hash == run(tmp_path, range(40)).trace_hash
