"""Django's sessions, and the form in which it stores them."""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any

MODULE = "django.contrib.sessions.backends.base"
TABLE, DATA_COLUMN = "django_session", "session_data"


def watch_changes(on_change: Callable[[], None], base: Any) -> None:
    """Show which code changes a session. The SQL cannot, because a middleware saves all changes at the end."""

    def __setattr__(session: Any, name: str, value: object) -> None:
        if name == "modified" and value:
            on_change()
        super(base.SessionBase, session).__setattr__(name, value)

    base.SessionBase.__setattr__ = __setattr__


def decode(text: str) -> Any:
    """Return the contents of a stored session without checking its signature, or `text` if it has another format."""
    with suppress(ValueError, zlib.error):
        data = base64.urlsafe_b64decode(text.lstrip(".").partition(":")[0] + "==")
        return json.loads(zlib.decompress(data) if text.startswith(".") else data)
    return text
