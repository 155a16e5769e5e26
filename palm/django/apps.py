"""The Django app, which makes `manage.py migrate` create and upgrade the journal's tables."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.models.signals import post_migrate, pre_migrate

from palm.django import isolation
from palm.django.backend import palm_backends
from palm.django.journal import VENDORS, DjangoJournal


class PalmConfig(AppConfig):  # type: ignore[misc]  # Django ships no types
    name = "palm.django"
    label = "palm"
    verbose_name = "PALM"

    def ready(self) -> None:
        isolation.remember_real_journals()
        # The journal has its own migrations. They run first, so that a data migration can enqueue tasks.
        pre_migrate.connect(_migrate, sender=self)
        post_migrate.connect(_flush_in_tests, sender=self)


def _has_journal(alias: str) -> bool:
    """Whether a database holds a journal. The default one does if no backend is PALM's, as a test may configure one."""
    backends = palm_backends().values()
    aliases = [backend.database for backend in backends if not backend.journal_url] if backends else [DEFAULT_DB_ALIAS]
    return alias in aliases and connections[alias].vendor in VENDORS


def _migrate(using: str, **kwargs: Any) -> None:
    if _has_journal(using):
        DjangoJournal(using).migrate()


def _flush_in_tests(using: str, **kwargs: Any) -> None:
    """Delete the tasks when a `TransactionTestCase` empties the tables of the models.

    `flush` sends the signal without a plan, but so do some data migrations.
    """
    if "plan" in kwargs or not isolation.is_testing():
        return
    if _has_journal(using) and not isolation.stand_in("", using):
        DjangoJournal(using).execute("DELETE FROM palm_tasks")
    for backend in palm_backends().values():
        if isolation.stand_in(backend.journal_url, backend.database):
            with backend._table().journal.transaction() as tx:
                tx.execute("DELETE FROM palm_tasks")
