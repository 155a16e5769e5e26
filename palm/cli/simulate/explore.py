"""`palm simulate --explore`: injects a fault at each line that writes or sends something, and reports the results."""

from __future__ import annotations

import json
import shlex
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from textwrap import indent
from typing import Any

from palm.cli.output import print_text
from palm.cli.simulate.explore_search import FaultSearch, describe_line, describe_location, title_of, why_untried
from palm.cli.simulate.shrink import display_path, save_random_faults
from palm.cli.simulate.sweep import worst_exit_code
from palm.cli.simulate.verdict import as_json, print_checks, print_notes, print_result, print_warning
from palm.lab.faults.excuses import FailedMessage
from palm.lab.faults.runs import Outcome
from palm.lab.faults.step import Fault, noun_of
from palm.lab.sweep import SweepTask
from palm.scenario.checks.verdict import MAX_EXAMPLES, Verdict
from palm.scenario.scenario import Scenario
from palm.search.faults import SCENARIO_FAULTS
from palm.search.planner import MAX_CLIENT_KILLS

_VERDICTS = {verdict.exit_code: verdict for verdict in Verdict}
_NOTHING_TO_TRY = {
    "kill": "no server made a lasting write or sent anything",
    "kill-program": "no program made a lasting write or sent anything",
    "delay": "no server or program made a write or a request",
    "refuse": "no server made a request to a service",
    "lose-reply": "no server made a request or a call",
}


def explore(
    scenarios: Mapping[str, Scenario],
    tasks: Sequence[SweepTask],
    *,
    jobs: int,
    keep_going: bool,
    json_output: bool,
    kinds: Collection[str] | None = None,
) -> int:
    """Explore each scenario and seed, and return the worst exit code."""
    codes = []
    for task in tasks:
        search = FaultSearch(task, scenarios[task.path], kinds)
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
    if baseline.verdict is Verdict.BROKEN:
        print_result(baseline, task.path)
        save_random_faults(task.path, baseline)
        print_notes(["no fault was tried, because the scenario fails as it is written"])
        return
    option = f" --faults {','.join(search.kinds)}" if search.kinds else ""
    print_text(f"palm simulate {shlex.quote(task.path)} --seed {task.seed} --explore{option}")
    if baseline.verdict is Verdict.INCONCLUSIVE:
        print_checks(baseline.verdict, "as it is written", baseline.checks)
    _show_outcomes(search)
    title = f"{baseline.scenario}, seed {task.seed}: {_summary(search)}"
    if verdict := _VERDICTS.get(search.exit_code):
        print_checks(verdict, title, baseline.checks if verdict is Verdict.HOLDS else ())
    else:
        print_text(f"FAILED  {title}")
    if search.why_blind and not search.failures:
        print_text(f"blind   {search.why_blind}")
    for outcome in search.missed:
        fault = f"{noun_of(outcome.fault.kind)} of {describe_location(outcome.fault)}"
        print_text(f"missed  the {fault} was not tested: {why_untried(outcome)}")
    print_warning(baseline.total_failure)
    print_notes(_notes(search))


def _show_outcomes(search: FaultSearch) -> None:
    for outcome in search.outcomes:
        file = search.files.get(outcome.fault)
        is_inconclusive = outcome.is_tried and outcome.exit_code == Verdict.INCONCLUSIVE.exit_code
        if file is None and not is_inconclusive:
            continue
        is_repeat = outcome.fault.kind == "kill" and outcome.broken == search.always_broken
        if file is not None and is_repeat and outcome is not search.failures[0]:
            print_text(f"also    {title_of(outcome)}")
        else:
            _show_checks(outcome)
            if file is not None and (account := search.trials.account_of(outcome, search.plan.tracing.timeline)):
                print_text(f"\n{indent(account, '  ')}\n")
        print_text(f"step    {outcome.fault.step}")
        if file is not None:
            print_text(f"replay  palm simulate {shlex.quote(display_path(file))}")
        print()


