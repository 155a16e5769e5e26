"""`palm simulate --explore`: injects a fault at each line that writes or sends something, and reports the results."""

from __future__ import annotations

import json
import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import indent
from typing import Any

from palm.cli.output import print_text
from palm.cli.simulate.explore_search import FaultSearch
from palm.cli.simulate.explore_titles import NOUNS, describe_line, describe_location, title_of, why_untried
from palm.cli.simulate.shrink import display_path, save_random_faults
from palm.cli.simulate.sweep import worst_exit_code
from palm.cli.simulate.verdict import as_json, print_checks, print_notes, print_result, print_warning
from palm.lab.faults.excuses import FailedMessage
from palm.lab.faults.kinds import DEFAULT_KINDS, FaultKind
from palm.lab.faults.plan import MAX_PROGRAM_KILLS
from palm.lab.faults.runs import Outcome, account_of, trace_without_fault
from palm.lab.kill_search import plan_kills
from palm.lab.sweep import SweepTask
from palm.lab.write_log import Location
from palm.scenario.checks.verdict import MAX_EXAMPLES, Verdict
from palm.scenario.scenario import Scenario

_VERDICTS = {verdict.exit_code: verdict for verdict in Verdict}
_NOTHING_TO_TRY = {
    FaultKind.KILL: "no server made a lasting write or sent anything",
    FaultKind.KILL_PROGRAM: "no program made a lasting write or sent anything",
    FaultKind.DELAY: "no server or program made a write or a request",
    FaultKind.REFUSE: "no server made a request to a service",
}


def explore(
    scenarios: Mapping[str, Scenario],
    tasks: Sequence[SweepTask],
    *,
    jobs: int,
    keep_going: bool,
    json_output: bool,
    kinds: tuple[FaultKind, ...] = DEFAULT_KINDS,
) -> int:
    """Explore each scenario and seed, and return the worst exit code."""
    codes = []
    for task in tasks:
        search = FaultSearch(task, plan_kills(scenarios[task.path], task.seed), kinds)
        search.choose_faults(scenarios[task.path])
        search.run(jobs, keep_going=keep_going, quiet=json_output)
        if json_output:
            print(json.dumps(_as_json(search)), flush=True)
        else:
            _show(search)
        codes.append(search.exit_code)
        if not keep_going and (search.failures or search.plan.baseline.verdict is Verdict.BROKEN):
            break
    return worst_exit_code(codes)


def _show(search: FaultSearch) -> None:
    task, baseline = search.task, search.plan.baseline
    is_default = search.kinds == DEFAULT_KINDS
    if baseline.verdict is Verdict.BROKEN:
        print_result(baseline, task.path)
        save_random_faults(task.path, baseline)
        print_notes([f"no {'kill' if is_default else 'fault'} was tried, because the scenario fails as it is written"])
        return
    option = "" if is_default else f" --faults {','.join(kind.value for kind in search.kinds)}"
    print_text(f"palm simulate {shlex.quote(task.path)} --seed {task.seed} --explore{option}")
    if baseline.verdict is Verdict.INCONCLUSIVE:
        print_checks(baseline.verdict, "as it is written", baseline.checks)
    _show_outcomes(search)
    title = f"{baseline.scenario}, seed {task.seed}: {_summary(search)}"
    if verdict := _VERDICTS.get(search.exit_code):
        print_checks(verdict, title, baseline.checks if verdict is Verdict.HOLDS else ())
    else:
        print_text(f"FAILED  {title}")
    for kind, location, reason in search.missed:
        fault = f"{NOUNS[kind]} {'after' if kind.is_kill else 'of'} {describe_location(location)}"
        print_text(f"missed  the {fault} {'did not happen' if kind.is_kill else 'was not tested'}: {reason}")
    print_warning(baseline.total_failure)
    print_notes(_notes(search))


def _show_outcomes(search: FaultSearch) -> None:
    without_fault = trace_without_fault(search.failures[0]) if search.failures else None
    for outcome in search.outcomes:
        file = search.files.get(outcome.fault)
        is_inconclusive = outcome.is_tried and outcome.exit_code == Verdict.INCONCLUSIVE.exit_code
        if file is None and not is_inconclusive:
            continue
        is_repeat = outcome.fault.kind is FaultKind.KILL and outcome.broken == search.always_broken
        if file is not None and is_repeat and outcome is not search.failures[0]:
            print_text(f"also    {title_of(outcome)}")
        else:
            _show_checks(outcome)
            if file is not None and without_fault is not None and (account := account_of(outcome, without_fault)):
                print_text(f"\n{indent(account, '  ')}\n")
        print_text(f"step    {outcome.fault.step}")
        if file is not None:
            print_text(f"replay  palm simulate {shlex.quote(display_path(file))}")
        print()


