"""Defines `Told`, which holds the text that describes a scenario action in reports."""

from __future__ import annotations

from typing import NamedTuple


class Told(NamedTuple):
    """The phrases that describe one scenario action in reports.

    The attribute `done` is a format string, such as "{} was cut", whose placeholder receives the action's target. The
    attributes `one` and `more` are the singular and plural phrases printed after the number of things that the action
    affected, such as "frame was lost" and "frames were lost".
    """

    done: str
    one: str = ""
    more: str = ""
