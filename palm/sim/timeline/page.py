"""Renders the report of a test run as HTML: a summary, each message with its result, and each action with its source
line.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from html import escape

from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.explain import Explanation, describe, location
from palm.sim.timeline.model import EVENT, Execution, Step

MAX_ROWS = 2_000

STYLE = """
.user-code table { border-collapse: collapse; width: 100%; font-size: 0.9rem; }
.user-code th, .user-code td { text-align: left; vertical-align: top; padding: 0.2rem 0.6rem; overflow-wrap: anywhere;
  border-bottom: 1px solid #8884; }
.user-code td:nth-child(-n+2) { white-space: nowrap; }
.user-code td:nth-child(3) { min-width: 8rem; }
.user-code tr.involved { background: #e5b00022; }
.user-code tr.fault { background: #e5303033; font-weight: 600; }
.user-code summary { cursor: pointer; font-weight: 600; margin: 1rem 0 0.4rem; }
.user-code .scroll { overflow: auto; max-height: 80vh; }
"""

_PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<style>
body {{ font: 16px/1.5 system-ui, sans-serif; max-width: 80rem; margin: 2rem auto; padding: 0 1rem; }}
h1 {{ font-size: 1.4rem; overflow-wrap: anywhere; }}
pre {{ background: #8882; padding: 0.6rem; white-space: pre-wrap; overflow-wrap: anywhere; }}
{style}
</style>
</head>
<body>
<h1>{title}</h1>
<pre>{error}</pre>
<p>Replay this run:</p>
<pre>{replay}</pre>
{section}
</body>
</html>
"""


def failure_page(explanation: Explanation, title: str, error: str, replay: str) -> str:
    """Return a self-contained page about a failed test."""
    texts = {"title": escape(title), "error": escape(error), "replay": escape(replay)}
    return _PAGE.format(style=STYLE, section=section(explanation), **texts)


def section(explanation: Explanation) -> str:
    """Return the HTML section that shows what user code did in a run. All text that comes from the run is
    HTML-escaped.
    """
    steps, executions, involved = explanation.steps(), explanation.timeline.executions, explanation.involved
    summary = "".join(f"<li>{_with_code(sentence)}</li>" for sentence in explanation.summary)
    step_rows = [_step_row(step, involved) for step in _limited(steps, involved)]
    message_rows = [_message_row(execution, involved) for execution in _limited_executions(executions, involved)]
    return (
        '<section class="user-code"><h2>What your code did</h2>'
        f'<ul class="summary">{summary}</ul>'
        + _table("Steps", ("Time", "Instance", "Message", "Step", "Source"), step_rows, len(steps))
        + _table("Messages", ("Time", "Instance", "Function", "Payload", "Result"), message_rows, len(executions))
        + "</section>"
    )


def _limited(steps: list[Step], involved: set[Execution]) -> list[Step]:
    selected = sorted(steps, key=lambda step: step.kind != EVENT and step.execution not in involved)[:MAX_ROWS]
    return sorted(selected, key=lambda step: step.index)


def _limited_executions(executions: list[Execution], involved: set[Execution]) -> list[Execution]:
    selected = sorted(executions, key=lambda execution: execution not in involved)[:MAX_ROWS]
    return sorted(selected, key=lambda execution: execution.began_ns)


def _table(title: str, headings: Iterable[str], rows: list[str], total: int) -> str:
    count = f"{total:,}" if total == len(rows) else f"{len(rows):,} of {total:,}"
    head = "".join(f'<th scope="col">{heading}</th>' for heading in headings)
    return (
        f'<details open><summary>{title} ({count})</summary><div class="scroll" tabindex="0">'
        f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table></div></details>"
    )


def _step_row(step: Step, involved: set[Execution]) -> str:
    style = "fault" if step.is_fault else "involved" if step.execution in involved else ""
    description = _with_code(step.description) if step.kind == EVENT else escape(describe(step))
    line = step.cited_line
    source = "" if line is None else f"{escape(location(line))} {_code(line.text)}"
    payload = "" if step.execution is None else _code(step.execution.payload)
    return _row(style, step.at_ns, escape(step.instance), payload, description, source)


def _message_row(execution: Execution, involved: set[Execution]) -> str:
    result = f"{execution.outcome or 'still running'} {_code(execution.result) if execution.result else ''}"
    function = f"{escape(execution.function)} ({escape(execution.version)})"
    style = "involved" if execution in involved else ""
    return _row(style, execution.began_ns, escape(execution.instance), function, _code(execution.payload), result)


def _row(style: str, at_ns: int, *cells: str) -> str:
    return (
        f'<tr class="{style}"><td>{at_ns / NANOSECONDS:.3f} s</td>{"".join(f"<td>{cell}</td>" for cell in cells)}</tr>'
    )


def _code(text: str) -> str:
    return f"<code>{escape(text)}</code>"


def _with_code(sentence: str) -> str:
    return re.sub(r"`([^`]*)`", r"<code>\1</code>", escape(sentence))
