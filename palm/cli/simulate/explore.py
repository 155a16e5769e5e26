"""`palm simulate --explore`: injects a fault at each line that writes or sends something, and reports the results."""

from __future__ import annotations

import json
import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from textwrap import indent
from typing import Any

from palm.cli.output import print_text
from palm.cli.simulate.shrink import display_path, save_random_faults
from palm.cli.simulate.sweep import with_progress, worst_exit_code
from palm.cli.simulate.verdict import as_json, print_checks, print_notes, print_result, print_warning
from palm.lab.faults.excuses import FailedMessage, results_by_message
from palm.lab.faults.kinds import DEFAULT_KINDS, FaultKind
from palm.lab.faults.plan import MAX_PROGRAM_KILLS, Missed, plan_faults
from palm.lab.faults.runs import Outcome, account_of, save_failure, trace_without_fault, try_fault
from palm.lab.faults.step import Fault
from palm.lab.kill_search import Plan, plan_kills
from palm.lab.shrink import Target
from palm.lab.sweep import SweepTask, parallel_map
from palm.lab.write_log import Location
from palm.scenario.checks.verdict import MAX_EXAMPLES, Verdict
from palm.scenario.scenario import Scenario
from palm.sim.user_code.origin import SourceLine

_VERDICTS = {verdict.exit_code: verdict for verdict in Verdict}
_NOUNS = {
    FaultKind.KILL: "kill",
    FaultKind.KILL_PROGRAM: "program kill",
    FaultKind.DELAY: "delay",
    FaultKind.REFUSE: "refusal",
}
_PARTICIPLES = {
    FaultKind.KILL: "killed after",
    FaultKind.KILL_PROGRAM: "killed after",
    FaultKind.DELAY: "delayed at",
    FaultKind.REFUSE: "refused at",
}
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
        search = _Search(task, plan_kills(scenarios[task.path], task.seed), kinds)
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


@dataclass
class _Search:
    """The faults of one scenario and seed."""

    task: SweepTask
    plan: Plan
    kinds: tuple[FaultKind, ...]
    faults: list[Fault] = field(default_factory=list)
    unplanned: list[Missed] = field(default_factory=list)
    outcomes: list[Outcome] = field(default_factory=list)
    files: dict[Fault, Path] = field(default_factory=dict)
    """The saved scenarios of the failures to report."""

    def choose_faults(self, scenario: Scenario) -> None:
        if self.plan.baseline.verdict is Verdict.BROKEN:
            return
        self.faults, self.unplanned = plan_faults(scenario, self.plan.log, self.kinds)
        if FaultKind.KILL in self.kinds:
            self.faults[:0] = self.plan.kills
            self.unplanned[:0] = [Missed(FaultKind.KILL, *missed) for missed in self.plan.missed]

    def run(self, jobs: int, *, keep_going: bool, quiet: bool) -> None:
        faults, count = self.faults, Counter[int]()
        usual = None if self.kinds == DEFAULT_KINDS else results_by_message(self.plan.baseline.history)
        runs = parallel_map(partial(try_fault, self.task, usual=usual), faults, min(jobs, len(faults)))
        with closing(runs), closing(with_progress(runs, len(faults), count, quiet=quiet)) as outcomes:
            for outcome in outcomes:
                count[0 if outcome.why_void else outcome.exit_code] += 1
                self.outcomes.append(outcome)
                if self.failures and not keep_going and not self._needs_next_kill():
                    break
        for failure in self.failures if keep_going else self.failures[:1]:
            subject = "program" if failure.fault.location.server in self.plan.baseline.history.programs else "server"
            self.files[failure.fault] = save_failure(failure, f"The {subject} is {_title(failure)}.")

    @property
    def failures(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.broken]

    @property
    def tried(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.is_tried]

    def tried_of(self, kind: FaultKind) -> list[Outcome]:
        return [outcome for outcome in self.tried if outcome.fault.kind is kind]

    @property
    def missed(self) -> list[Missed]:
        untried = [outcome for outcome in self.outcomes if not outcome.is_tried]
        missed = [Missed(outcome.fault.kind, outcome.fault.location, _why_untried(outcome)) for outcome in untried]
        return [*self.unplanned, *missed]

    @property
    def always_broken(self) -> list[Target]:
        return self._common_failures() if len(self.tried_of(FaultKind.KILL)) > 1 else []

    @property
    def exit_code(self) -> int:
        codes = [outcome.exit_code for outcome in (*self.tried, *self.failures)]
        return worst_exit_code([self.plan.baseline.verdict.exit_code, *(codes or [Verdict.INCONCLUSIVE.exit_code])])

    def _needs_next_kill(self) -> bool:
        """Until a check has survived some kill, its failure may have nothing to do with the line."""
        left = self.faults[len(self.outcomes) :]
        return bool(left) and left[0].kind is FaultKind.KILL and bool(self._common_failures())

    def _common_failures(self) -> list[Target]:
        tried = self.tried_of(FaultKind.KILL)
        candidates = tried[0].broken if tried else []
        return [target for target in candidates if all(target in outcome.broken for outcome in tried)]


