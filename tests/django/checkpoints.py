"""A model of checkpoints in nested `atomic` blocks on two databases. `test_django.py` runs it in its own process."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from types import SimpleNamespace

import django
import pytest
from django.conf import settings

from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

settings.configure(
    INSTALLED_APPS=["palm.django", *["django_tasks"] * (django.VERSION < (6,))],
    DATABASES={
        "default": json.loads(os.environ["DATABASE"]),
        "legacy": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    },
)
django.setup()

from django.db import DatabaseError, connections, transaction  # noqa: E402  # it needs the settings

from palm.django import progress  # noqa: E402  # as above
from palm.django.rollbacks import watching_rollbacks  # noqa: E402  # as above

ALIASES = ["default", "legacy"]
STEPS = ["read", "read", "read", "set", "set", "set", "block", "block", "block", "write"]
RARE_STEPS = ["write", "hidden_write", "failed_write", "failing_hook"]


class HookFailed(Exception):
    pass


@dataclass
class Transaction:
    has_read: bool = False
    has_work: bool = False
    has_failing_hook: bool = False


@dataclass(eq=False)
class Block:
    alias: str
    transaction: Transaction


@dataclass
class Value:
    """A value of `set_progress`, with the blocks that were open then and have not ended."""

    number: int
    blocks: list[Block] = field(default_factory=list)


class Program:
    """Runs random steps, and keeps the values that have not been rolled back."""

    def __init__(self, rng: Random, message: SimpleNamespace) -> None:
        self.rng = rng
        self.message = message
        self.steps = STEPS + rng.sample(RARE_STEPS, 2)
        self.blocks: list[Block] = []
        self.values: list[Value] = []
        self.count = 0

    def run(self) -> None:
        for step in self.rng.choices(self.steps, k=4):
            alias = self.rng.choice(ALIASES)
            getattr(self, step)(alias)
            settled = [value.number for value in self.values if not value.blocks]
            assert self.message.progress == max(settled, default=None)
            assert progress.get_progress() in [None, *(value.number for value in self.values)]

    def transaction_on(self, alias: str) -> Transaction:
        return next((block.transaction for block in self.blocks if block.alias == alias), Transaction())

    def read(self, alias: str) -> None:
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT COUNT(*) FROM items")
        self.transaction_on(alias).has_read = True

    def write(self, alias: str) -> None:
        self.execute(alias, "INSERT INTO items VALUES (1)")

    def execute(self, alias: str, sql: str) -> None:
        self.transaction_on(alias).has_work = True
        with connections[alias].cursor() as cursor:
            cursor.execute(sql)

    def hidden_write(self, alias: str) -> None:
        self.execute(alias, "WITH new AS (SELECT 1) INSERT INTO items SELECT * FROM new")

    def failed_write(self, alias: str) -> None:
        with pytest.raises(DatabaseError), transaction.atomic(alias):
            self.execute(alias, "WITH new AS (SELECT 0) INSERT INTO items SELECT * FROM new")

    def failing_hook(self, alias: str) -> None:
        def fail() -> None:
            raise HookFailed

        if [block.alias for block in self.blocks].count(alias) == 1:  # so no savepoint can remove it again
            transaction.on_commit(fail, alias)
            self.transaction_on(alias).has_work = True
            self.transaction_on(alias).has_failing_hook = True

    def set(self, alias: str) -> None:
        self.count += 1
        progress.set_progress(self.count)
        self.values.append(Value(self.count, list(self.blocks)))

    def block(self, alias: str) -> None:
        if len(self.blocks) == 3:
            return
        block = Block(alias, self.transaction_on(alias))
        rolls_back = self.rng.random() < 0.5
        self.blocks.append(block)
        with suppress(HookFailed), transaction.atomic(alias):
            self.run()
            transaction.set_rollback(rolls_back, alias)
        self.blocks.pop()
        self.end(block, rolls_back)

    def end(self, block: Block, rolls_back: bool) -> None:
        has_only_read = block.transaction.has_read and not block.transaction.has_work
        for value in [value for value in self.values if block in value.blocks]:
            value.blocks.remove(block)
            if rolls_back and has_only_read:
                reach("a block fails before its writes")
                self.values.remove(value)
            elif rolls_back:
                reach("a value is rolled back")
                self.values.remove(value)
            elif block.transaction.has_failing_hook:
                reach("a hook fails after a commit")


@pytest.fixture
def message(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The running task's message. Both databases have the table `items`."""
    message = SimpleNamespace(_show_progress=lambda value: json.dumps(value).encode(), progress=None)
    message.set_progress = partial(setattr, message, "progress")
    message._set_checkpoint = lambda encoded: message.set_progress(json.loads(encoded))
    monkeypatch.setattr(progress, "CURRENT", SimpleNamespace(get=lambda: message))
    monkeypatch.setattr(progress, "current", lambda: message)
    for alias in ALIASES:
        connections[alias].cursor().execute("CREATE TABLE IF NOT EXISTS items (number INTEGER CHECK (number > 0))")
    return message


@pytest.mark.parametrize("is_read_only", [False, True])
def test_block_that_fails_before_a_bulk_write_drops_its_value(message: SimpleNamespace, is_read_only: bool) -> None:
    connection = connections["default"]
    cannot_write = is_read_only and connection.vendor == "postgresql"
    with watching_rollbacks(), suppress(ConnectionError), transaction.atomic(), connection.cursor() as cursor:
        if cannot_write:
            cursor.execute("SET TRANSACTION READ ONLY")
        cursor.execute("SELECT number FROM items")
        progress.set_progress(6)
        raise ConnectionError
    assert message.progress == (6 if cannot_write else None)


def test_audit_log_in_another_database_does_not_save_the_value_of_a_failed_block(message: SimpleNamespace) -> None:
    with watching_rollbacks(), suppress(ConnectionError), transaction.atomic():
        connections["default"].cursor().execute("SELECT number FROM items")
        connections["legacy"].cursor().execute("INSERT INTO items VALUES (1)")
        progress.set_progress(6)
        raise ConnectionError
    assert message.progress is None


@pytest.mark.parametrize("saves_at_end", [False, True])
@pytest.mark.parametrize(("source", "other"), [ALIASES, ALIASES[::-1]])
def test_retry_of_a_task_on_two_databases_skips_no_row(message, source: str, other: str, saves_at_end: bool) -> None:
    """One task copies each row to the other database. The other only logs there, and saves its rows at the end.

    Until they fail, the two run the same statements.
    """
    saved = set()
    for failing_row in 6, None:
        with watching_rollbacks(), suppress(ConnectionError), transaction.atomic(source):
            connections[source].cursor().execute("SELECT number FROM items")
            rows = range(progress.get_progress() or 0, 10)
            for row in rows:
                if row == failing_row:
                    raise ConnectionError
                connections[other].cursor().execute("INSERT INTO items VALUES (1)")
                if not saves_at_end:
                    saved.add(row)
                progress.set_progress(row + 1)
            saved.update(rows)
    assert saved == set(range(10))


@pytest.mark.reaches(
    "a block fails before its writes",
    "a value is rolled back",
    "a hook fails after a commit",
)
def test_checkpoint_is_the_last_value_whose_blocks_have_undone_nothing(message: SimpleNamespace) -> None:
    @random_examples(60)
    def check(seed: int) -> None:
        message.progress = None
        with watching_rollbacks():
            Program(Random(seed), message).run()

    check()