def _show_checks(outcome: Outcome) -> None:
    if (result := outcome.result) is None:
        print_text(f"FAILED  {title_of(outcome)}\n  {outcome.error}")
    else:
        checks = [check for check in result.checks if check.verdict is not Verdict.HOLDS]
        print_checks(result.verdict, title_of(outcome), [check for check in checks if check not in outcome.excused])
        print_notes(result.notes)
    print_notes(_advice(outcome))
    for depth, line in enumerate(reversed(outcome.fault.location.place.callers) if outcome.has_happened else ()):
        print_text(f"{'from' if depth else 'line'}    {describe_line(line)}: {line.text}")


def _advice(outcome: Outcome) -> list[str]:
    if not outcome.broken or not outcome.has_happened:
        return []
    if outcome.fault.kind is FaultKind.KILL_PROGRAM:
        restart = "a killed program starts again from its first line"
        return [
            f"{restart}; if this one only drives the test and cannot be repeated, leave kill-program out of --faults"
        ]
    if outcome.has_failed_start:
        remedy = "they must allow for an instance that is down, or its start must retry the request"
        return [f"another instance was running, so your own checks count: unless this is a bug, {remedy}"]
    noun, advice = NOUNS[outcome.fault.kind], []
    if outcome.failed:
        advice += [f"the {noun} failed {_list_messages(outcome.failed)}", *_advice_on_passed_error(outcome)]
    if outcome.unexplained and any(target.check != "custom" for target in outcome.broken):
        advice.append(f"the {noun} does not directly explain the failure of {_list_messages(outcome.unexplained)}")
        advice.append(
            "if such errors are expected, for example until a lock expires, give the function `retries` or a longer "
            "wait, or use only a custom check that allows for them"
        )
    return advice


def _advice_on_passed_error(outcome: Outcome) -> list[str]:
    advice, checks = [], {target.check for target in outcome.broken}
    if outcome.has_failed_own_check:
        advice.append(
            "a correct server may pass such an error on, but your own checks are never excused: unless this is a bug, "
            "the check must allow for the messages that failed, or the function needs `retries`"
        )
    if "program" in checks:
        advice.append("a program is excused only if it raises that call's error unchanged, not an exception of its own")
    if "results" in checks:
        advice.append(
            "`results` may lack only what those messages return without the fault: "
            "if a result depends on earlier messages, as a counter does, use a custom check"
        )
    return advice


def _list_messages(messages: Sequence[FailedMessage]) -> str:
    shown = [f"message {sequence} of {caller} ({error})" for caller, sequence, error in messages[:MAX_EXAMPLES]]
    more = len(messages) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def _summary(search: FaultSearch) -> str:
    if not (search.faults or search.missed):
        reasons = " and ".join(_NOTHING_TO_TRY[kind] for kind in search.kinds)
        if len(search.kinds) > 1 and FaultKind.DELAY in search.kinds:  # its reason includes the others
            reasons = _NOTHING_TO_TRY[FaultKind.DELAY]
        return f"nothing to try, because {reasons} that `intercept` can reach"
    kinds = [kind for kind in search.kinds if search.tried_of(kind)] or search.kinds[:1]
    *others, last = (_counted(len(search.tried_of(kind)), NOUNS[kind]) for kind in kinds)
    faults = f"{', '.join(others)} and {last}" if others else last
    summary = f"tried {_counted(_count_lines(search.tried), 'line')} with {faults}"
    if search.failures:
        summary += f", of which {len(search.failures)} failed"
    if excused := [outcome for outcome in search.tried if outcome.excused and not outcome.broken]:
        checks = ", ".join(dict.fromkeys(check.check for outcome in excused for check in outcome.excused))
        summary += f"; in {_counted(len(excused), 'run')} the fault reached the caller, which excused {checks}"
    if void := [outcome for outcome in search.outcomes if outcome.why_void]:
        summary += f"; {_counted(len(void), 'other run')} proved nothing"
    if len(search.outcomes) < len(search.faults) or len(search.files) < len(search.failures):
        summary += "; use --keep-going for the others"
    return summary


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def _count_lines(outcomes: list[Outcome]) -> int:
    locations = [outcome.fault.location for outcome in outcomes]
    return len({location.place.callers[-1:] or location for location in locations})


