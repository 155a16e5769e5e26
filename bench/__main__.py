"""`python -m bench [NAME] [--json]`: run one benchmark or all of them, and compare PALM with a baseline."""

from __future__ import annotations

import argparse
import json
import sys
from importlib import import_module

NAMES = (
    *("shared_server", "scale_out", "overload", "sick_worker"),
    *("echo", "call", "call_traced", "call_threads", "call_nested", "call_store", "call_peers", "callers"),
    *("stream", "chain", "butterfly", "dispatch", "apart", "loss", "calls", "store", "secure", "neighbours"),
    *("large", "idle", "startup", "memory", "butterfly_memory", "java_server", "java_client"),
    *("durable", "durable_restart"),
    *("tasks_bulk", "tasks_single", "task_start", "task_idle"),
    *("keyed_stream", "keyed_memory"),
    *("gateway_call", "http_calls", "gateway_memory", "page"),
    *("sim", "sim_nodes", "sim_links", "sim_rate", "sim_seeds", "sim_tests", "sim_memory", "predict"),
)
"""The benchmarks. Each is a module of that name with a `measure` function."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("name", nargs="?", choices=(*NAMES, "all"), default="all")
    parser.add_argument("--json", action="store_true", help="print a JSON object, or a list of them for all")
    parser.add_argument("--rounds", type=int, default=5, help="alternating rounds per side (default: %(default)s)")
    parser.add_argument("--smoke", action="store_true", help="run one tiny round, only to check that it works")
    args = parser.parse_args()
    figures = []
    rounds = 1 if args.smoke else max(1, args.rounds)
    for name in NAMES if args.name == "all" else (args.name,):
        figure = import_module(f"bench.{name}").measure(smoke=args.smoke, rounds=rounds)
        figures.append(figure.as_json())
        print(figure.as_line(), file=sys.stderr if args.json else sys.stdout, flush=True)
    if args.json:
        print(json.dumps(figures if args.name == "all" else figures[0], indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
