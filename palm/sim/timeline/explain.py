"""Explains a simulated test run, for example by reporting messages that ran twice and function calls that overlapped.

The explanation lists events that often cause test failures, with the user's source lines. The simulator cannot tell
which of the listed events actually made the test's assertion fail. Names and values in the explanation are enclosed in
backticks, which the HTML report renders as code.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, groupby, islice
from typing import TypeVar

from palm.sim.kernel import FOREVER, NANOSECONDS
from palm.sim.timeline.columns import assignments_of
from palm.sim.timeline.journal_operations import with_folded_sql
from palm.sim.timeline.model import AWAIT, EVENT, SEND, STORE_NOT_READY, Execution, Step, Timeline
from palm.sim.timeline.races import Race, plausible_races
from palm.sim.timeline.targets import key_of, targets_of
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import short_name

MAX_LISTED_FAULTS = 6
MAX_LISTED_WAITS = 3
MAX_LISTED_REPEATS = 3
MAX_LISTED_COLUMNS = 8
MAX_TEXT_ROWS = 40
MAX_ROWS_AFTER_FAULT = 24
MAX_CODE_CHARACTERS = 70
MAX_VALUE_CHARACTERS = 40
MAX_COMPARED_EXECUTIONS = 200
"""The maximum number of function calls that are searched for race conditions. The calls closest to the injected fault
are searched first. The number of calls is limited because the search for races takes quadratic time.
"""

_OVERWRITING = ("store.put", "SET", "HSET", "PUT", "UPDATE", "REPLACE")
_DEADLOCK = "error: deadlock detected"
_NEEDS_NO_FAULT = "This race needs no fault: ordinary timing can cause it, and explore only changed the timing."

Item = TypeVar("Item")
Fact = tuple[str, Sequence[Execution]]
"""One sentence of an explanation, paired with the function calls that the sentence describes."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """The summary of a test run, and the function calls that the summary mentions."""

    timeline: Timeline
    summary: list[str]
    involved: set[Execution]
    race: Race | None

    def steps(self) -> list[Step]:
        """Return the timeline's entries in order, without those that would only clutter the report."""
        return [step for step in with_folded_sql(self.timeline.steps) if _is_shown(step)]

    def as_text(self) -> str:
        steps = self.steps()
        if len(steps) > MAX_TEXT_ROWS // 2 and self.involved:
            has_own_fault = any(step.is_fault and step.execution is None for step in steps)
            steps = [
                step
                for step in steps
                if step.kind == EVENT or step.execution in self.involved or (has_own_fault and step.execution is None)
            ]
        return "\n".join([*self.summary, *([""] if self.summary else []), *_table(steps)])

    def as_text_from(self, first: Step) -> str:
        """Like `as_text`, but with only a short table of the steps from `first` on."""
        steps = _without_polling([step for step in self.steps() if step.index >= first.index])
        shown = sorted(steps, key=lambda step: self._distance(step, first))[:MAX_ROWS_AFTER_FAULT]
        rest = [f"({len(steps) - len(shown)} other steps are left out)"] if len(shown) < len(steps) else []
        return "\n".join([*self.summary, "", *_table(sorted(shown, key=lambda step: step.index)), *rest])

    def _distance(self, step: Step, faulted: Step) -> int:
        """Rank a step by how much it has to do with the one that got the fault. Lower ranks are shown first."""
        call, faulted_call = step.execution, faulted.execution
        if step is faulted or step.kind == EVENT:
            return 0
        if call is None:  # a hook or a background thread often does the recovery
            return 4 if step.source is None else 2 if step.instance == faulted.instance else 3
        if faulted_call is not None and call.payload == faulted_call.payload:
            return 1
        if self.race is not None and call in (self.race.call, self.race.other):
            return 1
        return 3 if call in self.involved else 4


