"""`palm plan`: show how a scenario's throughput and latency depend on workers, instances, window or rate."""

from __future__ import annotations

import argparse
import json
from contextlib import nullcontext
from io import StringIO
from typing import TYPE_CHECKING, Any

from palm.cli.options import add_json_option
from palm.cli.output_files import atomic_text_file
from palm.cli.parser import CommandParser
from palm.cli.simulate.command import jobs_option, seeds_option
from palm.errors import ScenarioError, did_you_mean
from palm.net.system.machine import cores

if TYPE_CHECKING:
    from palm.lab.plan import Plan, PlanPoint
    from palm.scenario.scenario import Scenario


def add_arguments(parser: CommandParser) -> None:
    parser.add_argument("scenario", help="scenario file (YAML); add `calibration: FILE` to it to model a real machine")
    parser.add_argument(
        "--vary",
        required=True,
        metavar="WHAT=VALUES",
        help="parameter to vary: workers, instances, window or rate (write NAME.workers to pick one of several "
        "servers or jobs); VALUES is a range (1..16), a range with a step (100..1000:100) or a list (1,2,4,8)",
    )
    parser.add_argument("--job", default="", metavar="ID", help="measure only this job (default: all jobs)")
    parser.add_argument(
        "--seeds",
        type=seeds_option,
        metavar="A..B",
        help="report the median over these seeds (default: the first seed listed in the scenario file)",
    )
    parser.add_argument(
        "--jobs", type=jobs_option, metavar="N", help="number of parallel processes (default: one per core)"
    )
    parser.add_argument("--svg", default="", metavar="FILE", help="also write a chart to FILE")
    add_json_option(parser)


def run(args: argparse.Namespace) -> int:
    """Simulate the scenario for each value of the varied parameter, and print the results.

    Returns exit code 0 on success, 2 if a run fails its checks or does not finish, and 3 for invalid input or a
    simulator error.
    """
    from palm.lab.plan import Plan, parse_vary
    from palm.lab.plan import plan as points_of
    from palm.lab.plan_svg import as_svg
    from palm.scenario.scenario import load

    scenario = load(args.scenario)
    vary = parse_vary(args.vary, scenario, args.scenario)
    _check_job(args, scenario)
    seeds = scenario.runs.seeds.pinned[:1] if args.seeds is None else args.seeds
    jobs = min(args.jobs or cores(), len(vary.values) * len(seeds))
    points: list[PlanPoint] = []
    with atomic_text_file(args.svg, [args.scenario]) if args.svg else nullcontext(StringIO()) as svg:
        if not args.json:
            print(f"{vary.key:>9}  {'messages/s':>11} {'p50 ms':>10} {'p99 ms':>10}", flush=True)
        for point in points_of(args.scenario, vary, seeds, job=args.job, jobs=jobs):
            points.append(point)
            if not args.json:
                print(_row(point), flush=True)
        plan = Plan(vary=vary, points=tuple(points))
        svg.write(as_svg(plan, f"{scenario.name}: {vary.owner}.{vary.key}"))
    print(json.dumps(_as_json(plan)) if args.json else _describe_knee(plan))
    return 0 if all(point.is_complete for point in points) else 2


def _check_job(args: argparse.Namespace, scenario: Scenario) -> None:
    known = [job.id for job in scenario.load]
    if args.job and args.job not in known:
        hint = did_you_mean(args.job, known) or f" (it has {', '.join(known)})"
        raise ScenarioError(f"{args.scenario}: --job: expected a job of this scenario, found {args.job!r:.100}{hint}")


def _row(point: PlanPoint) -> str:
    note = "" if point.verdict.exit_code == 0 else f"  {point.verdict.value}"
    if point.delivered < point.expected:
        note += f"  {point.delivered} of {point.expected} messages delivered: see palm simulate, or raise clock.limit"
    return f"{point.value:>9}  {point.throughput:>11.1f} {point.p50 / 1e6:>10.2f} {point.p99 / 1e6:>10.2f}{note}"


def _describe_knee(plan: Plan) -> str:
    if plan.knee is not None:
        return f"knee      {plan.vary.key} {plan.knee}: throughput levels off beyond this value"
    first, last = plan.points[0].throughput, plan.points[-1].throughput
    if len(plan.points) < 3:
        return "knee      none: at least three values are needed to find one"
    return f"knee      none: throughput {'keeps growing' if last > 1.1 * first else 'does not grow'}"


def _as_json(plan: Plan) -> dict[str, Any]:
    return {
        "vary": plan.vary.key,
        "of": plan.vary.owner,
        "knee": plan.knee,
        "points": [
            {
                "value": point.value,
                "throughput": round(point.throughput, 3),
                "p50_ms": point.p50 / 1e6,
                "p99_ms": point.p99 / 1e6,
                "delivered": point.delivered,
                "asked": point.expected,
                "verdict": point.verdict.value,
            }
            for point in plan.points
        ],
    }
