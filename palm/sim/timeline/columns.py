"""Finds the columns that an UPDATE sets, so that a report can show how two writes to one row differ.

An ORM writes every column of a row, and a report abbreviates such a statement to less than its interesting part.
"""

from __future__ import annotations

import re

from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import with_values

_SET = re.compile(r"\s*UPDATE\b.*?\bSET\b", re.IGNORECASE | re.DOTALL)
_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|\w+|.""", re.DOTALL)
_ASSIGNMENT = re.compile(r"""\s*["`]?(\w+)["`]?\s*=\s*(.*?)(?:::[\w\[\] ()]+)?\s*""", re.DOTALL)
"""A column and its value, without the cast that a driver appends."""
_CLAUSES = ("WHERE", "FROM", "RETURNING", ";")


def assignments_of(step: Step) -> dict[str, str]:
    """Return the SQL expression for each column that the step's first UPDATE sets, or nothing if it has none."""
    for sql, parameters in step.statements:
        text = with_values(sql, parameters)
        if start := _SET.match(text):
            matches = map(_ASSIGNMENT.fullmatch, _split_clause(text[start.end() :]))
            return {match[1]: match[2] for match in matches if match}
    return {}


def _split_clause(text: str) -> list[str]:
    """Split the first clause of some SQL at the commas that are outside quotes and brackets."""
    parts, depth = [""], 0
    for token in _TOKEN.findall(text):
        depth += (token in ("(", "[")) - (token in (")", "]"))
        if depth == 0 and token.upper() in _CLAUSES:
            break
        if depth == 0 and token == ",":
            parts.append("")
        else:
            parts[-1] += token
    return parts