def explain(timeline: Timeline, reference: Timeline | None = None, *, is_only_delayed: bool = False) -> Explanation:
    """Build the explanation of a test run from its timeline. `reference` is the timeline of the same test without
    faults, and `is_only_delayed` says that every injected fault was a delay.
    """
    faults = [step for step in timeline.steps if step.is_fault]
    faulted = [step.execution for step in faults if step.execution is not None]
    executions = _nearest_first(timeline.executions, faulted)
    facts: list[Fact] = []
    reference_calls = reference.executions if reference is not None and faults else []
    facts += islice(_repeats(executions, reference_calls), MAX_LISTED_REPEATS)
    facts += islice(_background_repeats(timeline, reference), 1)
    plausible = plausible_races(executions[:MAX_COMPARED_EXECUTIONS], uses_locks=True)
    race = plausible[0] if plausible else None
    races = _describe_races(plausible) or [*islice(_interleavings(executions[:MAX_COMPARED_EXECUTIONS]), 1)]
    facts += races
    for found in (
        _mixed_versions(timeline.steps),
        _changed_results(faulted, reference_calls),
        _disagreements([] if timeline.has_model else timeline.executions),
        _regrouped(timeline.executions),
        _failures(executions),
    ):
        facts += islice(found, 1)
    deadlock = _deadlock(timeline.steps)
    if not deadlock:
        facts += _lock_waits(timeline.steps, faults)
    # Messages overtake each other in most runs. Report it only if one overwrote the other, or if nothing else happened.
    overtaken = _overtaken(executions[:MAX_COMPARED_EXECUTIONS])
    facts += islice((fact for fact in overtaken if not facts or _overwrites(*fact[1])), 1)
    fault_sentences = [f"{step.description[0].upper()}{step.description[1:]}." for step in faults[:MAX_LISTED_FAULTS]]
    sentences = [sentence for sentence, _ in facts]
    involved = {*faulted, *(call for _, calls in (*deadlock, *facts) for call in calls)}
    if race is None:  # the data may be shared in a way that the simulator cannot see
        involved.update(other for call in faulted for other in executions if _ran_during(other, call))
    lead = [sentence for sentence, _ in deadlock]
    if (races or deadlock) and is_only_delayed:
        return Explanation(timeline, [*lead, _NEEDS_NO_FAULT, *sentences, *fault_sentences], involved, race)
    return Explanation(timeline, [*lead, *fault_sentences, *sentences], involved, race)


def race_sentences(executions: Sequence[Execution], races: list[Race] | None = None) -> list[str]:
    """Describe a deadlock among web requests, if there was one, and then `races` or else the most plausible ones."""
    steps = sorted((step for call in executions for step in call.steps), key=lambda step: step.index)
    races = plausible_races(executions[:MAX_COMPARED_EXECUTIONS], uses_locks=True) if races is None else races
    return [sentence for sentence, _ in (*_deadlock(steps), *_describe_races(races))]


def all_steps(timeline: Timeline) -> list[str]:
    """Return the lines of a table of the timeline's steps, however long."""
    return _table([step for step in timeline.steps if _is_shown(step)], max_rows=len(timeline.steps))


def location(source: SourceLine | None) -> str:
    return "" if source is None else f"{short_name(source.file)}:{source.line}"


def cite(step: Step) -> str:
    """Format a timeline entry as its source location and code, such as ``outbox.py:33 (`session.commit()`)``."""
    line, site = step.cited_line, step.site
    if _is_passing_on(step):
        return "an `await` in a library"
    if site is not None and site.view is not None and not site.lines:
        method = f"`{site.view.name}.{site.view.method}`"
        return method if line is None else f"{location(line)} (the inherited {method})"
    if line is None:
        return f"`{step.description}`"
    return f"{location(line)} (`{_code_at(line) or step.description}`)"


def _code_at(source: SourceLine) -> str:
    code = source.text.partition("  #")[0]
    return code if len(code) <= MAX_CODE_CHARACTERS else f"{code[: MAX_CODE_CHARACTERS - 3]}..."


