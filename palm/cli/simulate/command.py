"""`palm simulate`: runs scenarios in the simulator, or on real processes."""

from __future__ import annotations

import argparse
import json
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Sequence

from palm.cli.options import whole_number
from palm.cli.output import print_notice
from palm.cli.output_files import check_not_an_input
from palm.cli.parser import CommandParser
from palm.errors import HarnessError, ScenarioError, did_you_mean
from palm.net.system.machine import cores
from palm.search.faults import SCENARIO_FAULTS

if TYPE_CHECKING:
    from palm.lab.sweep import SweepTask
    from palm.scenario.scenario import Scenario

EXIT_RUN_FAILED = 3
MAX_JOBS = 256
MAX_SEEDS = 1_000_000
MAX_SHRINK_S = 86_400

_seed = whole_number(0, 10**19 - 1, "a seed (a non-negative integer)")
_seconds = whole_number(1, MAX_SHRINK_S, f"a number of seconds from 1 to {MAX_SHRINK_S}")
jobs_option = whole_number(1, MAX_JOBS, f"a number of processes from 1 to {MAX_JOBS}")


def add_arguments(parser: CommandParser) -> None:
    scenario_help = "several files are run one after another; '-' reads a test framework's requests from stdin"
    parser.add_argument("scenario", nargs="+", help=f"scenario file (YAML); {scenario_help}")
    seed_group = parser.add_mutually_exclusive_group()
    seed_group.add_argument(
        "--seed", type=_seed, metavar="N", help="random seed (default: the first seed listed in the scenario file)"
    )
    seed_group.add_argument("--seeds", type=seeds_option, metavar="A..B", help="run every seed from A to B, inclusive")
    parser.add_argument("--base", metavar="COMMIT", help="derive new seeds from this commit id and the given seeds")
    parser.add_argument(
        "--jobs", type=jobs_option, metavar="N", help="number of parallel processes (default: one per core)"
    )
    parser.add_argument(
        "--explore",
        action="store_true",
        help="repeat the run for each line that writes or sends something, with a fault at that line",
    )
    parser.add_argument(
        "--faults",
        type=_fault_kinds,
        metavar="KINDS",
        help="faults for --explore to try, separated by commas: kill, kill-program, delay, refuse and lose-reply, or "
        "all (default: all, but kill only the programs that run a named job)",
    )
    parser.add_argument("--keep-going", action="store_true", help="continue after a run fails a check")
    parser.add_argument(
        "--score", action="store_true", help="report which of PALM's planted bugs the scenarios in a directory detect"
    )
    parser.add_argument("--json", action="store_true", help="print one line of JSON for each seed")
    parser.add_argument(
        "--trace",
        metavar="FILE",
        help="write each network frame as a line of JSON, with its scenario and seed; "
        "with --world real, write a recording for `palm calibrate`",
    )
    parser.add_argument("--html", metavar="FILE", help="write an HTML report of one run")
    parser.add_argument("--guard", action="store_true", help="run each seed twice to check for determinism")
    parser.add_argument(
        "--world",
        choices=["sim", "real"],
        default="sim",
        help="run in the simulator or on real processes (default: sim); a real run replaces the database's URL in "
        "`env`, but cannot redirect a URL in the code or in a .env file",
    )
    parser.add_argument(
        "--etcd",
        choices=["local", "containers"],
        default="local",
        help="how to run etcd for --world real (default: local; containers use $PALM_ETCD_IMAGE)",
    )
    parser.add_argument("--compare", action="store_true", help="compare a simulated run with a real one (see --world)")
    parser.add_argument(
        "--scale", type=_scale, default=1.0, metavar="F", help="multiply a real run's message counts and times by F"
    )
    shrinking = parser.add_mutually_exclusive_group()
    shrinking.add_argument("--shrink", action="store_true", help="minimize a failing scenario")
    shrinking.add_argument("--no-shrink", action="store_true", help="do not minimize failures after running many seeds")
    parser.add_argument(
        "--shrink-for", type=_seconds, metavar="SECONDS", help="time limit for minimizing (default: 60)"
    )


