"""The model that gives the admin page its permissions. Django also sends `migrate`'s signals only to apps with one."""

from __future__ import annotations

from typing import Any

from django.db import models


class _NoRows(models.Manager):  # type: ignore[misc]  # Django ships no types
    """Keeps commands such as `dumpdata` from querying a table that does not exist."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class Task(models.Model):  # type: ignore[misc]  # Django ships no types
    """Stands for a task in the admin. It has no table, because a journal need not be in one of Django's databases."""

    id = models.TextField(primary_key=True)

    objects = _NoRows()

    class Meta:
        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)
        permissions = (("replay_task", "Can replay task"), ("cancel_task", "Can cancel task"))

    def __str__(self) -> str:
        return str(self.id)
