"""Writes the report of a failed `ModelMachine`: the finding, a table of the calls and faults, and the explanation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from palm.errors import HandlerFailed
from palm.sim.cluster import SimInstance
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.explain import explain
from palm.sim.timeline.model import Timeline
from palm.sim.user_code.user_files import describe_error as describe_exception
from palm.testing import notes
from palm.testing.machine.expiry_log import Expiry, durations_line
from palm.testing.machine.history import Call, describe
from palm.testing.machine.linearizability import Violation
from palm.testing.machine.short_values import ShortValues
from palm.testing.machine.tally import first_fault_ns

MAX_ROWS = 30
"""A history with waits gets twice as many, because it has the final calls twice."""
MAX_PLAIN_S = 1000
"""After a wait, a table that reaches this time shows days, hours and minutes."""


class _Row(NamedTuple):
    at_ns: int
    position: float
    client: int | None
    text: str


def describe_violation(violation: Violation, history: Sequence[Call], timeline: Timeline) -> str:
    call = violation.call
    lines = [f"{call} gave {describe(call.answer)}, which no order of the calls explains."]
    if violation.allowed:
        lines.append(f"The model allows {' or '.join(violation.allowed)}.")
    if violation.objections:
        lines.append(f"The model rejects it: {', or '.join(violation.objections[:3])}.")
    if violation.repeated:
        names = ", ".join(f'"{name}"' for name in violation.repeated)
        lines.append(
            f"PALM ran {names} again for the same call, and a second effect would explain the history.\n"
            "The usual fix is to save `self.message.id` and the answer in the same atomic write as the change.\n"
            f"If a second effect is acceptable, add `repeats = {{{names}}}` to the machine."
        )
    if violation.lateness_ns:
        lines.append(
            f"An expiry up to {_describe_duration(violation.lateness_ns)} early or late would explain the history.\n"
            "Raise `palm_tolerance_s` only if a task or a sweeper does the expiring, and may be that late."
        )
    report = _report(lines, call, history, timeline)
    if violation.repeated:
        report += "\nIf losing the call is better than repeating it, give the function the option `at_most_once=True`."
    return report


def describe_error(call: Call, history: Sequence[Call], timeline: Timeline) -> str:
    when = "before any fault"
    if first_fault_ns(timeline) <= call.ended_ns:
        when = "ten seconds after all faults had ended" if call.is_closing else "after only a short delay"
    lines = [f"{call} failed {when}: {call.error}"]
    if isinstance(call.error, HandlerFailed):
        lines.append("If that is an answer, raise an ApplicationError. If it may happen, add its class to `may_raise`.")
    return _report(lines, call, history, timeline)


def describe_failed_start(instance: SimInstance, call: Call, history: Sequence[Call], timeline: Timeline) -> str:
    lines = [f"{instance.name} failed to start: {instance.refused}", f"{call} then failed: {call.error}"]
    return _report(lines, call, history, timeline)


def describe_history(history: Sequence[Call], timeline: Timeline) -> str:
    """Return the table for a failure of `judge`, which has no wrong call."""
    rows, limit = _rows(None, history, timeline), _max_rows(history)
    more = [f"          ({len(rows) - limit} later rows)"] if len(rows) > limit else []
    return "\n".join(["", *_table(rows[:limit], history), *more, ""])


def describe_expiry(reached: Sequence[Expiry]) -> str:
    """Return the first lines of the report of a machine that has no clock, although something has expired."""
    event, duration_s = reached[0]
    after = f" after {_describe_duration(round(duration_s * NANOSECONDS))}" if duration_s else ""
    line = durations_line(Counter(expiry.duration_s for expiry in reached if expiry.duration_s))
    return (
        f"The model has no clock, but {event}{after} in this example, so the server may be right.\n"
        f"If that affects the answers, give the model's methods a parameter `now`, and add `{line}` to the machine."
    )


def show_first_failure(machine: str, error: BaseException) -> None:
    brief = str(error).rpartition("\n\n")[0]  # the explanation helps only once the example is small
    notes.print_now(f"\n{machine} has failed, and is shrinking this example:\n{brief or describe_exception(error)}\n")


def _has_waits(history: Sequence[Call]) -> bool:
    return any(call.wait for call in history)


def _max_rows(history: Sequence[Call]) -> int:
    return 2 * MAX_ROWS if _has_waits(history) else MAX_ROWS


def _report(finding: list[str], culprit: Call, history: Sequence[Call], timeline: Timeline) -> str:
    table = _table(_rows(culprit, history, timeline), history)
    return "\n".join([*finding, "", *table, "", *explain(timeline).summary])


def _rows(culprit: Call | None, history: Sequence[Call], timeline: Timeline) -> list[_Row]:
    """Return the starts and ends of calls, the waits and the faults, up to the culprit's end."""
    rows, last, short = [], None, ShortValues(history)
    for call in history:
        if call.wait is not None:
            rows.append(
                _Row(call.wait.start, inf, None, f"*** a wait of {_describe_duration(call.wait.end - call.wait.start)}")
            )
        rows.append(_Row(call.called_ns, call.called, call.client, short.call(call)))
        if call.error is None:
            answer = short.answer(call)
        else:
            answer = f"{describe(call.error)} ({'may have run' if call.may_have_run else 'did not run'})"
        rows.append(_Row(call.ended_ns, call.returned or call.called + 0.5, call.client, f"  -> {answer}"))
        if call is culprit:
            last = rows[-1] = rows[-1]._replace(text=f"{rows[-1].text}  <== WRONG")
    for step in timeline.steps:
        if step.is_fault:
            text = f"{step.instance} {step.outcome}" if step.outcome else step.description.replace("`", "")
            rows.append(_Row(step.at_ns, -1, None, f"*** {text}"))
    closing = [call for call in history if call.is_closing]
    if closing and first_fault_ns(timeline) < inf:
        rows.append(_Row(closing[0].called_ns, -1, None, "*** all faults have ended"))
    rows.sort(key=lambda row: row[:2])
    return rows if last is None else rows[: rows.index(last) + 1]


