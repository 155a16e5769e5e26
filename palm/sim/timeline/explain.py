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
from pathlib import PurePath

from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.model import AWAIT, EVENT, SEND, STORE_NOT_READY, Execution, Step, Timeline
from palm.sim.user_code.origin import SourceLine

MAX_FAULTS_TOLD = 6
MAX_TEXT_ROWS = 40
MAX_CODE_CHARACTERS = 70
MAX_COMPARED_EXECUTIONS = 200
"""The maximum number of function calls that are searched for race conditions, starting with the calls closest to the
injected fault. The number of calls is limited because the search for races takes quadratic time.
"""

_OVERWRITING = ("store.put", "SET", "HSET", "PUT", "UPDATE", "REPLACE")

Fact = tuple[str, Sequence[Execution]]
"""One sentence of an explanation, paired with the function calls that the sentence describes."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """The summary of a test run, and the function calls that the summary mentions."""

    timeline: Timeline
    summary: list[str]
    involved: set[Execution]

    def steps(self) -> list[Step]:
        """Return the timeline's entries in order, without those that would only clutter the report."""
        return [step for step in self.timeline.steps if _is_shown(step)]

    def as_text(self) -> str:
        steps = self.steps()
        if len(steps) > MAX_TEXT_ROWS // 2 and self.involved:
            steps = [step for step in steps if step.kind == EVENT or step.execution in self.involved]
        return "\n".join([*self.summary, *([""] if self.summary else []), *_table(steps)])


def explain(timeline: Timeline, reference: Timeline | None = None) -> Explanation:
    """Build the explanation of a test run from its timeline. `reference` is the timeline of the same test without
    faults.
    """
    faults = [step for step in timeline.steps if step.is_fault]
    hit = [step.execution for step in faults if step.execution is not None]
    executions = _nearest_first(timeline.executions, hit)
    facts: list[Fact] = []
    usual = reference.executions if reference is not None and faults else []
    for found in (
        _repeats(executions, usual),
        _races(executions[:MAX_COMPARED_EXECUTIONS]),
        _mixed_versions(timeline.steps),
        _changed_results(hit, usual),
        _disagreements(timeline.executions),
        _regrouped(timeline.executions),
        _failures(executions),
    ):
        facts += islice(found, 1)
    # Messages overtake each other in most runs. Report it only if one overwrote the other, or if nothing else happened.
    overtaken = _overtaken(executions[:MAX_COMPARED_EXECUTIONS])
    facts += islice((fact for fact in overtaken if not facts or _overwrites(*fact[1])), 1)
    told = [f"{step.description[0].upper()}{step.description[1:]}." for step in faults[:MAX_FAULTS_TOLD]]
    involved = {*hit, *(one for _, about in facts for one in about)}
    return Explanation(timeline, [*told, *(sentence for sentence, _ in facts)], involved)


def place(source: SourceLine | None) -> str:
    return "" if source is None else f"{PurePath(source.file).name}:{source.line}"


def cite(step: Step) -> str:
    """Format a timeline entry as its source location and code, such as ``outbox.py:33 (`session.commit()`)``."""
    if step.source is None:
        return f"`{step.description}`"
    return f"{place(step.source)} (`{_code_at(step.source) or step.description}`)"


def _code_at(source: SourceLine) -> str:
    code = source.text.partition("  #")[0]
    return code if len(code) <= MAX_CODE_CHARACTERS else f"{code[: MAX_CODE_CHARACTERS - 3]}..."


def describe(step: Step) -> str:
    """Describe a timeline entry and its outcome."""
    if step.kind == EVENT:
        return step.description
    if step.kind == AWAIT and step.source is not None:
        return f"resumes in: {_code_at(step.source)}"
    outcome = f" -> {step.outcome}" if step.outcome else ""
    is_cut_short = not step.is_done and step.execution is not None and step in step.execution.effects
    return step.description + (" (not finished)" if is_cut_short else outcome)


def usual_execution(execution: Execution, usual: Iterable[Execution]) -> Execution | None:
    """Find the call with the same function and payload as `execution` among `usual`, the calls of a run without
    faults.
    """
    same = [one for one in usual if (one.function, one.payload) == (execution.function, execution.payload)]
    return next((one for one in same if one.message == execution.message), same[0] if same else None)


