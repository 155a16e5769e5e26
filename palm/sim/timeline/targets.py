"""Works out which data a step reads or writes: a key, a URL, a file, or rows of an SQL table.

The result only selects the steps that a report names, so SQL is matched with patterns and is not parsed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple

from palm.sim.timeline.model import Step
from palm.sim.user_code.effects import Effect

_NAME = r"""(?:["`\w]+\.)?["`]?(\w+)["`]?"""
_VALUE = r"('[^']*'|-?\d[\d.]*)"
_READ_TABLE = re.compile(rf"\b(?:FROM|JOIN)\s+{_NAME}", re.IGNORECASE)
_WRITTEN_TABLE = re.compile(
    rf"\b(?:(INTO)|(?<!FOR )(?<!KEY )(?<!DO )UPDATE(?:\s+OR\s+\w+)?|DELETE\s+FROM)\s+{_NAME}", re.IGNORECASE
)
_TRANSACTION_CONTROL = re.compile(r"(?i)(BEGIN|START|SAVEPOINT|RELEASE|ROLLBACK|COMMIT|SET|RESET)\b[^;]*;?")
_EQUALITY = re.compile(rf"{_NAME}\s*=\s*{_VALUE}")
_WHERE, _OR = (re.compile(rf"\b{keyword}\b", re.IGNORECASE) for keyword in ("WHERE", "OR"))
_FILE_DETAIL = re.compile(r"""^\w+ | \([\w+]+\)$| b['"].*""")
"""The operation before a file's name, and the mode or the data after it."""
_PLACEHOLDER = re.compile(r"'[^']*'|(\?(?!\d))|[$?](\d+)|(?<!:)[:@](\w+)")


class Target(NamedTuple):
    """The data that a request or statement touches.

    Attributes:
        name: The key, URL, file or table.
        conditions: The values that a statement's WHERE clause requires of columns.
        inserted: The values of an INSERT, whose columns need not be named.
    """

    kind: str
    name: str
    conditions: Mapping[str, str] = {}
    inserted: frozenset[str] = frozenset()

    def overlaps(self, other: Target) -> bool:
        """Return False only if the two certainly touch different data."""
        return self[:2] == other[:2] and not self._excludes(other) and not other._excludes(self)

    def _excludes(self, other: Target) -> bool:
        if self.conditions and other.inserted:
            return other.inserted.isdisjoint(self.conditions.values())
        return any(other.conditions.get(column, value) != value for column, value in self.conditions.items())


def key_of(step: Step) -> str | None:
    """Return the key or URL of a request, which is the second word of its description."""
    if step.kind not in ("store", "redis", "http"):
        return None
    words = step.description.split()
    return words[1] if len(words) > 1 else None


def is_transaction_control(step: Step | Effect, excluding: tuple[str, ...] = ()) -> bool:
    """Whether a step only begins, ends or configures a transaction, with a verb that is not in `excluding`."""
    match = _TRANSACTION_CONTROL.fullmatch(step.description)
    return match is not None and match[1].upper() not in excluding


def targets_of(step: Step) -> list[Target]:
    """Return the data that a finished step wrote or, if it is not a write, read."""
    if step.kind == "redis":
        return [Target(step.kind, key) for key in _redis_keys(step)]
    if key := key_of(step):
        return [Target(step.kind, key)]
    if step.kind == "file":
        return [Target(step.kind, name) for name in _FILE_DETAIL.sub("", step.description).split(" to ")]
    found = []
    for sql, parameters in step.statements:
        text = with_values(sql, parameters)
        where = "".join(_WHERE.split(text, maxsplit=1)[1:])
        equalities = [] if _OR.search(where) else _EQUALITY.findall(where)
        conditions = {column.lower(): value.strip("'") for column, value in equalities}
        values = frozenset(value.strip("'") for value in re.findall(rf"(?<!\w){_VALUE}", text))
        if not step.writes:
            found += [Target(step.kind, table.lower(), conditions) for table in _READ_TABLE.findall(text)]
        for is_insert, table in _WRITTEN_TABLE.findall(text) if step.writes else ():
            target = Target(step.kind, table.lower())
            found.append(target._replace(inserted=values) if is_insert else target._replace(conditions=conditions))
    return found


def _redis_keys(step: Step) -> list[str]:
    """Return the first key of each command in a request, and all keys of a script. An aborted transaction has none."""
    if step.description.endswith("; EXEC") and step.outcome == "nil":
        return []
    keys = []
    for name, *arguments in filter(None, map(str.split, step.description.split("; "))):
        if name.upper() == "EVALSHA" and arguments[1:] and arguments[1].isdecimal():
            keys += arguments[2 : 2 + int(arguments[1])]
        else:
            keys += arguments[:1]
    return keys


def with_values(sql: str, parameters: Any) -> str:
    """Replace the placeholders of SQLite and PostgreSQL with their values, in quotes."""
    positions = count()

    def value_of(match: re.Match[str]) -> str:
        if match.lastindex is not None:
            with suppress(LookupError, TypeError):
                value = parameters[next(positions) if match[1] else int(match[2]) - 1 if match[2] else match[3]]
                if not isinstance(value, list | tuple | Mapping):  # a row of `executemany`
                    return "'{}'".format(str(value).replace("'", ""))
        return match[0]

    return _PLACEHOLDER.sub(value_of, sql)
