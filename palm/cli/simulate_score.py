"""`palm simulate --score`: shows which deliberately planted bugs the scenarios detect, as text or JSON."""

from __future__ import annotations

import json
from pathlib import Path

HOLDS, BROKEN = 0, 1


def run_score(root: Path, *, seeds: int, jobs: int, in_json: bool) -> int:
    """Return 0 if every planted bug was detected and the control run without a bug passed, and 1 otherwise."""
    from palm.errors import ScenarioError
    from palm.lab.planted import PLANTED
    from palm.lab.score import CONTROL, BugScore, score

    if not root.is_dir():
        what = "--score needs the directory of PALM's own scenarios (scenarios/ in its repository)"
        raise ScenarioError(f"{root}: {what}")
    bugs = [bug for bug in PLANTED if bug.caught_by]
    breaks = {bug.name: bug.breaks for bug in bugs}
    width = max(map(len, [CONTROL, *breaks]))
    found, control_holds = 0, True

    def found_by(row: BugScore) -> str:
        return "; ".join(f"{file}: {said}" for file, said in row.failures_by_file.items())

    def show(row: BugScore) -> None:
        if in_json:
            by = {f"{case.file} --seed {case.seed}": answer.verdict for case, answer in row.outcomes.items()}
            print(
                json.dumps(
                    {"bug": row.name, "breaks": breaks.get(row.name, ""), "found_by": row.failures_by_file, "runs": by}
                )
            )
            return
        count = f"{len(row.detecting_cases)}/{len(row.cases)}"
        if row.name == CONTROL:
            what = "all hold" if control_holds else found_by(row) or "inconclusive"
            print(f"{row.name:<{width}}  {'ok' if control_holds else 'BROKEN':>6}  {count:>7}  {what}")
            return
        what = found_by(row) or f"NOT FOUND: {breaks[row.name]}"
        print(f"{row.name:<{width}}  {'found' if row.detecting_cases else 'MISSED':>6}  {count:>7}  {what}", flush=True)

    for row in score(root, seeds=seeds, jobs=jobs, bugs=bugs):
        if row.name == CONTROL:
            control_holds = all(answer.verdict == "holds" for answer in row.outcomes.values())
        found += bool(row.detecting_cases) and row.name != CONTROL
        show(row)
    if not in_json:
        print(f"score: {found} of {len(bugs)} planted bugs are found; the control {_word(control_holds)}")
    return HOLDS if found == len(bugs) and control_holds else BROKEN


def _word(holds: bool) -> str:
    return "holds" if holds else "does not hold"
