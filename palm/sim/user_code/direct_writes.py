"""Counts the writes that a test makes itself, such as its own `UPDATE`. They are not steps of any timeline.

The writes of a module that is being imported are counted separately.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack

from palm.sim.user_code.user_files import is_palm_file, is_user_file

_SQL_WRITE = re.compile(
    r"(?i)\b(INSERT|REPLACE\s+INTO|(?<!FOR )(?<!KEY )UPDATE|DELETE|MERGE|TRUNCATE|DROP|ALTER)\b"
    r"|^\s*(CALL|DO)\b|\bFROM\s+STDIN\b"
)
_TEXT_OR_COMMENT = re.compile(r"""'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_SCHEMA_CHANGE = re.compile(
    r"(?is)(^|;)\s*(CREATE\s+(TEMP\w*\s+)?TRIGGER\b[^;$]*\bBEGIN\b.*?;\s*END\b"
    r"|(CREATE|DROP|ALTER)\b((?P<quote>\$\w*\$).*?(?P=quote)|[^;])*)"
)
"""Includes the body of an SQLite trigger or a PostgreSQL function, whose statements do not run yet."""

Line = tuple[str, int]

count = 0
"""The count is never reset, so compare two readings."""
reading_lines, writing_lines = Counter[Line](), Counter[Line]()
"""The number of SQL reads and writes that each line of a test function has caused."""
on_import = Counter[str]()
"""The number of writes that each module has made while it was imported outside any simulated process, by its file."""


def note() -> None:
    global count
    count += 1


@contextmanager
def ignored() -> Iterator[None]:
    global count
    before = count
    yield
    count = before


def note_sql(sql: str) -> None:
    """Count a statement if it changes data. A `COMMIT` does not count, because it also follows mere reads."""
    if _SQL_WRITE.search(_TEXT_OR_COMMENT.sub(" ", sql)):
        note()
        writing_lines.update(_line_of_test())
    else:
        reading_lines.update(_line_of_test())


def note_on_import() -> None:
    """Count a write for the innermost module that is being executed."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_name == "<module>" and (file := frame.f_globals.get("__file__")):
            on_import[file] += 1
            return


def changes_rows(sql: str) -> bool:
    """Whether any statement in `sql` may change data, and not just the schema."""
    return bool(_SQL_WRITE.search(_SCHEMA_CHANGE.sub(" ", _TEXT_OR_COMMENT.sub(" ", sql))))


def _line_of_test() -> list[Line]:
    """Return the current line of the user's function that PALM has called, if there is one."""
    found: list[Line] = []
    for frame, number in walk_stack(sys._getframe()):
        file = frame.f_code.co_filename
        if is_user_file(file):
            found = [(file, number)]
        elif found and is_palm_file(file):
            break
    return found
