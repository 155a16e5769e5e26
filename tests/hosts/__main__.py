"""Runs a job under each fault on separate hosts, and prints the table for docs/guarantees.md. Needs root."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from tests.hosts.cluster import cluster
from tests.hosts.faults import FAULTS, run_with_fault
from tests.hosts.network import missing

COUNT = 20_000


def main() -> int:
    known = {fault.__name__: fault for fault in FAULTS}
    parser = argparse.ArgumentParser(prog="python -m tests.hosts", description=__doc__)
    parser.add_argument("fault", nargs="*", help=f"some of {', '.join(known)} (default: all)")
    parser.add_argument("--count", type=int, default=COUNT, help=f"messages of a job (default: {COUNT:,})")
    args = parser.parse_args()
    if unknown := [name for name in args.fault if name not in known]:
        parser.error(f"no such fault: {', '.join(unknown)}")
    if reason := missing():
        parser.error(reason)
    right = True
    print("| fault | results | longest silence | job took | left behind |", flush=True)
    print("|---|---|---|---|---|", flush=True)
    with tempfile.TemporaryDirectory(prefix="palm-hosts-") as folder, cluster(Path(folder)) as deployment:
        for name in args.fault or known:
            round = run_with_fault(known[name], deployment, args.count)
            outcome, left = round.outcome, ", ".join(round.leftovers) or "nothing"
            results = "each once, ledger exact" if outcome.exact else str(outcome)
            cells = (str(known[name].__doc__), results, f"{outcome.silence_s} s", f"{outcome.job_s:.0f} s", left)
            print(f"| {' | '.join(cells)} |", flush=True)
            right = right and outcome.exact and not round.leftovers
    return 0 if right else 1


if __name__ == "__main__":
    sys.exit(main())
