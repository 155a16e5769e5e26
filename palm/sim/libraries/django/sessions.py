"""Shows which code changes a Django session. The SQL cannot, because a middleware saves all changes at the end."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

MODULE = "django.contrib.sessions.backends.base"


def watch_changes(on_change: Callable[[], None], base: Any) -> None:
    def __setattr__(session: Any, name: str, value: object) -> None:
        if name == "modified" and value:
            on_change()
        super(base.SessionBase, session).__setattr__(name, value)

    base.SessionBase.__setattr__ = __setattr__
