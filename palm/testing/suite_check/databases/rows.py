"""Turns the rows that a replay has changed into facts, which the checker's masks can compare.

Only changed rows and columns count, because a test's database is mostly fixtures that no request touches.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Self

from palm.sim.libraries.django import sessions
from palm.sim.libraries.sqlalchemy.unflushed import RowEdit
from palm.testing.findings.facts import MARK, Fact, parse

if TYPE_CHECKING:
    from palm.testing.simulate import Simulation

MAX_DATABASE_BYTES = 32 << 20
"""The size limit of a copy. It is taken for every request that writes, and restored and read for every run."""
TOO_LARGE = f"its database is larger than {MAX_DATABASE_BYTES >> 20} MB"
KEY_GAP = 37
"""`skip_keys` skips this many keys in the first table, twice as many in the second, and so on."""

NEW, CHANGED, DELETED = "new row in", "changed row in", "deleted row in"
IS_EMPTY = " is empty"

Row = dict[str, Any]


class Table(NamedTuple):
    """The keys of a table.

    Attributes:
        key: The columns of the primary key, if it has one.
        references: For each column that is a foreign key, the table that it refers to.
    """

    key: tuple[str, ...]
    references: dict[str, str]


class RowChanges(NamedTuple):
    """The rows that one table has gained and lost. A row that was updated is in both lists."""

    added: list[Row]
    removed: list[Row]


class DatabaseCopy(Protocol):
    """A copy of a test's database. It can be pickled until it is opened."""

    tables: dict[str, Table]
    """Available once the copy has been opened."""
    edits: list[RowEdit]
    """The changes that the test had not flushed, which `open` adds."""
    indirect_names: Collection[str]
    """The names through which a statement may use other tables: views, functions, and tables with triggers."""

    def with_new_rows(self, later: Self, skipped_tables: Collection[str]) -> Self:
        """Return a copy that also has those rows of `later` whose primary keys are new."""

    def open(self, sim: Simulation) -> None:
        """Create the database that the simulation's processes will use."""

    def restore(self) -> None:
        """Undo all changes since the copy was taken."""

    def skip_keys(self) -> None:
        """Make the tables generate other keys, until the next `restore`."""

    def rows(self) -> Iterator[Row]:
        """Yield the rows of all tables, as they were when the copy was taken."""

    def changes(self) -> dict[str, RowChanges]:
        """Return the committed changes since `restore`, for the tables that have any."""


def bare_name(table: str) -> str:
    """Return a table's name as a `Write` has it: in lower case, and without its schema and quotes."""
    return table.rpartition(".")[2].strip('"').lower()


def subtract(rows: list[Any], others: list[Any]) -> Iterator[Any]:
    """Yield the rows that are not among `others`, counting duplicates."""
    return (Counter(rows) - Counter(others)).elements()


def facts_of(tables: Mapping[str, Table], changes: Mapping[str, RowChanges]) -> list[Fact]:
    """Return a fact for each row that is new, changed or deleted."""
    new_keys = {
        name: _generated_keys(tables[name], change) for name, change in changes.items() if len(tables[name].key) == 1
    }
    facts = []
    for name, (added, removed) in changes.items():
        table = tables[name]
        unmatched = {_key_of(table, row) or index: row for index, row in enumerate(removed)}
        for row in added:
            earlier = unmatched.pop(_key_of(table, row), None)
            if earlier is not None:
                row = {
                    column: value for column, value in row.items() if column in table.key or value != earlier[column]
                }
            content = _comparable(name, _with_marked_keys(name, table, row, new_keys))
            facts.append(Fact.of(NEW if earlier is None else CHANGED, name, content))
        for row in unmatched.values():
            content = {column: row[column] for column in table.key} or row
            facts.append(Fact.of(DELETED, name, _comparable(name, content)))
    return facts


def _key_of(table: Table, row: Row) -> tuple[str, ...]:
    return tuple(repr(row[column]) for column in table.key)


def _generated_keys(table: Table, change: RowChanges) -> set[int]:
    [column] = table.key
    added, removed = ({row[column] for row in rows if type(row[column]) is int} for rows in change)
    return added - removed


def _with_marked_keys(name: str, table: Table, row: Row, new_keys: Mapping[str, set[int]]) -> Row:
    """Mark new integer keys as ids, also in foreign keys, because two correct requests may get theirs in any order."""
    owners = dict.fromkeys(table.key if len(table.key) == 1 else (), name) | table.references
    marked = dict(row)
    for column, owner in owners.items():
        if type(row.get(column)) is int and row[column] in new_keys.get(owner, ()):
            marked[column] = f"{MARK}{owner}_{row[column]}"
    return marked


def _comparable(table: str, row: Row) -> Row:
    """Unpack a row's values, so that a mask hides only the part of one that varies."""
    content: Row = {}
    for column, value in row.items():
        if value is None or value == "":
            # A column that varies is masked as a whole, but a missing password hash must still show.
            content[column + IS_EMPTY] = value
        elif (table, column) == (sessions.TABLE, sessions.DATA_COLUMN):
            # Its compression would defeat the masks, and it alone shows that a login link worked twice.
            content[column] = sessions.decode(value)
        elif value in ([], {}):  # it has no leaves, so the column would seem to be unchanged
            content[column] = str(value)
        elif isinstance(value, bytes) or (isinstance(value, str) and value.startswith(("{", "["))):
            content[column] = parse(value) or str(value)
        else:
            content[column] = value
    return content
