"""Run scenarios in the simulator and on real processes, and tabulate the differences in checks and latency.

`python tools/compare_worlds.py FILE...` runs `palm simulate --compare` on each file and prints a table.
docs/internals/real-processes.md has the conclusions.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
SCENARIOS = (
    *("partition.yaml --scale 0.45", "real/one-way.yaml", "real/connections.yaml", "real/processes.yaml"),
    *("real/worker-crash.yaml", "real/leader-crash.yaml", "scatter/part-worker-crash.yaml"),
    *("scatter/silent-shard.yaml", "reduce/two-rounds.yaml", "flow/fan-out.yaml", "flow/zip.yaml"),
    *("ends/deadline.yaml", "poison/first-stage.yaml", "network/resets.yaml", "network/partition-and-heal.yaml"),
    *("restart/upgrade.yaml", "registry/change-leader.yaml", "registry/disk-full.yaml", "store/minority.yaml"),
)
"""The default scenarios, which cover every kind of server and every kind of fault."""
QUANTILES = ("p50", "p90", "p99")


def compared(words: str) -> dict[str, Any]:
    """Return the output of `--compare` for one scenario, or its stderr under the key `error` if there is none."""
    file, *options = words.split()
    command = [sys.executable, "-m", "palm", "simulate", f"scenarios/{file}", "--compare", "--json", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    last = done.stdout.strip().splitlines()[-1:]
    found: dict[str, Any] = json.loads(last[0]) if last else {"error": done.stderr.strip()[-300:]}
    return {"name": words, **found}


def row(found: dict[str, Any]) -> str:
    """Format one scenario as a table row."""
    if "error" in found:
        return f"| {found['name']} | did not run: {found['error']} | | | | |"
    if found["impossible"]:
        return f"| {found['name']} | not on real processes: {'; '.join(found['impossible'])} | | | | |"
    return " | ".join([f"| {found['name']}", checks(found), *quantiles(found), jobs(found) + " |"])


def checks(found: dict[str, Any]) -> str:
    """Report how many checks agree, and list those that do not."""
    simulated = found["simulated"]["verdicts"]
    disagreements = [
        f"{check['check']}: simulated {sim}, real {check['verdict']}"
        for check, sim in zip(found["checks"], simulated, strict=True)
        if check["verdict"] != sim
    ]
    return f"{len(simulated) - len(disagreements)} of {len(simulated)}" + (
        ": " + "; ".join(disagreements) if disagreements else ""
    )


def quantiles(found: dict[str, Any]) -> list[str]:
    """Format the first job's latency quantiles, for messages outside faults if there are any, otherwise for all."""
    figures = {figure["what"]: figure for figure in found["figures"]}
    job = next(name for name in figures if ": in flight" in name).split(":")[0]
    without_faults = f"{job}: in flight, outside the faults"
    base = without_faults if figures[f"{without_faults} p50"]["real"] is not None else f"{job}: in flight"
    return [cell(figures[f"{base} {quantile}"]) for quantile in QUANTILES]


def jobs(found: dict[str, Any]) -> str:
    return cell(next(figure for figure in found["figures"] if figure["what"].endswith("from first to last")))


def cell(figure: dict[str, Any]) -> str:
    """Format the simulated value, the real value and the relative error."""
    if figure["sim"] is None or figure["real"] is None:
        return "–"
    off = "" if figure["off"] is None else f" ({figure['off']:+.0%})"
    return f"{short(figure['sim'])} / {short(figure['real'])}{off}"


def short(ms: float) -> str:
    return f"{ms / 1000:.1f} s" if ms >= 1000 else f"{ms:.1f} ms"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", nargs="*", help="path under scenarios/, with options (default: a built-in list)")
    parser.add_argument("--at-once", type=int, default=1, help="number of scenarios to run in parallel (default: 1)")
    args = parser.parse_args()
    print("| scenario | checks that agree | p50 | p90 | p99 | first to last |\n|---|---|---|---|---|---|")
    loads = [os.getloadavg()[0]]
    with ThreadPoolExecutor(args.at_once) as pool:
        for found in pool.map(compared, args.scenario or SCENARIOS):
            print(row(found), flush=True)
            loads.append(os.getloadavg()[0])
    print("\nEach cell has the simulated value, the real value and the relative error.")
    print(f"{os.cpu_count()} cores, {args.at_once} at a time, load average {min(loads):.1f} to {max(loads):.1f}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