def _show(search: _Search) -> None:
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
        fault = f"{_NOUNS[kind]} {'after' if kind.is_kill else 'of'} {_describe(location)}"
        print_text(f"missed  the {fault} {'did not happen' if kind.is_kill else 'was not tested'}: {reason}")
    print_warning(baseline.total_failure)
    print_warning(baseline.private_variables)
    print_notes(_notes(search))


def _show_outcomes(search: _Search) -> None:
    without_fault = trace_without_fault(search.failures[0]) if search.failures else None
    for outcome in search.outcomes:
        file = search.files.get(outcome.fault)
        is_inconclusive = outcome.is_tried and outcome.exit_code == Verdict.INCONCLUSIVE.exit_code
        if file is None and not is_inconclusive:
            continue
        is_repeat = outcome.fault.kind is FaultKind.KILL and outcome.broken == search.always_broken
        if file is not None and is_repeat and outcome is not search.failures[0]:
            print_text(f"also    {_title(outcome)}")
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
        print_text(f"FAILED  {_title(outcome)}\n  {outcome.error}")
    else:
        checks = [check for check in result.checks if check.verdict is not Verdict.HOLDS]
        print_checks(result.verdict, _title(outcome), [check for check in checks if check not in outcome.excused])
        print_notes(result.notes)
    print_notes(_advice(outcome))
    for depth, line in enumerate(reversed(outcome.fault.location.place.callers) if outcome.has_happened else ()):
        print_text(f"{'from' if depth else 'line'}    {_position(line)}: {line.text}")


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
    noun, advice = _NOUNS[outcome.fault.kind], []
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


def _summary(search: _Search) -> str:
    if not (search.faults or search.missed):
        reasons = " and ".join(_NOTHING_TO_TRY[kind] for kind in search.kinds)
        if len(search.kinds) > 1 and FaultKind.DELAY in search.kinds:  # its reason includes the others
            reasons = _NOTHING_TO_TRY[FaultKind.DELAY]
        return f"nothing to try, because {reasons} that `intercept` can reach"
    kinds = [kind for kind in search.kinds if search.tried_of(kind)] or search.kinds[:1]
    *others, last = (_counted(len(search.tried_of(kind)), _NOUNS[kind]) for kind in kinds)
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


def _notes(search: _Search) -> list[str]:
    notes = list(search.plan.baseline.notes)
    seen = set(notes)
    for outcome in search.tried:
        passing_notes = () if outcome.result is None or outcome.exit_code else outcome.result.notes
        notes += [f"{_title(outcome)}: {note}" for note in passing_notes if note not in seen]
        seen.update(passing_notes)
    if search.plan.unreachable:
        notes.append(f"not tried, because `intercept` cannot reach them: {', '.join(search.plan.unreachable)}")
    if search.always_broken:
        checks = ", ".join(map(str, search.always_broken))
        notes.append(f"every kill breaks the same check ({checks}): it may allow no crash at all")
    if not search.failures and search.plan.baseline.verdict is not Verdict.BROKEN:
        notes += _notes_on_untried(search)
    return notes


def _notes_on_untried(search: _Search) -> list[str]:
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


def _why_untried(outcome: Outcome) -> str:
    diverged = f"the run differed before the {_NOUNS[outcome.fault.kind]}; look for nondeterminism with --guard"
    return outcome.why_void or diverged


def _title(outcome: Outcome) -> str:
    kind, location = outcome.fault.kind, _describe(outcome.fault.location)
    if not outcome.has_happened:
        return f"given a {_NOUNS[kind]} that missed {location}"
    return f"{_PARTICIPLES[kind]} {location}"


def _describe(location: Location) -> str:
    line = f"at {_position(location.place.callers[-1])}" if location.place.callers else "by a library"
    function = f"{location.server}.{location.function}" if location.function else location.server
    return f"{location.operation} {line} in {function}"


def _position(line: SourceLine) -> str:
    return f"{display_path(Path(line.file))}:{line.line}"


def _as_json(search: _Search) -> dict[str, Any]:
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


def _other_faults_as_json(search: _Search) -> list[dict[str, Any]]:
    faults: list[dict[str, Any]] = [
        {
            "fault": outcome.fault.kind.value,
            **_outcome_as_json(outcome, search.files.get(outcome.fault)),
            "excused": [check.check for check in outcome.excused],
            "failed_messages": [failed._asdict() for failed in outcome.failed],
            **({} if outcome.is_tried else {"why": _why_untried(outcome)}),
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
    lines = [_position(line) for line in reversed(location.place.callers)]
    return {
        "line": lines[0] if lines else None,
        "callers": lines[1:],
        "server": location.server,
        "function": location.function or None,
        "effect": location.operation,
    }
