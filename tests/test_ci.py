"""CI runs the README's test command, the container tests, and a case from each file that the command leaves out."""

import re
import sys
from pathlib import Path

from tests.support import forked

ROOT = Path(__file__).parents[1]
ALL_LONG = "tests/support/test_hypothesis_profiles.py"
PARTLY_LONG = "tests/sim/test_killed.py"


def test_ci_runs_the_test_command_in_the_readme_and_then_the_integration_session() -> None:
    assert "bash tools/test.sh" in (ROOT / "README.md").read_text()
    tests, integration, end = (ROOT / ".ci/run").read_text().splitlines()[-3:]
    assert tests == "bash tools/test.sh || status=$?"
    assert integration.endswith(" nox --session integration || status=$?")
    assert end == 'exit "$status"'


def test_integration_session_selects_the_container_tests_and_one_case_of_a_long_file() -> None:
    files = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*_in_containers.py")]
    in_containers = {
        f"{file}::{name}" for file in files for name in re.findall(r"(?m)^def (test_\w+)", (ROOT / file).read_text())
    }
    options = ["--collect-only", "--verbosity=-1", "--numprocesses=0", *files, ALL_LONG, PARTLY_LONG]
    command = [sys.executable, "-m", "nox", "--session", "integration", "--", *options]
    done = forked.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr

    selected = re.findall(r"(?m)^tests/\S+::\w+", done.stdout)
    assert len(in_containers) > 5 and in_containers <= set(selected)
    assert [test.partition("::")[0] for test in selected if test not in in_containers] == [ALL_LONG]