def _notes(search: FaultSearch) -> list[str]:
    notes = list(search.plan.baseline.notes)
    seen = set(notes)
    for outcome in search.tried:
        passing_notes = () if outcome.result is None or outcome.exit_code else outcome.result.notes
        notes += [f"{title_of(outcome)}: {note}" for note in passing_notes if note not in seen]
        seen.update(passing_notes)
    if search.plan.unreachable:
        notes.append(f"not tried, because `intercept` cannot reach them: {', '.join(search.plan.unreachable)}")
    if search.always_broken:
        checks = ", ".join(map(str, search.always_broken))
        notes.append(f"every kill breaks the same check ({checks}): it may allow no crash at all")
    if not search.failures and search.plan.baseline.verdict is not Verdict.BROKEN:
        notes += _notes_on_untried(search)
    return notes


def _notes_on_untried(search: FaultSearch) -> list[str]:
    notes = []
    if left_out := [kind.value for kind in FaultKind if kind not in search.kinds]:
        notes.append(f"kinds of fault not tried: {', '.join(left_out)}; add --faults all")
    planned = {fault.kind for fault in search.faults} | {missed.kind for missed in search.unplanned}
    for kind in search.kinds if planned else ():  # otherwise the summary says it
        if kind not in planned:
            notes.append(f"{kind.value} was not tried, because {_NOTHING_TO_TRY[kind]} that `intercept` can reach")
    kills = Counter(outcome.fault.location.server for outcome in search.tried_of(FaultKind.KILL_PROGRAM))
    writes = search.plan.log.program_writes
    at_location = Counter(write.location for write in writes if write.has_changes)
    for program in dict.fromkeys(write.location.server for write in writes):
        most = max((count for location, count in at_location.items() if location.server == program), default=0)
        if not kills[program]:
            notes.append(f"the program {program} wrote and got no kill")
        elif most > MAX_PROGRAM_KILLS + 1:
            limit = f"only the first {MAX_PROGRAM_KILLS} and the last are sure of a kill"
            notes.append(f"the program {program} made {most} writes at one place, of which {limit}")
    return notes


def _as_json(search: FaultSearch) -> dict[str, Any]:
    verdict, notes = _VERDICTS.get(search.exit_code), _notes(search)
    kills = [outcome for outcome in search.outcomes if outcome.fault.kind is FaultKind.KILL]
    missed_kills = [missed for missed in search.missed if missed.kind is FaultKind.KILL]
    return {
        **as_json(search.plan.baseline),
        "verdict": "failed" if verdict is None else verdict.value,
        **({"notes": notes} if notes else {}),
        "lines": _count_lines(search.tried_of(FaultKind.KILL)),
        "kills": [_outcome_as_json(outcome, search.files.get(outcome.fault)) for outcome in kills],
        "missed": [_location_as_json(location) | {"why": reason} for _, location, reason in missed_kills],
        "unreachable": search.plan.unreachable,
        **({} if search.kinds == DEFAULT_KINDS else {"faults": _other_faults_as_json(search)}),
    }


def _other_faults_as_json(search: FaultSearch) -> list[dict[str, Any]]:
    faults: list[dict[str, Any]] = [
        {
            "fault": outcome.fault.kind.value,
            **_outcome_as_json(outcome, search.files.get(outcome.fault)),
            "excused": [check.check for check in outcome.excused],
            "failed_messages": [failed._asdict() for failed in outcome.failed],
            **({} if outcome.is_tried else {"why": why_untried(outcome)}),
            **({"verdict": Verdict.INCONCLUSIVE.value} if outcome.why_void else {}),
        }
        for outcome in search.outcomes
        if outcome.fault.kind is not FaultKind.KILL
    ]
    no_run: dict[str, Any] = {"step": None, "happened": False, "found": None, "verdict": None}
    no_run |= {"excused": [], "failed_messages": []}
    for kind, location, reason in search.unplanned:
        if kind is not FaultKind.KILL:
            faults.append({"fault": kind.value, **_location_as_json(location), **no_run, "why": reason})
    return faults


def _outcome_as_json(outcome: Outcome, file: Path | None) -> dict[str, Any]:
    return {
        **_location_as_json(outcome.fault.location),
        "step": outcome.fault.step,
        "happened": outcome.has_happened,
        "found": None if file is None else str(file),
        **({"verdict": "failed", "error": outcome.error} if outcome.result is None else as_json(outcome.result)),
    }


def _location_as_json(location: Location) -> dict[str, Any]:
    lines = [describe_line(line) for line in reversed(location.place.callers)]
    return {
        "line": lines[0] if lines else None,
        "callers": lines[1:],
        "server": location.server,
        "function": location.function or None,
        "effect": location.operation,
    }
