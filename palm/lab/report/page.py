"""Builds the report as a single HTML file, which contains the text, the simulation's data as JSON, and the JavaScript
that draws the data.

All text from the simulation and the scenario is escaped here, and the JavaScript never interprets that text as HTML.
The page's Content Security Policy blocks network access.
"""

from __future__ import annotations

import json
import re
from html import escape
from importlib.resources import files
from typing import Mapping

from palm.core.ledger import Ledger
from palm.lab.report.columns import columns
from palm.lab.report.summary import Sentence, summarize
from palm.scenario.run.frame_log import FrameLog
from palm.scenario.run.simulation import Result
from palm.scenario.scenario import Scenario
from palm.scenario.units import format_seconds
from palm.sim.timeline import page as user_code
from palm.sim.timeline.explain import explain

_SCRIPTS = ("data.js", "text.js", "view.js", "canvas.js", "diagram.js", "plots.js", "page.js")
CONTEXT_NS = 250_000_000
"""How much time the report's diagram shows before and after an event that the reader selects."""
_PLACEHOLDER = re.compile(r"\{\{(\w+)\}\}")


def page(scenario: Scenario, result: Result, frame_log: FrameLog, replay: str) -> str:
    """Return the report's HTML. `replay` is the command that repeats the run."""
    data = columns(scenario, result, frame_log)
    jobs = [job["name"] for job in data["jobs"]]
    return _fill_template(
        _resource("page.html"),
        {
            "title": escape(f"{result.scenario}, seed {result.seed}: {result.verdict.value}"),
            "style": _resource("page.css") + user_code.STYLE,
            "user_code": "" if frame_log.timeline is None else user_code.section(explain(frame_log.timeline)),
            "replay": escape(replay),
            "name": escape(result.scenario),
            "verdict": escape(result.verdict.value),
            "about": escape(scenario.about),
            "figures": escape(
                f"Seed {result.seed}; {result.simulated_s:.3f} s simulated in {result.wall_s:.2f} s; "
                f"{result.events:,} events; trace {result.trace_hash}"
            ),
            "checks": "\n".join(_check_row(check.verdict.value, check.check, check.why) for check in result.checks),
            "ledger_head": "".join(
                f'<th scope="col">{escape(name.replace("_", " "))}</th>' for name in ("job", *Ledger._fields)
            ),
            "ledger": "\n".join(_ledger_row(name, counts) for name, counts in _ledgers(result)),
            "story": "\n".join(_summary_item(line, jobs) for line in summarize(scenario, result, frame_log)),
            "data": json_for_script(data),
            "script": '"use strict";\n(() => {\n' + "\n".join(map(_resource, _SCRIPTS)) + "\n})();",
        },
    )


def json_for_script(data: object) -> str:
    """Encode JSON for a script element, escaping `<` so that the data cannot close the element."""
    return json.dumps(data, separators=(",", ":")).replace("<", "\\u003c")


def _resource(name: str) -> str:
    return files(__package__).joinpath(name).read_text(encoding="utf-8")


def _fill_template(template: str, values: Mapping[str, str]) -> str:
    """Fill all placeholders in one pass, so that inserted text is never treated as a placeholder."""
    return _PLACEHOLDER.sub(lambda match: values[match[1]], template)


def _check_row(verdict: str, check: str, explanation: str) -> str:
    mark = f'<span class="mark {verdict}">{verdict}</span>'
    return f"<tr><td>{mark}</td><td>{escape(check)}</td><td>{escape(explanation)}</td></tr>"


def _ledgers(result: Result) -> list[tuple[str, Ledger]]:
    jobs = list(result.history.counts.items())
    return [*jobs, ("all jobs", result.ledger)] if len(jobs) > 1 else jobs


def _ledger_row(name: str, counts: Ledger) -> str:
    return f"<tr><td>{escape(name)}</td>{''.join(f'<td>{count:,}</td>' for count in counts)}</tr>"


def _summary_item(line: Sentence, jobs: list[str]) -> str:
    if line.message is not None:
        job, sequence = line.message
        target, label = f'data-job="{jobs.index(job)}" data-message="{sequence}"', "Follow"
    else:
        is_interval = line.end_ns is not None and line.end_ns > line.at
        begin, end = (line.at, line.end_ns) if is_interval else (max(line.at - CONTEXT_NS, 0), line.at + CONTEXT_NS)
        target, label = f'data-from="{begin}" data-to="{end}"', "Show"
    return (
        f'<li class="{line.highlight}"><time>{escape(format_seconds(line.at))}</time><span>{escape(line.text)}</span>'
        f'<button type="button" hidden {target} aria-label="{label}: {escape(line.text)}">{label}</button></li>'
    )