def _show_checks(outcome: Outcome) -> None:
    if (result := outcome.result) is None:
        print_text(f"FAILED  {title_of(outcome)}\n  {outcome.error}")
    else:
        print_checks(result.verdict, title_of(outcome), outcome.not_holding)
        print_notes(result.notes)
    print_notes(_advice(outcome))
    for depth, line in enumerate(reversed(outcome.fault.place.callers) if outcome.has_happened else ()):
        print_text(f"{'from' if depth else 'line'}    {describe_line(line)}: {line.text}")


def _advice(outcome: Outcome) -> list[str]:
    if not outcome.broken or not outcome.has_happened:
        return []
    if outcome.fault.kind == "kill-program":
        restart = "a killed program starts again from its first line"
        return [f"{restart}; if this one cannot be repeated, leave kill-program out of --faults"]
    noun, advice, checks = noun_of(outcome.fault.kind), [], {target.check for target in outcome.broken}
    if outcome.resent:
        advice.append(f"the {noun} failed {_list_messages(outcome.resent)}, so it was sent again with the same id")
    if outcome.failed:
        advice.append(f"the {noun} failed {_list_messages(outcome.failed)}")
    if outcome.fault.only_checks is not None:
        advice.append(
            "this check passes if the message fails before its first write, so it allows for failures, but this one "
            "has left something behind: undo that, give the function `retries`, or let the check accept it"
        )
    elif outcome.failed and (outcome.result is None or not checks.isdisjoint(("custom", "program"))):
        advice.append(
            "an application error and an `at_most_once` message are not sent again: unless this is a bug, your check "
            "or program must allow for the messages that failed"
        )
    if outcome.fault.kind == "lose-reply":
        advice.append("the request was executed, although its caller got an error or a timeout")
    if outcome.failed and "results" in checks:
        advice.append(
            "`results` may lack only what those messages return without the fault: "
            "if a result depends on earlier messages, as a counter does, use a custom check"
        )
    if outcome.unexplained and checks != {"custom"}:
        advice.append(f"the {noun} does not directly explain the failure of {_list_messages(outcome.unexplained)}")
        advice.append(
            "if such errors are expected, for example until a lock expires, give the function `retries` or a longer "
            "wait, or use only a custom check that allows for them"
        )
    return advice


def _list_messages(messages: Sequence[FailedMessage]) -> str:
    shown = [f"message {sequence} of {caller} ({error})" for caller, sequence, error in messages[:MAX_EXAMPLES]]
    more = len(messages) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def _summary(search: FaultSearch) -> str:
    if not search.plan.faults:
        kinds = ["delay"] if not search.kinds or "delay" in search.kinds else search.kinds  # this includes the others
        return f"nothing to try, because {' and '.join(_NOTHING_TO_TRY[kind] for kind in kinds)}"
    kinds = [kind for kind in SCENARIO_FAULTS if search.tried_of(kind)] or [search.plan.faults[0].kind]
    *others, last = (_counted(len(search.tried_of(kind)), noun_of(kind)) for kind in kinds)
    faults = f"{', '.join(others)} and {last}" if others else last
    summary = f"tried {_counted(_count_lines(search.tried), 'line')} with {faults}"
    if search.failures:
        summary += f", of which {len(search.failures)} failed"
    if resent := [outcome for outcome in search.tried if outcome.resent]:
        summary += f"; in {_counted(len(resent), 'run')} a failed message was sent again"
    if excused := [outcome for outcome in search.tried if outcome.excused and not outcome.broken]:
        checks = ", ".join(dict.fromkeys(check.check for outcome in excused for check in outcome.excused))
        summary += f"; in {_counted(len(excused), 'run')} the fault excused {checks}"
    if void := [outcome for outcome in search.outcomes if outcome.why_void]:
        summary += f"; {_counted(len(void), 'other run')} proved nothing"
    if not search.is_complete or len(search.files) < len(search.failures):
        summary += "; use --keep-going for the others"
    return summary


def _counted(count: int, noun: str) -> str:
    plural = noun.removesuffix("y") + "ies" if noun.endswith("ly") else f"{noun}s"
    return f"{count} {noun if count == 1 else plural}"


