"""Checks a server once, and prints the verdict that each budget would have given: `sweep.py RUNS ARGUMENTS...`.

The order of the runs does not depend on the budget, so a smaller budget only ends the check earlier.
"""

import argparse
import json
import sys

from palm.cli.check.loading import load_subject
from palm.cli.loading import program_of
from palm.testing.project.guard import Guard
from palm.testing.server_check.calls import Call
from palm.testing.server_check.checker import Checker
from palm.testing.server_check.trials import Trials

parser = argparse.ArgumentParser()
parser.add_argument("runs", type=int)
parser.add_argument("--setup")
for option in ("--before", "--call"):
    parser.add_argument(option, nargs=2, action="append", default=[])
parser.add_argument("--only-required", action="store_true")
args = parser.parse_args()
program, guard = program_of("server.py", ()), Guard()
trials = Trials(load_subject(program, args.setup, guard), guard, float("inf"), args.runs)
checker = Checker(trials, only_required=args.only_required)


def show(report):
    failing = [function for error in report.errors for function in error.workload.functions]
    line = {"runs": report.runs, "errors": failing, "checked": report.checked, "not_checked": report.not_checked}
    line["runs_left"] = report.runs_left
    print(json.dumps(line), file=sys.__stdout__, flush=True)
    if failing:
        sys.exit()


# While a run's outcome is being judged, a budget would end at the start of the next run.
trials.before_run = lambda: trials.runs > 1 and show(checker.report(trials.subject.signatures))
show(checker.check(*([Call(*pair) for pair in pairs] for pairs in (args.before, args.call))))
