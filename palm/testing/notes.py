"""Carries notes from a test to pytest's summary.

A test can pass because the simulation differs from production, for example because its processes share a global. The
user should learn of that, but a warning would fail a correct test under `-W error`. So PALM collects such notes here,
and its pytest plugin attaches them to the test's report, which also reaches the main process under pytest-xdist.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple


class Note(NamedTuple):
    """The arguments of `add_note`."""

    text: str
    example: str = ""


class Output(NamedTuple):
    """The text that pytest has captured for the report of the running test."""

    stdout: str = ""
    stderr: str = ""
    log: str = ""


_pending: dict[str, str] = {}
"""The first example of each text. `explore` repeats a test, and with it the test's notes."""
_updated: dict[Hashable, str] = {}

uncaptured: Callable[[], AbstractContextManager[bool]] = lambda: nullcontext(False)  # noqa: E731  # a default
"""Suspends pytest's capture of the output, and yields whether there was any. PALM's plugin sets it."""

swap_output: Callable[[Output], Output] = lambda new: Output()  # noqa: E731  # a default
"""Replaces the captured output of a machine's `TestCase`, and returns the old one. PALM's plugin sets it."""


def add_note(text: str, example: str = "") -> None:
    """Add one line to pytest's summary.

    Equal texts are shown once, with one test and its `example`. One line of a dependency may concern every request, so
    the request belongs in `example`.
    """
    _pending.setdefault(text, example)


def update_note(key: Hashable, text: str) -> None:
    """Add one line to pytest's summary, in place of the one that the running test has added with the same key."""
    _updated[key] = text


def print_now(text: str) -> None:
    """Print a text that cannot wait for the end of the test."""
    print(text, flush=True)  # noqa: T201  # pytest may not be running
    with uncaptured() as was_captured:
        if was_captured:
            print(text, file=sys.stderr, flush=True)  # noqa: T201  # pytest shows its own reports only later


def take_notes() -> list[str]:
    """Remove and return the texts that have been added since the last call."""
    return list(take_notes_with_examples())


def take_notes_with_examples() -> dict[str, str]:
    notes = _pending | dict.fromkeys(_updated.values(), "")
    _pending.clear()
    _updated.clear()
    return notes