def run(args: argparse.Namespace) -> int:
    """Run the scenarios, and return the exit code for the worst result among them."""
    from palm.cli.simulate.report import write_report
    from palm.cli.simulate.shrink import DEFAULT_SHRINK_S
    from palm.cli.simulate.sweep import run_sweep, worst_exit_code
    from palm.lab.sweep import SweepTask, derived_seeds
    from palm.scenario.scenario import load

    if args.explore:
        _check_explore_options(args)
    elif args.faults is not None:
        raise ScenarioError("--faults needs --explore, because a plain run has only the faults of its scenario")
    if args.scenario == ["-"]:
        from palm.cli.simulate.stdin import serve_requests

        return serve_requests()
    try:
        check_not_an_input(args.trace or "", args.scenario)
        if args.score:
            return _score(args)
        scenarios = {path: load(path) for path in dict.fromkeys(args.scenario)}
        tasks: list[SweepTask] = []
        for path, scenario in scenarios.items():
            seeds: Sequence[int] = scenario.runs.seeds.pinned[:1]
            if args.seed is not None or args.seeds is not None:
                seeds = args.seeds if args.seeds is not None else [args.seed]
            elif args.base is not None:
                seeds = range(scenario.runs.seeds.sweep or 1)
            if args.base is not None:
                seeds = derived_seeds(args.base, scenario.name, seeds)
            tasks += [SweepTask(path, seed) for seed in seeds]
        if args.world == "real" or args.compare:
            from palm.cli.simulate.real import run_on_real_processes

            return run_on_real_processes(args, scenarios, tasks)
        if args.etcd != "local":
            raise ScenarioError("--etcd needs --world real or --compare, because the simulator has its own registry")
        if args.scale != 1:
            raise ScenarioError("--scale needs --world real or --compare, because simulated runs are never scaled")
        if args.shrink and (args.guard or args.html is not None):
            raise ScenarioError("--shrink cannot be combined with --guard or --html: use them on the shrunk file")
        if args.trace and (args.guard or args.html is not None):
            print_notice("simulate", "no trace is written, because --trace has no effect with --guard or --html")
        if args.explore:
            from palm.cli.simulate.explore import explore

            jobs, kinds = args.jobs or cores(), args.faults
            return explore(scenarios, tasks, kinds=kinds, jobs=jobs, keep_going=args.keep_going, json_output=args.json)
        if args.guard:
            from palm.cli.simulate.guard import check_determinism

            return check_determinism(tasks, as_json=args.json)
        if args.html is not None:
            return write_report(args.html, scenarios, tasks, json_output=args.json)
        if len(tasks) > 1 and args.trace is None:
            jobs = min(args.jobs or cores(), len(tasks))
            # With --json, readers expect exactly one line per seed, so minimize only if --shrink is given.
            should_shrink = args.shrink or not (args.no_shrink or args.json)
            seconds = (args.shrink_for or DEFAULT_SHRINK_S) if should_shrink else 0
            return run_sweep(tasks, jobs=jobs, keep_going=args.keep_going, json_output=args.json, shrink_s=seconds)
        with open(args.trace, "w", encoding="utf-8") if args.trace else nullcontext() as trace:
            codes = [_run_one(args, scenarios[task.path], task, trace) for task in tasks]
    except HarnessError as error:
        subject = "the run on real processes" if args.world == "real" else "the simulator"
        print_notice("simulate", f"{subject} failed: {error}")
        return EXIT_RUN_FAILED
    return worst_exit_code(codes)


def _check_explore_options(args: argparse.Namespace) -> None:
    if args.world == "real" or args.compare:
        raise ScenarioError(
            "--explore cannot be combined with --world real or --compare, because its kills are `intercept` steps, "
            "which only the simulator can perform"
        )
    if args.score or args.scenario == ["-"]:
        raise ScenarioError("--explore needs scenario files, so it cannot be combined with --score or '-'")
    for option in ("guard", "html", "shrink", "trace"):
        if getattr(args, option):
            raise ScenarioError(f"--explore cannot be combined with --{option}: use that on a file that it has saved")


def _score(args: argparse.Namespace) -> int:
    from palm.cli.simulate.score import run_score

    seeds = len(args.seeds) if args.seeds is not None else 3
    jobs = args.jobs or cores()
    return run_score(Path(args.scenario[0]), seeds=seeds, jobs=jobs, json_output=args.json)


def _run_one(args: argparse.Namespace, scenario: Scenario, task: SweepTask, trace: IO[str] | None) -> int:
    from palm.cli.simulate.shrink import DEFAULT_SHRINK_S, save_random_faults, shrink_failure
    from palm.cli.simulate.verdict import as_json, print_result
    from palm.scenario.checks.verdict import Verdict
    from palm.scenario.run.simulation import RunFailed
    from palm.scenario.run.simulation import run as run_scenario

    jobs, seconds = args.jobs or cores(), args.shrink_for or DEFAULT_SHRINK_S
    try:
        result = run_scenario(scenario, task.seed, trace=None if trace is None else partial(_write_frame, trace, task))
    except RunFailed as failure:
        if not args.shrink:
            raise
        print_notice("simulate", f"the simulator failed: {failure}")
        shrink_failure(task.path, failure, jobs=jobs, seconds=seconds, json_output=args.json)
        return EXIT_RUN_FAILED
    if args.json:
        print(json.dumps(as_json(result)), flush=True)
    else:
        print_result(result, task.path)
    if args.shrink and result.verdict is Verdict.BROKEN:
        shrink_failure(task.path, result, jobs=jobs, seconds=seconds, json_output=args.json)
    elif not args.json:
        save_random_faults(task.path, result)
    return result.verdict.exit_code


def _write_frame(trace: IO[str], task: SweepTask, line: str) -> None:
    """Write one network frame to the trace file. Several runs can share the file, so each frame is labelled with the
    run that it belongs to.
    """
    trace.write(json.dumps(json.loads(line) | {"scenario": task.path, "seed": task.seed}) + "\n")


def _fault_kinds(text: str) -> tuple[str, ...]:
    known = SCENARIO_FAULTS
    names = [name.strip() for name in text.split(",")]
    for name in names:
        if name not in (*known, "all"):
            hint = did_you_mean(name, [*known, "all"])
            raise argparse.ArgumentTypeError(f"{name!r:.100} is not one of {', '.join(known)} or all{hint}")
    return tuple(kind for kind in known if kind in names or "all" in names)


def _scale(text: str) -> float:
    try:
        scale = float(text)
    except ValueError:
        scale = 0.0
    if not 0.001 <= scale <= 1.0:
        raise argparse.ArgumentTypeError(f"{text!r:.100} is not a number from 0.001 to 1")
    return scale


def seeds_option(text: str) -> range:
    first, dots, last = text.partition("..")
    if not dots:
        raise argparse.ArgumentTypeError(f"{text!r:.100} is not a range of seeds, such as 1..200")
    seeds = range(_seed(first), _seed(last) + 1)
    if seeds[MAX_SEEDS:]:
        raise argparse.ArgumentTypeError(f"{text!r:.100} has more than {MAX_SEEDS} seeds: split the range")
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text!r:.100} is an empty range: the first seed is greater than the last")
    return seeds
