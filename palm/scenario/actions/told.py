"""The phrases that reports use for an action."""

from __future__ import annotations

from typing import NamedTuple


class Told(NamedTuple):
    """The phrases that reports use for one scenario action.

    `done` is a sentence with {} for the action's target. `one` and `more` are the singular and plural nouns for the
    things that the action affects, if those can be counted.
    """

    done: str
    one: str = ""
    more: str = ""