# -- facts ------------------------------------------------------------------------------------------------------------


def _repeats(executions: list[Execution], usual: list[Execution]) -> Iterator[Fact]:
    repeated = [runs for runs in _groups(executions, lambda one: one.message) if len(runs) > 1]
    for runs in repeated:
        runs.sort(key=lambda one: one.began_ns)
        first, last = runs[0], runs[-1]
        times = "twice" if len(runs) == 2 else f"{len(runs)} times"
        text = f"`{first.payload}` ran {times}: on {', then on '.join(f'`{one.instance}`' for one in runs[:4])}."
        done = {(step.source, step.kind) for step in _writes(first)}
        again = [step for step in _writes(last) if (step.source, step.kind) in done]
        done |= {(step.source, step.kind) for one in runs for step in _writes(one)}
        expected = usual_execution(first, usual)
        skipped = [step for step in _writes(expected) if (step.source, step.kind) not in done] if expected else []
        if skipped and last.outcome == "returned":
            text += f" `{last.instance}` then returned early, so `{skipped[0].description}` never happened."
        elif again:
            text += f" It executed {cite(again[0])} more than once."
        if len(repeated) > 1:
            text += f" {len(repeated) - 1} other message{'s' * (len(repeated) > 2)} also ran again."
        yield text, runs


def _races(executions: list[Execution]) -> Iterator[Fact]:
    """Find possible race conditions between two calls of the user's functions.

    One kind of race is a write by one call between another call's read and write of the same data. The second kind of
    race is a call that starts while another call on the same instance is suspended in an `await`.
    """
    for one in executions:
        for read, write in combinations(one.effects[:20], 2):
            if read.writes or not write.writes:
                continue
            for other in executions:
                # SQL statements and files have no key, so two calls count as sharing data only if they made the same
                # read.
                if other is one or not (_key(write) or any(it.description == read.description for it in other.steps)):
                    continue
                for rival in [step for step in _writes(other) if _has_same_target(step, write)]:
                    if _is_between(rival, read, write):
                        text = (
                            f"{_who(one)} read at {cite(read)} and wrote at {cite(write)}. "
                            f"In between, {_who(other)} did `{rival.description}`."
                        )
                        yield text, (one, other)
    for one in executions:
        for resumed in [step for step in one.steps if step.kind == AWAIT]:
            for other in executions:
                is_neighbour = other is not one and other.instance == one.instance and other.steps
                if is_neighbour and one.steps[0].index < other.steps[0].index < resumed.done_index:
                    yield f"`{other.payload}` started while {_who(one)} was waiting at {cite(resumed)}.", (one, other)


def _overtaken(executions: list[Execution]) -> Iterator[Fact]:
    finished = [one for one in executions if one.outcome == "returned" and one.steps and not one.is_reduction]
    for one in finished:
        for other in finished:
            is_sent_later = (other.job, other.function) == (one.job, one.function) and other.sequence > one.sequence
            if is_sent_later and one.payload != other.payload and _took_effect(other) < _took_effect(one):
                yield f"`{one.payload}` was sent before `{other.payload}`, but took effect after it.", (one, other)


def _mixed_versions(steps: list[Step]) -> Iterator[Fact]:
    writers: dict[str, Execution] = {}
    for step in steps:
        if (execution := step.execution) is None or (key := _key(step)) is None:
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


def _changed_results(hit: list[Execution], usual: list[Execution]) -> Iterator[Fact]:
    for one in hit:
        expected = usual_execution(one, usual)
        if expected and one.outcome == expected.outcome == "returned" and one.result != expected.result:
            yield f"`{one.payload}` returned `{one.result}`. Without faults it returns `{expected.result}`.", (one,)


def _disagreements(executions: list[Execution]) -> Iterator[Fact]:
    """Find two instances whose latest results for the same input differ, although neither call wrote anything."""
    answers = [one for one in executions if one.outcome == "returned" and not _writes(one)]
    for runs in _groups(answers, lambda one: (one.function, one.payload)):
        for one, other in combinations({run.instance: run for run in runs}.values(), 2):
            if one.result != other.result:
                text = (
                    f"`{one.function}` last answered `{one.payload}` with `{one.result}` on `{one.instance}`, "
                    f"but with `{other.result}` on `{other.instance}`."
                )
                yield text, (one, other)


