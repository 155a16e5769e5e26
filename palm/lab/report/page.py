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

from palm.lab.report.columns import columns
from palm.lab.report.story import Sentence, story
from palm.observe.ledger import Ledger
from palm.scenario.run.frame_log import FrameLog
from palm.scenario.run.simulation import Result
from palm.scenario.scenario import Scenario
from palm.scenario.units import moment
from palm.sim.timeline import page as user_code
from palm.sim.timeline.explain import explain

_SCRIPTS = ("data.js", "words.js", "view.js", "canvas.js", "diagram.js", "plots.js", "page.js")
CONTEXT_NS = 250_000_000
"""How much time the report's diagram shows before and after an event that the reader selects."""
_HOLE = re.compile(r"\{\{(\w+)\}\}")


def page(scenario: Scenario, result: Result, frame_log: FrameLog, replay: str) -> str:
    """Return the report's HTML. `replay` is the command that repeats the run."""
    data = columns(scenario, result, frame_log)
    jobs = [job["name"] for job in data["jobs"]]
    return _filled(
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
            "checks": "\n".join(_check(one.verdict.value, one.check, one.why) for one in result.checks),
            "ledger_head": "".join(
                f'<th scope="col">{escape(name.replace("_", " "))}</th>' for name in ("job", *Ledger._fields)
            ),
            "ledger": "\n".join(_ledger(name, counts) for name, counts in _ledgers(result)),
            "story": "\n".join(_line(line, jobs) for line in story(scenario, result, frame_log)),
            "data": in_script(data),
            "script": '"use strict";\n(() => {\n' + "\n".join(map(_resource, _SCRIPTS)) + "\n})();",
        },
    )


def in_script(data: object) -> str:
    """Encode JSON for a script element, escaping `<` so that the data cannot close the element."""
    return json.dumps(data, separators=(",", ":")).replace("<", "\\u003c")


def _resource(name: str) -> str:
    return files(__package__).joinpath(name).read_text(encoding="utf-8")


def _filled(template: str, values: Mapping[str, str]) -> str:
    """Fill all placeholders in one pass, so that inserted text is never treated as a placeholder."""
    return _HOLE.sub(lambda hole: values[hole[1]], template)


def _check(verdict: str, check: str, why: str) -> str:
    mark = f'<span class="mark {verdict}">{verdict}</span>'
    return f"<tr><td>{mark}</td><td>{escape(check)}</td><td>{escape(why)}</td></tr>"


def _ledgers(result: Result) -> list[tuple[str, Ledger]]:
    jobs = list(result.history.counts.items())
    return [*jobs, ("all jobs", result.ledger)] if len(jobs) > 1 else jobs


def _ledger(name: str, counts: Ledger) -> str:
    return f"<tr><td>{escape(name)}</td>{''.join(f'<td>{count:,}</td>' for count in counts)}</tr>"


def _line(line: Sentence, jobs: list[str]) -> str:
    if line.message is not None:
        job, sequence = line.message
        target, label = f'data-job="{jobs.index(job)}" data-message="{sequence}"', "Follow it"
    else:
        lasts = line.to is not None and line.to > line.at
        begin, end = (line.at, line.to) if lasts else (max(line.at - CONTEXT_NS, 0), line.at + CONTEXT_NS)
        target, label = f'data-from="{begin}" data-to="{end}"', "Show"
    return (
        f'<li class="{line.mark}"><time>{escape(moment(line.at))}</time><span>{escape(line.text)}</span>'
        f'<button type="button" hidden {target} aria-label="{label}: {escape(line.text)}">{label}</button></li>'
    )
