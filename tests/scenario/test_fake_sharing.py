"""A scenario with fakes gets its true verdict, or a refusal whose fix leads to that verdict."""

from __future__ import annotations

import builtins
import importlib
from functools import partial

import pytest

from palm.cli.main import main
from palm.errors import ScenarioError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.testbed.run import run_real
from tests.scenario.fake_cases import CASES
from tests.support.real_runs import COMMAND, cheap_processes


def assert_true_verdict_or_refusal(case, folder, run, *, is_refused, bugs=(False, True)):
    for pays_twice in bugs:
        write = partial(case.write, pays_twice=pays_twice)
        if is_refused:
            with pytest.raises(ScenarioError, match=case.refusal):
                run(write(folder / f"refused-{pays_twice}"), 1)
        result = run(write(folder / str(pays_twice), is_fixed=is_refused), 1)
        problems = [check.why for check in result.checks if check.verdict is not Verdict.HOLDS]
        assert len(problems) == pays_twice and all("wrong count" in problem for problem in problems), problems


@pytest.mark.parametrize("name", CASES)
def test_verdict_is_true_or_the_refusal_names_a_fix(tmp_path, name):
    importers = builtins.__import__, importlib.import_module
    assert_true_verdict_or_refusal(CASES[name], tmp_path, run, is_refused=bool(CASES[name].refusal))
    assert (builtins.__import__, importlib.import_module) == importers


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "two-services-with-constants",
        "two-services-with-common-list",
        "two-services-with-a-free-lock",
        "two-coroutines-with-common-list",
        "two-services-with-records-that-a-check-reads",
        "connection-cached-in-global",
        "connection-closed-by-check",
    ],
)
def test_real_processes_follow_the_same_rule(tmp_path, name):
    def run_on_processes(read, seed):
        return run_real(read, read.file, seed, command=COMMAND)

    is_refused = bool(CASES[name].refusal) and not CASES[name].is_simulated_only
    with cheap_processes():
        assert_true_verdict_or_refusal(CASES[name], tmp_path, run_on_processes, is_refused=is_refused, bugs=[False])


@pytest.mark.parametrize("options", [[], ["--seeds", "1..2", "--jobs", "1"], ["--explore", "--jobs", "1"]], ids=str)
def test_command_prints_the_refusal_and_fails(tmp_path, capsys, options):
    read = CASES["two-services-with-common-list"].write(tmp_path / "pay", pays_twice=False)
    assert main(["simulate", read.file, *options]) not in (0, 1)
    assert "both use `keys`" in " ".join("".join(capsys.readouterr()).split())
