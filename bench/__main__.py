"""`python -m bench [NAME ...]`: run benchmarks, and compare PALM with a baseline or with other systems."""

from __future__ import annotations

import argparse
import json
import sys
import traceback
from collections.abc import Iterable
from importlib import import_module
from time import monotonic

from bench.harness import table
from bench.harness.figures import Figure

SUBJECTS = {
    "messages": ("stream", "chain", "large", "butterfly", "unary", "shapes", "other_shapes", "neighbours"),
    "streamed_results": ("small_results", "large_results", "live_costs"),
    "map_reduce": ("word_count", "word_count_keys"),
    "keyed_streams": ("keyed_totals", "keyed_million", "sessions"),
    "files": (
        *("everyday", "job_costs", "model_rows", "csv_job", "file_memory", "file_convert", "file_totals"),
        *("direct_one_file", "direct_keys", "direct_scale", "direct_slow", "file_night"),
        *("file_partitions", "partition_memory", "float_lists", "shipped_limits", "shipped_small"),
    ),
    "tables": ("table_wide", "table_vectors", "table_ordinary", "table_memory", "table_frames"),
    "buckets": ("direct_reads", "bucket_jobs", "bucket_tables", "bucket_memory"),
    "tasks": ("distant_tasks", "postgres_tasks", "keyed_tasks", "limited_tasks", "retry_count"),
    "starts": ("startup", "reloading", "preloading"),
    "models": ("serving", "serving_minilm"),
    "scheduling": (
        *("shared_server", "scale_out", "overload", "sick_worker", "affinity"),
        *("many_clients", "queued_calls"),
    ),
    "capacity": (
        *("worker_costs", "many_workers", "large_cluster", "sim_rate"),
        *("model_machine", "model_passes", "model_clock", "predict"),
    ),
}
"""The benchmarks of each package. Each is a module whose function `measure` returns a `Figure` or yields several."""

MODULES = {name: f"bench.{subject}.{name}" for subject, names in SUBJECTS.items() for name in names}
NAMES = tuple(MODULES)

ROUNDS = 5
SLOW = (
    *(
        "word_count_keys",
        "keyed_million",
        "direct_keys",
        "direct_scale",
        "direct_slow",
        "direct_reads",
        "table_ordinary",
        "bucket_tables",
    ),
    *("shared_server", "scale_out", "overload", "sick_worker", "queued_calls", "many_workers", "model_passes"),
    "model_clock",
)
"""The benchmarks that have one round by default, because it takes most of a minute."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__, epilog=f"names: {', '.join(NAMES)}")
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all, or with --record those of the table")
    parser.add_argument("--json", action="store_true", help="print a JSON object, or a list for several figures")
    parser.add_argument("--rounds", type=int, help=f"alternating rounds per side (default: {ROUNDS}, or 1 if slow)")
    parser.add_argument("--smoke", action="store_true", help="run one tiny round, only to check that it works")
    parser.add_argument("--record", action="store_true", help="write the figures to docs/performance.md and the README")
    args = parser.parse_args()
    if unknown := set(args.names) - {*NAMES, "all"}:
        parser.error(f"no benchmark is called {', '.join(sorted(unknown))}; --help lists the names")
    names = NAMES if "all" in args.names else args.names or (table.BENCHMARKS if args.record else NAMES)
    figures, failed, began = [], [], monotonic()
    for name in names:
        rounds = 1 if args.smoke else max(1, args.rounds or (1 if name in SLOW else ROUNDS))
        try:
            for figure in _figures_of(name, args.smoke, rounds):
                figures.append(figure.as_json())
                line = f"[{monotonic() - began:3.0f} s] {figure.as_line()}"
                print(line, file=sys.stderr if args.json else sys.stdout, flush=True)
                if args.record and not args.smoke:
                    table.record(figure.as_json())
        except Exception:
            traceback.print_exc()
            failed.append(name)
    if args.json:
        print(json.dumps(figures[0] if len(figures) == 1 else figures, indent=2))
    elif args.record and args.smoke:
        print(table.table_of(names, {figure["bench"]: figure for figure in figures}))
        print("\nNothing was recorded, because this was a smoke test.")
    if failed:
        print(f"failed: {' '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def _figures_of(name: str, smoke: bool, rounds: int) -> Iterable[Figure]:
    measured: Figure | Iterable[Figure] = import_module(MODULES[name]).measure(smoke=smoke, rounds=rounds)
    return [measured] if isinstance(measured, Figure) else measured


if __name__ == "__main__":
    sys.exit(main())
