"""Carries notes from a test to pytest's summary.

A test can pass because the simulation differs from production, for example because its processes share a global. The
user should learn of that, but a warning would fail a correct test under `-W error`. So PALM collects such notes here,
and its pytest plugin attaches them to the test's report, which also reaches the main process under pytest-xdist.
"""

from __future__ import annotations

_pending: dict[str, None] = {}
"""An ordered set, because `explore` repeats a test, and with it the test's notes."""


def add_note(text: str) -> None:
    """Add one line to pytest's summary. Equal notes are shown once, with the name of the first test that had one."""
    _pending[text] = None


def take_notes() -> list[str]:
    """Remove and return the notes that have been added since the last call."""
    notes = list(_pending)
    _pending.clear()
    return notes