def describe(step: Step) -> str:
    """Describe a timeline entry and its outcome."""
    if step.kind == EVENT:
        return step.description
    if step.kind == AWAIT and step.cited_line is not None:
        return f"resumes in: {_code_at(step.cited_line)}"
    outcome = f" -> {step.outcome}" if step.outcome else ""
    is_cut_short = not step.is_done and step.execution is not None and step in step.execution.effects
    return step.description + (" (not finished)" if is_cut_short else outcome)


def reference_execution(execution: Execution, reference_calls: Iterable[Execution]) -> Execution | None:
    """Search `reference_calls` for the function call that has the same function and payload as `execution`.
    `reference_calls` holds the function calls of a run without faults.
    """
    same = [
        call for call in reference_calls if (call.function, call.payload) == (execution.function, execution.payload)
    ]
    return next((call for call in same if call.message == execution.message), same[0] if same else None)


# -- facts ------------------------------------------------------------------------------------------------------------


def _repeats(executions: list[Execution], reference_calls: list[Execution]) -> Iterator[Fact]:
    repeated = [runs for runs in _groups(executions, lambda call: call.message).values() if len(runs) > 1]
    for number, runs in enumerate(repeated, 1):
        runs.sort(key=lambda call: call.began_ns)
        first, last = runs[0], runs[-1]
        text = f"`{first.payload}` ran {_times_and_places(runs)}."
        done = {(step.source, step.kind) for step in _writes(first)}
        again = [step for step in _writes(last) if (step.source, step.kind) in done]
        done |= {(step.source, step.kind) for call in runs for step in _writes(call)}
        expected = reference_execution(first, reference_calls)
        skipped = [step for step in _writes(expected) if (step.source, step.kind) not in done] if expected else []
        if skipped and last.outcome == "returned":
            is_commit = skipped[0].description == "COMMIT"  # other commits may have happened
            missing = f"the commit of {cite(skipped[0])}" if is_commit else f"`{skipped[0].description}`"
            text += f" `{last.instance}` then returned early, so {missing} never happened."
        elif again:
            text += f" It executed {cite(again[0])} more than once."
        if number == MAX_LISTED_REPEATS and (others := len(repeated) - number):
            text += f" {others} other message{'s' * (others > 1)} also ran again."
        yield text, runs


def _background_repeats(timeline: Timeline, reference: Timeline | None) -> Iterator[Fact]:
    """Find a write that background threads or tasks performed more often than they do without faults."""
    expected = {} if reference is None else _background_writes(reference)
    for write, steps in _background_writes(timeline).items():
        if len(expected.get(write, ())) == 1 < len(steps):
            text = f"The background work at {cite(steps[0])} ran {_times_and_places(steps)}."
            yield f"{text} It repeated `{steps[0].description}`.", [step.execution for step in steps if step.execution]


def _background_writes(timeline: Timeline) -> dict[Hashable, list[Step]]:
    writes = [step for step in timeline.steps if step.is_in_background and step.writes and step.is_done and step.source]
    return _groups(writes, lambda step: (step.source, step.description))


def _times_and_places(runs: Sequence[Execution | Step]) -> str:
    times = "twice" if len(runs) == 2 else f"{len(runs)} times"
    return f"{times}: on {', then on '.join(f'`{run.instance}`' for run in runs[:4])}{', and so on' * (len(runs) > 4)}"


def _describe_races(races: list[Race]) -> list[Fact]:
    facts = list(map(_describe_race, races))
    return facts[:1] + [(f"Another possible race: {text}", calls) for text, calls in facts[1:]]


def cite_race(race: Race) -> tuple[str, str]:
    """Cite a race's read and its write. If one helper performs both, cite the lines that have called it."""
    if (apart := race.lines_apart()) is None:
        return cite(race.read), cite(race.write)
    read, write = (f"{location(line)} (`{_code_at(line)}`)" for line in apart)
    return read, write