def _regrouped(executions: list[Execution]) -> Iterator[Fact]:
    partial_results: dict[str, Execution] = {}
    for one in executions:
        if one.is_reduction:
            if (source := partial_results.get(one.payload.rpartition(", ")[2])) is not None:
                text = (
                    f"`{one.function}` combined `{one.payload}`, where the second value is the partial result of "
                    f"`{source.payload}`. A reducer must give the same result for every grouping."
                )
                yield text, (source, one)
            partial_results[one.result] = one


def _failures(executions: list[Execution]) -> Iterator[Fact]:
    for one in executions:
        if one.outcome == "raised":
            yield f"{_who(one)} raised `{one.result}` at {place(one.line) or 'an unknown line'}.", (one,)
    for one in executions:
        if not one.outcome and one.steps:
            yield f"{_who(one)} was still running at the end. Its last step was {cite(one.steps[-1])}.", (one,)


def _nearest_first(executions: list[Execution], hit: list[Execution]) -> list[Execution]:
    messages, at_ns = {one.message for one in hit}, hit[0].began_ns if hit else 0
    return sorted(executions, key=lambda one: (one not in hit, one.message not in messages, abs(one.began_ns - at_ns)))


def _groups(executions: list[Execution], key: Callable[[Execution], Hashable]) -> list[list[Execution]]:
    groups = defaultdict(list)
    for one in executions:
        groups[key(one)].append(one)
    return list(groups.values())


def _writes(execution: Execution) -> list[Step]:
    return [step for step in execution.steps if step.writes and step.is_done and step.outcome != STORE_NOT_READY]


def _overwrites(one: Execution, other: Execution) -> bool:
    """Return whether the call `one` overwrites a key without reading it first, and the call `other` writes that key
    too.
    """
    blind = [step for step in one.effects[:1] if step.description.partition(" ")[0] in _OVERWRITING]
    return any(_has_same_target(step, rival) for step in blind for rival in _writes(other))


def _took_effect(execution: Execution) -> float:
    return (_writes(execution) or execution.steps)[-1].done_index


def _is_between(rival: Step, read: Step, write: Step) -> bool:
    return read.index < rival.done_index and rival.done_index < write.done_index


def _key(step: Step) -> str | None:
    """Return the key or URL of a request, which is the second word of its description."""
    return step.description.split()[1] if step.kind in ("store", "redis", "http") and " " in step.description else None


def _has_same_target(one: Step, other: Step) -> bool:
    return one.kind == other.kind and (_key(one) == _key(other) if _key(one) else one.source == other.source)


def _server(execution: Execution) -> str:
    return execution.instance.partition("[")[0]


def _who(execution: Execution) -> str:
    return f"`{execution.payload}` on `{execution.instance}`"


# -- the steps as text ------------------------------------------------------------------------------------------------


def _is_shown(step: Step) -> bool:
    if step.kind == AWAIT and step.execution is not None:
        return all(step.source != one.source for one in step.execution.effects)  # the effect says more
    return step.kind != SEND and step.outcome != STORE_NOT_READY


def _table(steps: list[Step]) -> list[str]:
    if not steps:
        return []
    runs = [list(same) for _, same in groupby(steps, lambda step: (step.execution, _row(step)[1:]))]
    fault = next((index for index, same in enumerate(runs) if same[0].is_fault), len(runs))
    first = max(0, min(fault - MAX_TEXT_ROWS // 2, len(runs) - MAX_TEXT_ROWS))
    shown = runs[first : first + MAX_TEXT_ROWS]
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
    payload = "" if step.execution is None else step.execution.payload[:24]
    text = " ".join(describe(step).split())[:100] + (f" ({times} times)" if times > 1 else "")
    return time, step.instance, payload, place(step.source), text


# -- tests that prove little ------------------------------------------------------------------------------------------


def idle_instances(timeline: Timeline, instances: Iterable[str]) -> set[str]:
    """Return the server instances that never ran any of the user's functions."""
    return set() if timeline.is_full else set(instances) - {one.instance for one in timeline.executions}


def have_versions_met(timeline: Timeline) -> bool:
    """Whether two versions of one server both handled messages."""
    return any(len({one.version for one in runs}) > 1 for runs in _groups(timeline.executions, _server))
