"""CI's stages together run every test that is not `long`, the container tests, and a case of every other file."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import forked
from tests.support.selections import SLOW_FILES, is_sampled

ROOT = Path(__file__).parents[1]
ALL_LONG = "tests/support/test_hypothesis_profiles.py"
PARTLY_LONG = "tests/sim/test_killed.py"


def test_ci_runs_the_test_command_in_the_readme_and_then_the_other_stages() -> None:
    assert re.search(r"(?m)^bash tools/test.sh +#", (ROOT / "README.md").read_text())
    short, rest, integration, end = (ROOT / ".ci/run").read_text().splitlines()[-4:]
    assert short == "bash tools/test.sh || status=$?"
    assert rest == "bash tools/test.sh --rest || status=$?"
    assert integration.endswith(" nox --session integration || status=$?")
    assert end == 'exit "$status"'


def pytest_options_of(folder: Path, *arguments: str) -> list[str]:
    """Return the options that `tools/test.sh ARGUMENTS` gives to pytest. A copy of it runs with stand-in programs."""
    for name in ("tools", ".venv/bin"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    for name in ("pip", "uv", "python"):
        program = folder / ".venv/bin" / name
        program.write_text('#!/bin/sh\n[ "$1 $2" != "-m pytest" ] || printf "%s\\n" "$@"\n')
        program.chmod(0o755)
    script = shutil.copy(ROOT / "tools/test.sh", folder / "tools")
    return subprocess.check_output(["bash", script, *arguments], text=True).splitlines()[2:]


def collect(*options: str) -> set[str]:
    command = [sys.executable, "-m", "pytest", *options, "--collect-only", "--verbosity=-1", "--numprocesses=0"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"(?m)^(?:tests|examples)/\S+::.+", done.stdout))


def functions_of(tests: set[str]) -> set[str]:
    return {test.partition("[")[0] for test in tests}


def files_of(tests: set[str]) -> set[str]:
    return {test.partition("::")[0] for test in tests}


@pytest.mark.timeout(900)  # it collects all tests four times
def test_short_selection_and_the_rest_are_complete_and_share_only_the_models(tmp_path: Path) -> None:
    short_options, rest_options = pytest_options_of(tmp_path), pytest_options_of(tmp_path, "--rest")
    whole_options = pytest_options_of(tmp_path, "--all")
    short, rest, whole = collect(*short_options), collect(*rest_options), collect(*whole_options)
    models = collect(*whole_options, "-m", "model and not long")

    assert whole_options[whole_options.index("-m") + 1] == "not long"
    assert short | rest == whole
    assert short & rest == short & models
    assert functions_of(short & models) == set(filter(is_sampled, functions_of(models))) != set()
    assert "--few-examples" in short_options and "--few-examples" not in rest_options + whole_options
    assert files_of(short) == set(filter(is_sampled, files_of(whole)))
    assert set(SLOW_FILES) <= files_of(rest)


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