def _describe_race(race: Race) -> Fact:
    read, write = cite_race(race)
    steps = f"read at {read} and wrote at {write}"
    if race.lines_apart():
        steps += f", both through {cite(race.read)}"
    if (view := _view_name(race.write) or _view_name(race.read)) and f"`{view}." not in steps:
        steps += f", in the view `{view}`"
    rival = race.lines()[2]
    place = f" at {location(rival)}" if rival else ""
    if (other_view := _view_name(race.rival)) and other_view != view:
        place += f", in the view `{other_view}`"
    text = f"{describe_call(race.call)} {steps}. In between, {describe_call(race.other)} did "
    text += f"`{race.rival.description}`{place}."
    return text + ("" if race.call.request is None else _compare_writes(race)), (race.call, race.other)


def _view_name(step: Step) -> str:
    return step.site.view.name if step.site is not None and step.site.view is not None else ""


def _compare_writes(race: Race) -> str:
    if race.is_cache_fill():
        return " Both stored the same value, which is harmless if this is a cache."
    if not any(mine.overlaps(theirs) for mine in targets_of(race.write) for theirs in targets_of(race.rival)):
        return ""
    mine, theirs = assignments_of(race.write), assignments_of(race.rival)
    changes = [
        f"`{column}` from `{_shorten(theirs[column])}` to `{_shorten(value)}`"
        for column, value in mine.items()
        if theirs.get(column, value) != value
    ]
    if len(changes) > MAX_LISTED_COLUMNS:
        changes[MAX_LISTED_COLUMNS:] = [f"and {len(changes) - MAX_LISTED_COLUMNS} more"]
    return f" The later write changes {', '.join(changes)}." if changes else ""


def _shorten(value: str) -> str:
    return value if len(value) <= MAX_VALUE_CHARACTERS else f"{value[: MAX_VALUE_CHARACTERS - 3]}..."


def _interleavings(executions: list[Execution]) -> Iterator[Fact]:
    """Find a call that starts while another call on the same instance is suspended in an `await`."""
    for call in executions:
        for resumed in [step for step in call.steps if step.kind == AWAIT and not _is_passing_on(step)]:
            for other in executions:
                is_neighbour = other is not call and other.instance == call.instance and other.steps
                if is_neighbour and call.steps[0].index < other.steps[0].index < resumed.done_index:
                    yield (
                        f"`{other.payload}` started while {describe_call(call)} was waiting at {cite(resumed)}.",
                        (call, other),
                    )


def _lock_waits(steps: list[Step], faults: list[Step]) -> Iterator[Fact]:
    """Describe the waits for database locks that are nearest to the first fault, or else the last ones."""
    centre = faults[0].index if faults else len(steps)
    nearest = sorted((step for step in steps if step.waited_for), key=lambda step: abs(step.index - centre))
    return map(_describe_wait, sorted(nearest[:MAX_LISTED_WAITS], key=lambda step: step.index))


def _deadlock(steps: list[Step]) -> list[Fact]:
    """Describe the first deadlock of a web request: the statement that failed, and the others that were waiting."""
    waits = [step for step in steps if step.waited_for]
    failed = (step for step in waits if step.outcome == _DEADLOCK and step.execution and step.execution.request)
    if (victim := next(failed, None)) is None:
        return []
    # The others' replies may overtake the error, so compare with the start of the failed statement.
    others = [step for step in waits if step.index < victim.done_index and not 0 < step.done_index < victim.index]
    others.remove(victim)
    (text, calls), *rest = map(_describe_wait, [victim, *others][:MAX_LISTED_WAITS])
    return [(f"Deadlock: {text}", calls), *rest]


def _describe_wait(step: Step) -> Fact:
    waiter = f"`{step.instance}`" if step.execution is None else describe_call(step.execution)
    place = f" at {location(step.cited_line)}" if step.cited_line else ""
    if view := _view_name(step):
        place += f", in the view `{view}`,"
    text = f"{waiter} waited in `{step.description}`{place} for {', and for '.join(step.waited_for[:3])}."
    if step.outcome.startswith("error: "):
        text += f" The wait ended with `{step.outcome.removeprefix('error: ')}`."
    return text, [step.execution] if step.execution else []


