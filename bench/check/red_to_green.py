"""Measures whether `palm check` fails for a bug and passes for its fix: `python -m bench.check.red_to_green`.

Each folder in `pairs` holds `buggy.py`, `fixed.py` and a `case.json` with the `source` of the bug and the `arguments`
that both get, such as `--setup`. One line of JSON is printed for each pair.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

from bench.check.published import verdict_of

PAIRS = Path(__file__).with_name("pairs")


def measure(folder: Path, version: str, options: list[str]) -> dict[str, Any]:
    case = json.loads((folder / "case.json").read_text())
    command = [sys.executable, "-m", "palm", "check", f"{version}.py", *case["arguments"], *options, "--json"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    report = json.loads(done.stdout or "{}")
    return {
        "verdict": verdict_of(report),
        "runs": report.get("runs", 0),
        "errors": [{"kind": error["kind"], "replay": error["replay"]} for error in report.get("errors", ())],
        "questions": [question["id"] for question in report.get("questions", ())],
        "not_checked": report.get("not_checked", {}),
        "failure": "" if report else done.stderr.strip().rpartition("\n")[2],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only-required", action="store_true", help="use this option instead of the default budget")
    parser.add_argument("folders", nargs="*", type=Path, help="pairs to check (default: all)")
    args = parser.parse_args()
    folders = args.folders or sorted(case.parent for case in PAIRS.glob("*/case.json"))
    totals = Counter[str]()
    for folder in folders:
        buggy, fixed = (measure(folder, one, ["--only-required"] * args.only_required) for one in ("buggy", "fixed"))
        print(json.dumps({"pair": folder.name, "buggy": buggy, "fixed": fixed}), flush=True)
        totals["from red to green"] += (buggy["verdict"], fixed["verdict"]) == ("error", "passed")
        totals["false errors"] += fixed["verdict"] == "error"
        totals["false passes"] += buggy["verdict"] == "passed"
    counts = ", ".join(f"{name}: {count}" for name, count in totals.items())
    print(f"{len(folders)} pairs; {counts}", file=sys.stderr)


if __name__ == "__main__":
    main()
