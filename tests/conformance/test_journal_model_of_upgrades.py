"""Releases open one journal in any order, and each finds the schema that it needs or is told to upgrade."""

from __future__ import annotations

from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest import mock

import pytest

from palm import JournalError
from palm.journal import schema
from palm.journal.urls import open_journal
from palm.ports.journal import Journal
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

MIGRATIONS = [*schema.MIGRATIONS, ["CREATE TABLE palm_next (id SERIAL_KEY)"], ["ALTER TABLE palm_next ADD at TEXT"]]
ADDITIONS = [*schema.ADDITIONS, ["CREATE TABLE palm_later (id BIGINT)"], ["ALTER TABLE palm_later ADD at TEXT"]]
"""Today's, followed by those of future releases."""

DESCRIBE = {
    "sqlite": "SELECT name, sql FROM sqlite_master",
    "postgresql": """SELECT relname::text, attname::text FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
        WHERE relnamespace = current_schema()::regnamespace""",
}


class Release(NamedTuple):
    version: int
    additions: int

    def open(self, url: str) -> Journal:
        return open_journal(url, MIGRATIONS[: self.version])

    def inspect(self, journal: Journal, *, fails: bool = False) -> tuple[Release, set]:
        """Return the versions and the tables that a transaction of this release finds."""
        additions = [*ADDITIONS[: self.additions], *[["nonsense"]] * (len(ADDITIONS) if fails else 0)]
        with mock.patch.object(schema, "ADDITIONS", additions), journal.transaction(read_only=True) as tx:
            [versions] = tx.execute("SELECT version, additions FROM palm_schema")
            return Release(*versions), set(tx.execute(DESCRIBE[journal.dialect]))


@pytest.mark.reaches("an earlier release migrates after a later one", "a release is refused", "a migration is repeated")
@pytest.mark.parametrize("dialect", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def test_schema_is_that_of_the_latest_releases(dialect: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    numbers = count()

    def new_url() -> str:
        name = f"journal_{next(numbers)}"
        if dialect == "sqlite":
            return str(tmp_path / name)
        with closing(open_journal(url := request.getfixturevalue("postgres_url"))) as journal:
            with journal.transaction() as tx:
                tx.execute(f"CREATE SCHEMA {name}")
        return f"{url}?options=-csearch_path%3D{name}"

    @random_examples(6)
    def check(seed: int) -> None:
        rng, url, stored = Random(seed), new_url(), Release(0, 0)
        with ExitStack() as stack:
            for latest_version in 1, 1, 2, 2, 3, 3:
                release = Release(
                    rng.randint(max(1, latest_version - 1), latest_version), rng.randint(1, len(ADDITIONS))
                )
                journal = stack.enter_context(closing(release.open(url)))
                if release.version < stored.version:
                    reach("a release is refused")
                    for _ in range(2):
                        assert pytest.raises(JournalError, release.inspect, journal).value.reason == "newer"
                    continue
                if rng.random() < 0.2:
                    reach("a migration is repeated")
                    pytest.raises(JournalError, release.inspect, journal, fails=True)
                if release.version > stored.version and release.additions < stored.additions:
                    reach("an earlier release migrates after a later one")
                stored = Release(release.version, max(release.additions, stored.additions))
                versions, tables = release.inspect(journal)
                assert versions == stored
            assert stored.inspect(stack.enter_context(closing(stored.open(new_url())))) == (stored, tables)

    check()
