"""Recognizes the ids that come from a counter or from SQLite, so that they can be masked like random ones.

Such an id is a small number, which looks like any other. So one serial run starts the source at a huge number, and
shows the positions in the outcome that hold its ids. The numbers in those positions are then marked in every run.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

from palm.sim.timeline.model import Step
from palm.testing.findings.facts import MARK, RESULT, Fact
from palm.testing.findings.state import row_id_of, sqlite_files
from palm.testing.simulate import Simulation

_OFFSET, _SPAN = 500_000_000, 100_000
"""How far a source is advanced, and the room for each of its tables. The ids must still fit into 32 bits."""
_INCREMENT = re.compile(r"(?i)(?:^|; )(?:(?:INCRBY|store\.increment) (\S+) 1|INCR (\S+)|HINCRBY (\S+) (\S+) 1)(?=;|$)")
_NUMBER = re.compile(r"(\D{0,6})(\d{1,18})")
_PRIMARY_KEY = re.compile(r"(?i)PRIMARY\s+KEY(\s*\([^)]*|\s+ASC)?")

Position = tuple[str, str, str]
"""The target of a fact, the name of a field without its numbers, and the text before a number."""


class IdSource(NamedTuple):
    """A counter in Redis or the store, or else all of SQLite's tables. `urls` are the Redis databases in use."""

    kind: str
    key: str = ""
    field: str = ""
    urls: tuple[str, ...] = ()

    def is_stored_as(self, fact: Fact) -> bool:
        is_field = not self.field or ("field", f'"{self.field}"') in fact.fields
        return (fact.kind, fact.place) == (self.kind, self.key) and is_field


class Advance(NamedTuple):
    """The next id of a counter or table, and how far it has been advanced."""

    first: int
    offset: int


def sources_in(steps: Iterable[Step], redis_urls: tuple[str, ...]) -> list[IdSource]:
    """Return the possible sources of ids that the steps use."""
    sources = []
    for step in steps:
        if step.kind == "sqlite" and step.description.upper().startswith(("INSERT", "REPLACE")):
            sources.append(IdSource(step.kind))
        for by_one, plain, hash, field in _INCREMENT.findall(step.description):
            sources.append(IdSource(step.kind, by_one or plain or hash, field, redis_urls))
    return list(dict.fromkeys(sources))


def advance(source: IdSource, sim: Simulation, server: str) -> list[Advance]:
    """Make a source issue huge ids from now on."""
    if source.kind == "store":
        return [Advance(sim.client().store(server).increment(source.key, _OFFSET) + 1, _OFFSET)]
    advances: list[Advance] = []
    if source.kind == "sqlite":
        for path in sqlite_files(sim):
            with suppress(sqlite3.Error), closing(sqlite3.Connection(path, 0, isolation_level=None)) as database:
                advances += _advance_tables(database, _OFFSET + len(advances) * _SPAN)
    for url in source.urls:
        redis, number = sim._services.redis[sim._services.add_redis(url)], int(url.rpartition("/")[2])
        command = ("HINCRBY", source.key, source.field) if source.field else ("INCRBY", source.key)
        advances.append(Advance(redis.execute(number, *command, _OFFSET) + 1, _OFFSET))
    return advances


def _advance_tables(database: sqlite3.Connection, offset: int) -> Iterator[Advance]:
    """Only a table with AUTOINCREMENT has a counter, so add that to the definitions. It does not affect the rows."""
    tables = "SELECT name, sql FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'palm\\_%' ESCAPE '\\'"
    database.execute("PRAGMA writable_schema = ON")
    for table, sql in database.execute(tables).fetchall():
        if not row_id_of(database, table) or re.search(r"(?i)WITHOUT\s+ROWID", sql):
            continue
        if "AUTOINCREMENT" not in sql.upper():
            counting = _PRIMARY_KEY.sub(r"\g<0> AUTOINCREMENT", sql, count=1)
            database.execute("UPDATE sqlite_master SET sql = ? WHERE name = ?", [counting, table])
        # This creates the table of counters, and makes the server's connections read the definitions again.
        database.executescript("CREATE TABLE palm_ids (id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE palm_ids")
        quoted = table.replace('"', '""')
        issued = f'SELECT rowid AS id FROM "{quoted}" UNION SELECT seq FROM sqlite_sequence WHERE name = ?'
        [(last,)] = database.execute(f"SELECT MAX(id) FROM ({issued} UNION SELECT 0)", [table])
        database.execute("DELETE FROM sqlite_sequence WHERE name = ?", [table])
        database.execute("INSERT INTO sqlite_sequence VALUES (?, ?)", [table, last + offset])
        yield Advance(last + offset + 1, offset)
        offset += _SPAN


class GeneratedIds:
    """The positions that hold generated ids, in the outcomes of one workload."""

    def __init__(self) -> None:
        self._counters: list[IdSource] = []
        self._positions: dict[Position, tuple[str, int]] = {}
        """For each position, the word that marks the ids of its source, and the first id that the workload gets."""

    def learn(self, source: IdSource, advances: list[Advance], facts: list[Fact]) -> None:
        """Study a serial run that made each call twice, after `advance`."""
        found: dict[Position, tuple[str, int]] = {}
        is_kept = False
        for fact in facts:
            for position, number in () if source.is_stored_as(fact) else numbers_in(fact):
                for first, offset in advances:
                    if first <= number < first + _SPAN:
                        found[position] = f"{MARK}{len(self._counters)}_{offset}_", first - offset
                        is_kept = is_kept or (number == first and fact.kind != RESULT)
        # A number that the next call overwrites, or that is not stored at all, is a quantity.
        if is_kept or source.kind == "sqlite":
            self._counters.append(source)
            self._positions |= found

    def is_counter(self, fact: Fact) -> bool:
        return any(source.is_stored_as(fact) for source in self._counters)

    def marked(self, facts: Iterable[Fact]) -> list[Fact]:
        """Return the facts with a word for each generated id, and without the counters themselves."""
        return [self._marked(fact) if self._positions else fact for fact in facts if not self.is_counter(fact)]

    def _marked(self, fact: Fact) -> Fact:
        def mark(position: Position, digits: str) -> str:
            word, first = self._positions.get(position, ("", 0))
            return f"#{word}{int(digits)}" if word and int(digits) >= first else digits

        return with_numbers_replaced(fact, mark)


def with_numbers_replaced(fact: Fact, replacement: Callable[[Position, str], str]) -> Fact:
    def replace(slot: str, match: re.Match[str]) -> str:
        return match[1] + replacement((fact.target, slot, match[1]), match[2])

    place, *texts = (_NUMBER.sub(partial(replace, slot), text) for slot, text in _texts_of(fact))
    return fact._replace(place=place, fields=tuple(zip(texts[::2], texts[1::2], strict=True)))


def _texts_of(fact: Fact) -> Iterator[tuple[str, str]]:
    yield "<place>", fact.place
    for name, text in fact.fields:
        yield "<name>", name
        yield re.sub(r"\d+", "", name), text


def numbers_in(fact: Fact) -> list[tuple[Position, int]]:
    return [
        ((fact.target, slot, prefix), int(digits))
        for slot, text in _texts_of(fact)
        for prefix, digits in _NUMBER.findall(text)
    ]
