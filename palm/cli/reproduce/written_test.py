"""The source of the test that `palm reproduce --write-test` writes. Every value in it is a literal."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import fields

from palm.core.route import RouteText, parse_route
from palm.testing.reproduction.values import Message, Project

_TEMPLATE = '''\
"""A failure from production, written by `palm reproduce`. This file holds the message's payload."""

from pathlib import Path

from palm.testing import reproduce


def test_message_succeeds():
{body}
'''


def route_up_to_failure(message: Message, function: str) -> RouteText:
    """Return the route without the stages after the failed one, which is `function` unless the message names it.

    Those stages have never run, so the set-up function need not have their fakes. Branches end only where they join.
    """
    route: RouteText = message.route
    stages = list(map(str, parse_route(route)))
    failed = message.stage
    if failed is None:
        failed = max((index for index, stage in enumerate(stages) if stage == function), default=len(stages))
    parts = [route] if isinstance(route, str) else list(route)
    for end in range(1, len(parts)):
        is_between_stages = isinstance(parts[end - 1], str) and isinstance(parts[end], str)
        if is_between_stages and len(parse_route(parts[:end])) > failed:
            return parts[:end]
    return route


def source_of_test(project: Project, message: Message, path: Path, needed_headers: Sequence[str]) -> str:
    """`needed_headers` names headers that the message lacks, and without which the test would miss the bug."""
    values = {
        field.name: getattr(message, field.name)
        for field in fields(message)
        if getattr(message, field.name) != field.default
    }
    values.update(at=message.at.isoformat(), setup=project.setup, settings=project.settings)
    folder = os.path.relpath(project.folder, path.resolve().parent)
    arguments = [
        *map(ascii, project.servers),
        *(f"{name}={value!a}" for name, value in values.items() if value is not None),
        f"folder=Path(__file__).parent / {folder!a}",
    ]
    lines = ["reproduce(", *(f"    {argument}," for argument in arguments), ")"]
    if needed_headers:
        reminder = f"the bug needs one of the headers {', '.join(needed_headers)}: add it above, and delete this line"
        lines.append(f"raise AssertionError({reminder!a})")
    return _TEMPLATE.format(body="\n".join(f"    {line}" for line in lines))
