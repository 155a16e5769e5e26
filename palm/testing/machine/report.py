"""Writes the report of a failed `ModelMachine`: the finding, a table of the calls and faults, and the explanation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from palm.errors import HandlerFailed
from palm.sim.cluster import SimInstance
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.explain import explain
from palm.sim.timeline.model import Timeline
from palm.sim.user_code.user_files import describe_error as describe_exception
from palm.testing import notes
from palm.testing.machine.history import Call, describe
from palm.testing.machine.linearizability import Violation
from palm.testing.machine.short_values import ShortValues

MAX_ROWS = 30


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
    report = _report(lines, call, history, timeline)
    if violation.repeated:
        report += "\nIf losing the call is better than repeating it, give the function the option `at_most_once=True`."
    return report


def describe_error(call: Call, history: Sequence[Call], timeline: Timeline) -> str:
    when = "ten seconds after all faults had ended" if call.is_closing and _has_fault(timeline) else "before any fault"
    lines = [f"{call} failed {when}: {call.error}"]
    if isinstance(call.error, HandlerFailed):
        lines.append("If that is an answer, raise an ApplicationError. If it may happen, add its class to `may_raise`.")
    return _report(lines, call, history, timeline)


def describe_failed_start(instance: SimInstance, call: Call, history: Sequence[Call], timeline: Timeline) -> str:
    lines = [f"{instance.name} failed to start: {instance.refused}", f"{call} then failed: {call.error}"]
    return _report(lines, call, history, timeline)


def describe_history(history: Sequence[Call], timeline: Timeline) -> str:
    """Return the table for a failure of `judge`, which has no wrong call."""
    rows = _rows(None, history, timeline)
    more = [f"          ({len(rows) - MAX_ROWS} later rows)"] if len(rows) > MAX_ROWS else []
    return "\n".join(["", *_table(rows[:MAX_ROWS]), *more, ""])


def show_first_failure(machine: str, error: BaseException) -> None:
    brief = str(error).rpartition("\n\n")[0]  # the explanation helps only once the example is small
    notes.print_now(f"\n{machine} has failed, and is shrinking this example:\n{brief or describe_exception(error)}\n")


def _has_fault(timeline: Timeline) -> bool:
    return any(step.is_fault for step in timeline.steps)


def _report(finding: list[str], culprit: Call, history: Sequence[Call], timeline: Timeline) -> str:
    return "\n".join([*finding, "", *_table(_rows(culprit, history, timeline)), "", *explain(timeline).summary])


def _rows(culprit: Call | None, history: Sequence[Call], timeline: Timeline) -> list[_Row]:
    """Return the starts and ends of calls, and the faults, up to the culprit's end."""
    rows, last, short = [], None, ShortValues(history)
    for call in history:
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
    if closing and _has_fault(timeline):
        rows.append(_Row(closing[0].called_ns, -1, None, "*** all faults have ended"))
    rows.sort(key=lambda row: row[:2])
    return rows if last is None else rows[: rows.index(last) + 1]


def _table(rows: list[_Row]) -> list[str]:
    omitted, rows = rows[:-MAX_ROWS], rows[-MAX_ROWS:]
    clients = sorted({row.client for row in rows if row.client is not None})
    heading, indents = "", dict[int | None, int]({None: 0})
    for client in clients:
        indents[client] = len(heading)
        width = max(len(row.text) for row in rows if row.client == client)
        heading += f"client {client}".ljust(width) + "  "
    lines = [f"    time  {heading}".rstrip()]
    if omitted:
        lines.append(f"          ({len(omitted)} earlier rows)")
    return lines + [f"{row.at_ns / NANOSECONDS:8.3f}  {' ' * indents[row.client]}{row.text}" for row in rows]