def _count_lines(outcomes: list[Outcome]) -> int:
    return len({outcome.fault.place.callers[-1:] or outcome.fault.aim.place for outcome in outcomes})


def _notes(search: FaultSearch) -> list[str]:
    notes = list(search.plan.baseline.notes)
    seen = set(notes)
    for outcome in search.tried:
        passing_notes = () if outcome.result is None or outcome.exit_code else outcome.result.notes
        notes += [f"{title_of(outcome)}: {note}" for note in passing_notes if note not in seen]
        seen.update(passing_notes)
    if search.always_broken:
        checks = ", ".join(map(str, search.always_broken))
        notes.append(f"every kill breaks the same check ({checks}): it may allow no crash at all")
    if not search.failures and search.plan.baseline.verdict is not Verdict.BROKEN:
        notes += _notes_on_untried(search)
    return notes


def _notes_on_untried(search: FaultSearch) -> list[str]:
    notes, planned = [], {fault.kind for fault in search.plan.faults}
    if search.kinds and (left_out := [kind for kind in SCENARIO_FAULTS if kind not in search.kinds]):
        notes.append(f"kinds of fault not tried: {', '.join(left_out)}")
    for kind in search.kinds or () if planned else ():  # otherwise the summary says it
        if kind not in planned:
            notes.append(f"{kind} was not tried, because {_NOTHING_TO_TRY[kind]}")
    notes += [f"the program {program} wrote and got no kill; --faults all kills it" for program in search.plan.spared]
    kills = Counter((one.fault.server, one.fault.aim) for one in search.tried_of("kill-program"))
    for program in dict.fromkeys(program for (program, _), count in kills.items() if count > MAX_CLIENT_KILLS):
        notes.append(f"at one place in {program}, only the first {MAX_CLIENT_KILLS} writes and the last got a kill")
    return notes


def _as_json(search: FaultSearch) -> dict[str, Any]:
    verdict, notes = _VERDICTS.get(search.exit_code), _notes(search)
    kills = [outcome for outcome in search.outcomes if outcome.fault.kind == "kill"]
    missed_kills = [outcome for outcome in search.missed if outcome.fault.kind == "kill"]
    return {
        **as_json(search.plan.baseline),
        "verdict": "failed" if verdict is None else verdict.value,
        **({"notes": notes} if notes else {}),
        **({"blind": search.why_blind} if search.why_blind else {}),
        "lines": _count_lines(search.tried_of("kill")),
        "kills": [_outcome_as_json(outcome, search.files.get(outcome.fault)) for outcome in kills],
        "missed": [_location_as_json(outcome.fault) | {"why": why_untried(outcome)} for outcome in missed_kills],
        "unreachable": [spot.text for spot in search.plan.blind_spots],
        "faults": [_other_fault_as_json(one, search) for one in search.outcomes if one.fault.kind != "kill"],
    }


def _other_fault_as_json(outcome: Outcome, search: FaultSearch) -> dict[str, Any]:
    return {
        "fault": outcome.fault.kind,
        **_outcome_as_json(outcome, search.files.get(outcome.fault)),
        "excused": [check.check for check in outcome.excused],
        "failed_messages": [failed._asdict() for failed in (*outcome.resent, *outcome.failed)],
        **({} if outcome.is_tried else {"why": why_untried(outcome)}),
        **({"verdict": Verdict.INCONCLUSIVE.value} if outcome.why_void else {}),
    }


def _outcome_as_json(outcome: Outcome, file: Path | None) -> dict[str, Any]:
    return {
        **_location_as_json(outcome.fault),
        "step": outcome.fault.step,
        "happened": outcome.has_happened,
        "found": None if file is None else str(file),
        **({"verdict": "failed", "error": outcome.error} if outcome.result is None else as_json(outcome.result)),
    }


def _location_as_json(fault: Fault) -> dict[str, Any]:
    lines = [describe_line(line) for line in reversed(fault.place.callers)]
    return {
        "line": lines[0] if lines else None,
        "callers": lines[1:],
        "server": fault.server,
        "function": fault.function or None,
        "effect": fault.operation,
    }
