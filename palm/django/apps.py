"""The Django app, which makes `manage.py migrate` create and upgrade the journal's tables."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.core import mail
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.models.signals import post_migrate, pre_migrate

from palm.django.backend import palm_backends
from palm.django.journal import VENDORS, DjangoJournal


class PalmConfig(AppConfig):  # type: ignore[misc]  # Django ships no types
    name = "palm.django"
    label = "palm"

    def ready(self) -> None:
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

    `flush` sends the signal without a plan, but so do some data migrations. `mail.outbox` exists only in tests.
    """
    if "plan" not in kwargs and hasattr(mail, "outbox") and _has_journal(using):
        DjangoJournal(using).execute("DELETE FROM palm_tasks")
