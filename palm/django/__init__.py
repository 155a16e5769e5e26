"""A backend for Django's task API. Add `"palm.django"` to `INSTALLED_APPS`, and see docs/django.md."""

from __future__ import annotations

from palm.django.backend import Backend
from palm.django.control import cancel
from palm.django.declarations import task
from palm.django.progress import get_progress, set_progress
from palm.django.server import Server

__all__ = ["Backend", "Server", "cancel", "get_progress", "set_progress", "task"]
