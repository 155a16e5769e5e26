"""Reads the dotted name of a Django task, such as `shop.tasks.charge`, from its payload, for the column `name`."""

from __future__ import annotations

import json

IS_DJANGO = "SUBSTR(server, 1, 6) = 'django'"
"""The SQL condition of the indexes that only Django's tasks pay for. A query must repeat it to use them."""

MAX_NAME_LENGTH = 300


def is_dotted_name(text: object) -> bool:
    """Whether the text can be the import path of a task. A migration's module name begins with a digit."""
    if not isinstance(text, str) or len(text) > MAX_NAME_LENGTH:
        return False
    return "." in text and all(part and f"_{part}".replace("-", "_").isidentifier() for part in text.split("."))


def name_in_payload(payload: bytes) -> str:
    """Return the dotted name in a Django task's payload, or "" if it has none."""
    try:
        name = json.loads(payload)["task"]
    except (ValueError, LookupError, TypeError, RecursionError):
        return ""
    return str(name) if is_dotted_name(name) else ""