def _describe_duration(duration_ns: int) -> str:
    """Return a text such as `30 d 1 min 2.5 s`."""
    days, hours, minutes, seconds = _split(round(duration_ns, -8))
    parts = [(days, "d"), (hours, "h"), (minutes, "min"), (seconds, "s")]
    return " ".join(f"{count:g} {unit}" for count, unit in parts if count) or "0 s"


def _time_of_day(at_ns: int) -> str:
    days, hours, minutes, seconds = _split(round(at_ns, -6))
    return f"{f'{days} d ' if days else ''}{hours}:{minutes:02}:{seconds:06.3f}"


def _split(duration_ns: int) -> tuple[int, int, int, float]:
    minutes, rest_ns = divmod(duration_ns, 60 * NANOSECONDS)
    hours, minutes = divmod(minutes, 60)
    return *divmod(hours, 24), minutes, rest_ns / NANOSECONDS


def _table(rows: list[_Row], history: Sequence[Call]) -> list[str]:
    limit = _max_rows(history)
    omitted, rows = rows[:-limit], rows[-limit:]
    times = [f"{row.at_ns / NANOSECONDS:.3f}" for row in rows]
    if _has_waits(history) and any(row.at_ns >= MAX_PLAIN_S * NANOSECONDS for row in rows):
        times = [_time_of_day(row.at_ns) for row in rows]
    time_width = max([8, *map(len, times)])
    clients = sorted({row.client for row in rows if row.client is not None})
    heading, indents = "", dict[int | None, int]({None: 0})
    for client in clients:
        indents[client] = len(heading)
        width = max(len(row.text) for row in rows if row.client == client)
        heading += f"client {client}".ljust(width) + "  "
    lines = [f"{'time':>{time_width}}  {heading}".rstrip()]
    if omitted:
        lines.append(f"          ({len(omitted)} earlier rows)")
    for time, row in zip(times, rows, strict=True):
        lines.append(f"{time:>{time_width}}  {' ' * indents[row.client]}{row.text}")
    return lines
