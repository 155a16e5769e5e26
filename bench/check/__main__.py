"""Measures how many bugs `palm check` finds, and how many correct servers it accuses: `python -m bench.check`.

Each folder in `servers` holds a server and its `case.json`. A model wrote and labelled them, without seeing the rules.
Each buggy server is modelled on the public bug report that its `source` names, and has a correct counterpart.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

SERVERS = Path(__file__).with_name("servers")


def measure(limit: str, folder: Path) -> dict[str, Any]:
    case = json.loads((folder / "case.json").read_text())
    command = [sys.executable, "-m", "palm", "check", "server.py", *case["arguments"], "--json", limit]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    report = json.loads(done.stdout or "{}")
    result = {
        "server": folder.name,
        "label": case["label"],
        "exit_code": done.returncode,
        "runs": report.get("runs", 0),
        "errors": [{"kind": error["kind"], "replay": error["replay"]} for error in report.get("errors", ())],
        "questions": [question["id"] for question in report.get("questions", ())],
        "not_checked": list(report.get("not_checked", ())),
        "failure": "" if report else done.stderr.strip().rpartition("\n")[2],
    }
    print(json.dumps(result), flush=True)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--budget", type=float, default=12, help="CPU seconds for each server (default: %(default)g)")
    parser.add_argument("--only-required", action="store_true", help="make the required runs, without a budget")
    parser.add_argument("names", nargs="*", help="servers to check (default: all)")
    args = parser.parse_args()
    folders = [SERVERS / name for name in args.names] or sorted(SERVERS.iterdir())
    limit = "--only-required" if args.only_required else f"--budget={args.budget}"
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(partial(measure, limit), folders))
    for label in ("buggy", "correct"):
        group = [result for result in results if result["label"] == label]
        errors = sum(bool(result["errors"]) for result in group)
        questions = sum(bool(result["questions"]) and not result["errors"] for result in group)
        print(f"{len(group)} {label} servers: errors for {errors}, only questions for {questions}", file=sys.stderr)


if __name__ == "__main__":
    main()
