"""Collects the plans that PostgreSQL runs, and finds those that would read a whole backlog.

A plan is judged by its conditions, and not by the rows that it has read, because PostgreSQL keeps the plan that it has
made for a small table. So a few tasks are enough to show what it does to a million.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg

LARGE_TABLES = "palm_tasks", "palm_task_parents", "palm_task_dependencies", "palm_key_rates"

SMALL_INDEXES = "palm_tasks_held", "palm_tasks_holding_keys", "palm_tasks_to_check", "palm_tasks_undecided"
"""They list only the tasks in a passing state, which the dispatchers are meant to go through."""

_NARROW_COLUMNS = {"number", "id", "key", "unique_key", "task", "parent", "expires_at"}
_NAMES_ROWS = re.compile(rf"\((\w+\.)?({'|'.join(_NARROW_COLUMNS)}) = (ANY |\$|'|\d|listed)")


def explain_everything(admin: psycopg.Connection) -> None:
    """Make the database's new sessions send the plan of each statement as a notice, also from within triggers."""
    settings = {
        "session_preload_libraries": "auto_explain",
        "auto_explain.log_min_duration": "0",
        "auto_explain.log_nested_statements": "on",
        "auto_explain.log_format": "json",
        "auto_explain.log_level": "notice",
    }
    for name, value in settings.items():
        admin.execute(f"ALTER DATABASE {admin.info.dbname} SET {name} = '{value}'")


def recorder(log: Path) -> Callable[[object, psycopg.errors.Diagnostic], None]:
    """Return a replacement for `CancelledWait.on_notice`, which appends each plan to a file."""

    def on_notice(_: object, notice: psycopg.errors.Diagnostic) -> None:
        if notice.source_file == "auto_explain.c":
            with log.open("a") as file:
                file.write(json.dumps(json.loads(notice.message_primary.partition("\n")[2])) + "\n")

    return on_notice


class Plans:
    """The recorded plans. `scans` has each statement's text, and the ways in which its plans read too much."""

    def __init__(self, admin: psycopg.Connection, *logs: Path) -> None:
        self._columns: dict[str, list[str]] = dict(
            admin.execute(
                "SELECT CAST(CAST(indexrelid AS regclass) AS TEXT), ARRAY(SELECT pg_get_indexdef(indexrelid, n, true) "
                "FROM generate_series(1, indnkeyatts) AS n) FROM pg_index"
            )
        )
        self.scans: dict[str, set[str]] = {}
        for line in {line for log in logs for line in log.read_text().splitlines(keepends=True)}:
            if line.endswith("\n"):  # a killed worker may have written half of one
                explained = json.loads(line)
                self.scans.setdefault(explained["Query Text"], set()).update(self._scans_in(explained["Plan"]))

    def _scans_in(self, node: dict[str, Any], is_first_only: bool = False) -> Iterator[str]:
        for child in node.get("Plans", ()):
            yield from self._scans_in(child, node["Node Type"] == "Limit" and child["Parent Relationship"] == "Outer")
        table, index = node.get("Relation Name", ""), node.get("Index Name", "")
        if node["Node Type"] == "Seq Scan" and table in LARGE_TABLES:
            yield f"reads all of {table}"
        if not index.startswith(("palm_task", "palm_key_rates")) or (table and table not in LARGE_TABLES):
            return
        condition, searched = node.get("Index Cond", ""), set()
        for column in self._columns[index]:  # a B-tree only compares the columns after a gap
            if not re.search(
                rf"(?<![\w.]){column.partition('(')[0]}\b", condition.replace(f"{node.get('Alias')}.", "")
            ):
                break
            searched.add(column)
        compared = {column for column in self._columns[index] if f"({column} " in condition} - searched
        takes_first_entry = is_first_only and "Filter" not in node and not compared
        if searched <= {"namespace"} and index not in SMALL_INDEXES and not takes_first_entry:
            yield f"reads all of {index}"
        named = _NAMES_ROWS.search(node.get("Filter", ""))
        if named and searched.isdisjoint(_NARROW_COLUMNS) and not (index in SMALL_INDEXES and named[2] == "key"):
            yield f"searches {index} instead of looking up {named[2]}"