def _overtaken(executions: list[Execution]) -> Iterator[Fact]:
    finished = [call for call in executions if call.outcome == "returned" and call.steps and not call.is_reduction]
    for call in finished:
        for other in finished:
            is_sent_later = (other.job, other.function) == (call.job, call.function) and other.sequence > call.sequence
            is_comparable = call.payload != other.payload and bool(_writes(call)) == bool(_writes(other))
            if is_sent_later and is_comparable and _took_effect(other) < _took_effect(call):
                yield f"`{call.payload}` was sent before `{other.payload}`, but took effect after it.", (call, other)


def _mixed_versions(steps: list[Step]) -> Iterator[Fact]:
    writers: dict[str, Execution] = {}
    for step in steps:
        if (execution := step.execution) is None or (key := key_of(step)) is None:
            continue
        writer = writers.get(key)
        if step.writes:
            writers[key] = execution
        elif writer and writer.version != execution.version and _server(writer) == _server(execution):
            text = (
                f"Version `{execution.version}` on `{execution.instance}` read `{key}` at {cite(step)}, "
                f"which version `{writer.version}` on `{writer.instance}` had written."
            )
            yield text, (writer, execution)


def _changed_results(faulted: list[Execution], reference_calls: list[Execution]) -> Iterator[Fact]:
    for call in faulted:
        expected = reference_execution(call, reference_calls)
        if expected and call.outcome == expected.outcome == "returned" and call.result != expected.result:
            yield f"`{call.payload}` returned `{call.result}`. Without faults it returns `{expected.result}`.", (call,)


def _disagreements(executions: list[Execution]) -> Iterator[Fact]:
    """Find pairs of server instances that returned different results for the same function and the same input. For each
    instance, the most recent such call is used. Only calls that wrote no data are compared.
    """
    answers = [call for call in executions if call.outcome == "returned" and not _writes(call)]
    for runs in _groups(answers, lambda call: (call.function, call.payload, call.request)).values():
        for call, other in combinations({run.instance: run for run in runs}.values(), 2):
            if call.result != other.result:
                text = (
                    f"`{call.function}` last answered `{call.payload}` with `{call.result}` on `{call.instance}`, "
                    f"but with `{other.result}` on `{other.instance}`."
                )
                yield text, (call, other)


def _regrouped(executions: list[Execution]) -> Iterator[Fact]:
    partial_results: dict[str, Execution] = {}
    for call in executions:
        if call.is_reduction:
            if (source := partial_results.get(call.payload.rpartition(", ")[2])) is not None:
                text = (
                    f"`{call.function}` combined `{call.payload}`, where the second value is the partial result of "
                    f"`{source.payload}`. A reducer must give the same result for every grouping."
                )
                yield text, (source, call)
            partial_results[call.result] = call


def _failures(executions: list[Execution]) -> Iterator[Fact]:
    for call in executions:
        if call.outcome == "raised":
            line = call.line if call.site is None else call.site.line
            yield f"{describe_call(call)} raised `{call.result}` at {location(line) or 'an unknown line'}.", (call,)
    for call in executions:
        if not call.outcome and call.steps:
            yield (
                f"{describe_call(call)} was still running at the end. Its last step was {cite(call.steps[-1])}.",
                (call,),
            )


def _nearest_first(executions: list[Execution], faulted: list[Execution]) -> list[Execution]:
    messages, at_ns = {call.message for call in faulted}, faulted[0].began_ns if faulted else 0
    return sorted(
        executions, key=lambda call: (call not in faulted, call.message not in messages, abs(call.began_ns - at_ns))
    )


def _groups(items: list[Item], key: Callable[[Item], Hashable]) -> dict[Hashable, list[Item]]:
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups


def _writes(execution: Execution) -> list[Step]:
    return [step for step in execution.steps if step.writes and step.is_done and step.outcome != STORE_NOT_READY]


