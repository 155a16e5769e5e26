"""Runs `palm check` on bugs in published libraries, and on their fixes: `python -m bench.check.published`.

Each library's folder holds a model-written server, and a `case.json` that names the source and the two releases. uv
installs each release into a temporary folder. One line of JSON is printed for each.

`libraries/held_out` measures accuracy. The rules were developed on `libraries/development`, so those say little about
new code, and are checked only by name.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

LIBRARIES = Path(__file__).with_name("libraries")
# Far more than the runs need, so that only their number ends a check, on any machine.
BUDGET_S = 3600


def measure(folder: Path, release: str, max_runs: int) -> dict[str, Any]:
    """Check the server in `folder` with the "buggy" or the "fixed" release of its library."""
    case = json.loads((folder / "case.json").read_text())
    with tempfile.TemporaryDirectory() as packages:
        # Without --no-deps, an unpinned dependency could shadow one of PALM's own.
        install = ["uv", "pip", "install", "--quiet", "--no-deps", "--python", sys.executable, "--target", packages]
        subprocess.run([*install, case[release], *case["dependencies"]], check=True)
        check = [sys.executable, "-m", "palm", "check", "server.py", *case["arguments"]]
        check += ["--json", f"--max-runs={max_runs}", f"--budget={BUDGET_S}"]
        path = os.pathsep.join([packages, str(LIBRARIES.parents[2])])
        environment = os.environ | {"PYTHONPATH": path}
        done = subprocess.run(check, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    report = json.loads(done.stdout or "{}")
    return {
        "library": folder.name,
        "release": release,
        "verdict": verdict_of(report),
        "exit_code": done.returncode,
        "runs": report.get("runs", 0),
        "errors": [{"kind": error["kind"], "replay": error["replay"]} for error in report.get("errors", ())],
        "questions": [question["id"] for question in report.get("questions", ())],
        "not_checked": report.get("not_checked", {}),
        "failure": "" if report else done.stderr.strip().rpartition("\n")[2],
    }


def verdict_of(report: dict[str, Any]) -> str:
    if report.get("errors"):
        return "error"
    if not report or report["not_checked"]:
        return "not checked"
    return "passed"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--max-runs", type=int, default=300, help="runs for each release (default: %(default)d)")
    parser.add_argument("names", nargs="*", help="libraries to check (default: all that are held out)")
    args = parser.parse_args()
    known = {case.parent.name: case.parent for case in LIBRARIES.glob("*/*/case.json")}
    if unknown := sorted(set(args.names) - set(known)):
        parser.error(f"no such library: {', '.join(unknown)}")
    folders = [known[name] for name in args.names] or sorted(LIBRARIES.glob("held_out/*"))
    totals: Counter[tuple[str, str]] = Counter()
    for folder in folders:
        for release in ("buggy", "fixed"):
            result = measure(folder, release, args.max_runs)
            print(json.dumps(result), flush=True)
            totals[release, result["verdict"]] += 1
    for (release, verdict), count in sorted(totals.items()):
        print(f"{release} releases, {verdict}: {count}", file=sys.stderr)


if __name__ == "__main__":
    main()
