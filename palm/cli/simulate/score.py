"""`palm simulate --score`: shows which deliberately planted bugs the scenarios detect, as text or JSON."""

from __future__ import annotations

import json
from pathlib import Path

EXIT_ALL_DETECTED, EXIT_INCOMPLETE = 0, 1


def run_score(root: Path, *, seeds: int, jobs: int, json_output: bool) -> int:
    """Return 0 if every planted bug was detected and the control run without a bug passed, and 1 otherwise."""
    from palm.errors import ScenarioError
    from palm.lab.planted import bugs_in
    from palm.lab.score import CONTROL, BugScore, score

    bugs = [bug for bug in bugs_in(root) if bug.caught_by]
    if not bugs:
        text = "--score needs the directory of PALM's own scenarios (scenarios/ in its repository)"
        raise ScenarioError(f"{root}: {text}")
    breaks = {bug.name: bug.description for bug in bugs}
    width = max(map(len, [CONTROL, *breaks]))
    detected, control_passed = 0, True

    def found_by(row: BugScore) -> str:
        return "; ".join(f"{file}: {failure}" for file, failure in row.failures_by_file.items())

    def show(row: BugScore) -> None:
        if json_output:
            runs = {f"{case.file} --seed {case.seed}": outcome.verdict for case, outcome in row.outcomes.items()}
            print(
                json.dumps(
                    {
                        "bug": row.name,
                        "breaks": breaks.get(row.name, ""),
                        "found_by": row.failures_by_file,
                        "runs": runs,
                    }
                )
            )
            return
        count = f"{len(row.detecting_cases)}/{len(row.cases)}"
        if row.name == CONTROL:
            text = "all checks hold" if control_passed else found_by(row) or "inconclusive"
            print(f"{row.name:<{width}}  {'ok' if control_passed else 'BROKEN':>6}  {count:>7}  {text}")
            return
        text = found_by(row) or f"NOT FOUND: {breaks[row.name]}"
        print(f"{row.name:<{width}}  {'found' if row.detecting_cases else 'MISSED':>6}  {count:>7}  {text}", flush=True)

    for row in score(root, seeds=seeds, jobs=jobs, bugs=bugs):
        if row.name == CONTROL:
            control_passed = all(outcome.verdict == "holds" for outcome in row.outcomes.values())
        detected += bool(row.detecting_cases) and row.name != CONTROL
        show(row)
    if not json_output:
        control = "passed" if control_passed else "failed"
        print(f"score: {detected} of {len(bugs)} planted bugs were found; the control runs without a bug {control}")
    return EXIT_ALL_DETECTED if detected == len(bugs) and control_passed else EXIT_INCOMPLETE
