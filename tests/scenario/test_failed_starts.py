"""A run in which an instance fails to start says so, with the exception."""

import pytest

from palm.cli.main import main
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run import simulation
from palm.scenario.scenario import load

CODE = """
import os, socket
from pathlib import Path
import palm

def count_start(phase):
    starts = Path(os.environ["DATA"], socket.gethostname() + phase)
    number = int(starts.read_text()) + 1 if starts.exists() else 1
    starts.write_text(str(number))
    if f"{socket.gethostname()}.{phase}.{number}" in os.environ["FAILS"].split():
        raise ValueError("the file is torn")

class Seen(palm.RegisteredServer):
    def __init__(self):
        count_start("init")

    def on_start(self):
        count_start("hook")

    def add(self, number: int) -> int:
        Path(os.environ["DATA"], "last").write_text(str(number))
        return number

def main(client):
    client.call("seen.add", 1, timeout=0.01)
"""
SCENARIO = """
palm: scenario/1
name: seen
about: Every number is answered.
clock: {{limit: 90s, settle: 30s}}
world:
  hosts: {{edge: , one: , two: }}
  env: {{DATA: "{{folder}}", FAILS: "{fails}"}}
  servers:
    seen: {{run: "seen.py:Seen", hosts: [one, two]}}
load:
  - {{id: main, client: edge, route: [seen.add], messages: {{count: 3, payload: numbers}}}}
expect:
  finally: [{{check: exactly-once, job: main}}]
"""
TWO_RESTARTS = """
script:
  - {id: kill, at: 1s, do: crash, who: "seen[0]"}
  - {id: first, at: 2s, do: restart, who: "seen[0]"}
  - {id: second, at: 3s, do: restart, who: "seen[0]"}
"""
ERROR = "ValueError: the file is torn"


def write(folder, fails, rest=""):
    (folder / "seen.py").write_text(CODE)
    (folder / "seen.yaml").write_text(SCENARIO.format(fails=fails) + rest)
    return folder / "seen.yaml"


@pytest.mark.parametrize(
    ("fails", "script"), [("one.hook.1", ""), ("one.hook.2", TWO_RESTARTS), ("one.init.2", TWO_RESTARTS)]
)
def test_run_that_holds_has_a_note_even_if_a_later_start_succeeds(tmp_path, fails, script):
    result = simulation.run(load(write(tmp_path, fails, script)), 1)
    [note] = result.notes
    assert result.verdict is Verdict.HOLDS
    assert note.startswith("seen[0] failed to start: ") and ERROR in note and "seen.py" in note


def test_restarts_that_succeed_get_no_note(tmp_path):
    assert simulation.run(load(write(tmp_path, "none", TWO_RESTARTS)), 1).notes == ()


def test_job_and_program_without_a_live_instance_show_the_exception(tmp_path):
    program = 'programs: [{id: user, host: edge, run: "seen.py:main"}]\n'
    result = simulation.run(load(write(tmp_path, "one.hook.1 two.hook.1", program)), 1)
    [wait] = result.unfinished
    [program_error] = [check.why for check in result.checks if check.check == "program"]
    for text in (wait, program_error):
        assert "no live instance" in text and "seen[0], seen[1] failed to start" in text and ERROR in text


def test_exploration_that_holds_shows_the_note(tmp_path, capsys):
    path = write(tmp_path, "one.hook.2 two.hook.2")
    assert main(["simulate", str(path), "--explore", "--jobs", "1"]) == 0
    notes = [line for line in capsys.readouterr().out.splitlines() if line.startswith("note")]
    assert any("killed after" in note and ERROR in note for note in notes), notes


def test_sweep_shows_the_note_of_a_seed_that_is_not_the_first_with_notes(tmp_path, capsys):
    path = write(tmp_path, "none")
    code = CODE.replace('count_start("hook")', "assert socket.gethostname() == 'two' or random.random() < 0.7, 'torn'")
    code = code.replace("return number", "self.enqueue('seen.add', 0, delay=999)")  # each run gets a note on it
    (tmp_path / "seen.py").write_text(f"import random\n{code}")
    results = [simulation.run(load(path), seed) for seed in range(1, 9)]
    assert results[0].notes and not results[0].failed_starts and any(result.failed_starts for result in results)
    assert main(["simulate", str(path), "--seeds", "1..8", "--jobs", "1"]) == 0
    assert capsys.readouterr().out.count("failed to start") == 1
