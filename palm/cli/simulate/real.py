"""`palm simulate --world real` and `--compare`: runs scenarios on real processes, and optionally compares the results
with the simulator's.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, Iterable, Mapping, Sequence

from palm.cli.output import print_notice, print_text
from palm.errors import ScenarioError
from palm.sim.repeats import describe_repeats

if TYPE_CHECKING:
    from palm.lab.sweep import SweepTask
    from palm.scenario.run.simulation import Result
    from palm.scenario.scenario import Scenario
    from palm.testbed.compare import Measurement
    from palm.testbed.etcd import RealEtcd
    from palm.testbed.run import RealResult

SIMULATOR_ONLY = ("html", "guard", "shrink")


def run_on_real_processes(
    args: argparse.Namespace, scenarios: Mapping[str, Scenario], tasks: Sequence[SweepTask]
) -> int:
    """Run the scenarios on real processes, one after another, and return the exit code for the worst result.

    Raises ScenarioError if an option is not supported on real processes.
    """
    from palm.cli.simulate.sweep import worst_exit_code
    from palm.testbed.run import run_real

    for option in SIMULATOR_ONLY:
        if getattr(args, option):
            raise ScenarioError(f"--{option} works only in the simulator: omit it, or use --world sim")
    if args.trace and (args.compare or len(tasks) > 1):
        raise ScenarioError("--trace can record only one real run: give one file and one seed, without --compare")
    if args.trace:
        Path(args.trace).write_bytes(b"")  # truncate the file, because the processes of the run append to it
    _warn_of_real_addresses(scenarios.values())
    codes = []
    for task in tasks:
        scenario = scenarios[task.path]
        if args.compare:
            codes.append(_compare(args, scenario, task))
        else:
            result = run_real(
                scenario, task.path, task.seed, scale=args.scale, make_etcd=_etcd_factory(args), record=args.trace or ""
            )
            if args.json:
                print(json.dumps(_as_json(result)), flush=True)
            else:
                _show(result, task.path, args.scale)
            codes.append(result.verdict.exit_code)
        if codes[-1] == 1 and not args.keep_going:
            break
    return worst_exit_code(codes)


def _warn_of_real_addresses(scenarios: Iterable[Scenario]) -> None:
    """Print each warning once, before anything starts, however many files and seeds there are."""
    from palm.testbed.capabilities import real_address_warnings, unsupported_parts

    running = [scenario for scenario in scenarios if not unsupported_parts(scenario)]
    for warning in dict.fromkeys(warning for scenario in running for warning in real_address_warnings(scenario)):
        print_notice("simulate", warning)


def _etcd_factory(args: argparse.Namespace) -> Callable[[Path, int], RealEtcd]:
    from palm.testbed.containers import etcd_in_containers
    from palm.testbed.etcd import local_etcd

    return (lambda folder, count: etcd_in_containers(count)) if args.etcd == "containers" else local_etcd


def _compare(args: argparse.Namespace, scenario: Scenario, task: SweepTask) -> int:
    """Run the scenario in the simulator and on real processes, and return the exit code for the worse of the two
    results.
    """
    from palm.cli.simulate.sweep import worst_exit_code
    from palm.cli.simulate.verdict import print_notes, print_warning
    from palm.scenario.run.simulation import run
    from palm.testbed.compare import checks_side_by_side, measurements
    from palm.testbed.run import run_real
    from palm.testbed.scale import expand_chaos, scaled

    scaled_scenario = scaled(expand_chaos(scenario, task.seed), args.scale)
    sim = run(scaled_scenario, task.seed)
    real = run_real(scenario, task.path, task.seed, scale=args.scale, make_etcd=_etcd_factory(args))
    checks = checks_side_by_side(sim.checks, real.checks) if not real.unsupported else []
    pairs = list(measurements(scaled_scenario, sim.history, real.history)) if not real.unsupported else []
    if args.json:
        print(json.dumps(_comparison_as_json(real, sim, checks, pairs)), flush=True)
        return worst_exit_code([sim.verdict.exit_code, real.verdict.exit_code])
    print_text(f"palm simulate {task.path} --seed {task.seed} --compare{_scale_option(args.scale)}")
    print_text(f"{scenario.name}, seed {task.seed}: simulated {sim.verdict.value}, real {real.verdict.value}")
    for world, warning in (("in the simulator", sim.total_failure), ("on real processes", real.total_failure)):
        if warning:
            print_warning(f"{world}, {warning}")
    print_notes(_notes_of_both(sim, real))
    if real.unsupported:
        _show_omissions(real)
        return worst_exit_code([sim.verdict.exit_code, real.verdict.exit_code])
    width = max(len(check) for check, _, _ in checks)
    for check, sim_check, real_check in checks:
        label = "same" if sim_check.verdict is real_check.verdict else "DIFFERS"
        print_text(f"  {label:>7}  {check:<{width}}  {sim_check.verdict.value:<12}  {real_check.verdict.value}")
        for world, result in (("simulated", sim_check), ("real", real_check)):
            print_text(f"  {'':>7}  {'':<{width}}  {world}: {result.why}")
    width = max(len(pair.name) for pair in pairs)
    print_text(f"{'':<{width}}  {'simulated':>12}  {'real':>12}  simulator is off by")
    for pair in pairs:
        relative_error = "" if pair.relative_error is None else f"{pair.relative_error:+.0%}"
        simulated, measured = _format_measurement(pair.sim, pair.unit), _format_measurement(pair.real, pair.unit)
        print_text(f"{pair.name:<{width}}  {simulated:>12}  {measured:>12}  {relative_error}")
    _show_omissions(real)
    print_text(f"repeats {describe_repeats(sim.repeated)} in the simulator, and {real.repeated} on real processes")
    print_text(f"time    simulated in {sim.wall_s:.1f} s, real in {real.wall_s:.1f} s")
    return worst_exit_code([sim.verdict.exit_code, real.verdict.exit_code])


def _notes_of_both(sim: Result, real: RealResult) -> list[str]:
    notes = [note if note in real.notes else f"in the simulator, {note}" for note in sim.notes]
    return notes + [f"on real processes, {note}" for note in real.notes if note not in sim.notes]


def _show(result: RealResult, path: str, scale: float) -> None:
    from palm.cli.simulate.verdict import print_checks, print_notes, print_warning

    print_text(f"palm simulate {path} --seed {result.seed} --world real{_scale_option(scale)}")
    print_checks(result.verdict, f"{result.scenario} on real processes, seed {result.seed}", result.checks)
    print_warning(result.total_failure)
    print_notes(result.notes)
    _show_omissions(result)
    if result.unsupported:
        return
    print_text(f"repeats {describe_repeats(result.repeated)}")
    print_text(f"ledger  {result.ledger}")
    print_text(
        f"time    {result.history.end_ns / 1e9:.3f} s on real processes, {result.wall_s:.2f} s including startup"
    )


def _show_omissions(result: RealResult) -> None:
    """Print the parts of the scenario that were not performed on real processes.

    A scenario with unsupported steps is not run at all, because skipping the steps would change what it tests.
    """
    for label, steps in (
        ("not supported on real processes", result.unsupported),
        ("skipped", result.skipped),
        ("refused", result.refused),
    ):
        for step in steps:
            print_text(f"{label}  {step}")


def _as_json(result: RealResult) -> dict[str, Any]:
    return {
        "scenario": result.scenario,
        "world": "real",
        "seed": result.seed,
        "verdict": result.verdict.value,
        "checks": [{"check": check.check, "verdict": check.verdict.value, "why": check.why} for check in result.checks],
        "impossible": list(result.unsupported),
        "skipped": list(result.skipped),
        "refused": list(result.refused),
        "wall_s": round(result.wall_s, 3),
        "ledger": result.ledger._asdict(),
        "repeated": result.repeated,
        **({"notes": list(result.notes)} if result.notes else {}),
    }


def _comparison_as_json(
    real: RealResult, sim: Result, checks: Sequence[Any], pairs: Sequence[Measurement]
) -> dict[str, Any]:
    return {
        **_as_json(real),
        "simulated": {
            "verdict": sim.verdict.value,
            "checks": {check: sim_check.verdict.value for check, sim_check, _ in checks},
            "verdicts": [sim_check.verdict.value for _, sim_check, _ in checks],
            "repeated": sim.repeated,
            **({"notes": list(sim.notes)} if sim.notes else {}),
        },
        "figures": [
            {"what": pair.name, "unit": pair.unit, "sim": pair.sim, "real": pair.real, "off": pair.relative_error}
            for pair in pairs
        ],
    }


def _format_measurement(value: float | None, unit: str) -> str:
    if value is None:
        return "-"
    return f"{value:.3f} ms" if unit == "ms" else f"{value:.0f} {unit}"


def _scale_option(scale: float) -> str:
    return "" if scale == 1 else f" --scale {scale:g}"