def _overwrites(call: Execution, other: Execution) -> bool:
    """Return whether the function call `call` writes a key without reading it first, and the function call `other`
    writes the same key.
    """
    blind = [step for step in call.effects[:1] if step.description.partition(" ")[0] in _OVERWRITING]
    return any(_has_same_target(step, rival) for step in blind for rival in _writes(other))


def _took_effect(execution: Execution) -> float:
    return max(step.done_index for step in _writes(execution) or execution.steps)


def _ran_during(other: Execution, call: Execution) -> bool:
    return other.began_ns <= (call.ended_ns or FOREVER) and call.began_ns <= (other.ended_ns or FOREVER)


def _has_same_target(call: Step, other: Step) -> bool:
    return call.kind == other.kind and (key_of(call) == key_of(other) if key_of(call) else call.source == other.source)


def _server(execution: Execution) -> str:
    return execution.instance.partition("[")[0]


def describe_call(execution: Execution) -> str:
    return f"`{execution.payload}` on `{execution.instance}`"


# -- the steps as text ------------------------------------------------------------------------------------------------


def _is_passing_on(step: Step) -> bool:
    """Whether a step is the `await` in which a middleware waits for the rest of the application."""
    return step.kind == AWAIT and step.site is not None and not step.site.lines


def _is_shown(step: Step) -> bool:
    if _is_passing_on(step):
        return False
    if step.kind == AWAIT and step.execution is not None:
        return all(step.source != call.source for call in step.execution.effects)  # the effect says more
    return step.kind != SEND and step.outcome != STORE_NOT_READY


def _without_polling(steps: list[Step]) -> list[Step]:
    """Keep only the first of the background steps that do the same with the same outcome."""
    seen: set[Hashable] = set()
    kept = []
    for step in steps:
        key = step.instance, step.source, step.description, step.outcome
        if step.kind == EVENT:
            seen.clear()  # a restarted process may repeat what it did before
        if not step.is_in_background or key not in seen:
            kept.append(step)
        seen.add(key)
    return kept


def _table(steps: list[Step], max_rows: int = MAX_TEXT_ROWS) -> list[str]:
    if not steps:
        return []
    runs = [list(same) for _, same in groupby(steps, lambda step: (step.execution, _row(step)[1:]))]
    fault = next((index for index, same in enumerate(runs) if same[0].is_fault), len(runs))
    first = max(0, min(fault - max_rows // 2, len(runs) - max_rows))
    shown = runs[first : first + max_rows]
    rows = [("time", "instance", "message", "source", "step"), *(_row(same[0], len(same)) for same in shown)]
    widths = [max(len(row[column]) for row in rows) for column in range(4)]
    lines = ["  ".join([*map(str.ljust, row, widths), row[-1]]) for row in rows]
    if len(shown) < len(runs):
        lines.append(f"({len(steps) - sum(map(len, shown))} more steps are in the HTML report)")
    return lines


def _row(step: Step, times: int = 1) -> tuple[str, ...]:
    time = f"{step.at_ns / NANOSECONDS:.3f} s"
    if step.kind == EVENT:
        return time, step.instance, "", "", f"*** {step.outcome or step.description.replace('`', '')}"
    payload = "" if step.execution is None else _short_payload(step.execution)
    text = " ".join(describe(step).split())
    if len(text) > 100:  # the end has a statement's conditions and its outcome
        text = f"{text[:35]} ... {text[-60:]}"
    text += f" ({times} times)" if times > 1 else ""
    return time, step.instance, payload, location(step.cited_line), text


def _short_payload(execution: Execution) -> str:
    return execution.payload[: 24 if execution.request is None else 48]


# -- tests that prove little ------------------------------------------------------------------------------------------


def idle_instances(timeline: Timeline, instances: Iterable[str]) -> set[str]:
    """Return the server instances that never ran any of the user's functions."""
    return set() if timeline.is_full else set(instances) - {call.instance for call in timeline.executions}


def has_mixed_versions(timeline: Timeline) -> bool:
    """Whether two versions of one server both handled messages."""
    return any(len({call.version for call in runs}) > 1 for runs in _groups(timeline.executions, _server).values())
