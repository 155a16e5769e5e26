"""The phrases that reports use for an action."""

from __future__ import annotations

from typing import NamedTuple


class Told(NamedTuple):
    """The phrases for one action. `done` is a sentence with {} for the action's target. `one` and `more` are the
    singular and plural of the things that it affected, if they can be counted.
    """

    done: str
    one: str = ""
    more: str = ""
