"""Defines `ReportText`, which holds the text that describes a scenario action in reports."""

from __future__ import annotations

from typing import NamedTuple


class ReportText(NamedTuple):
    """The phrases that describe one scenario action in reports.

    The attribute `template` is a format string, such as "{} was cut", whose placeholder receives the action's target.
    The attributes `singular` and `plural` are the singular and plural phrases printed after the number of things that
    the action affected, such as "frame was lost" and "frames were lost".
    """

    template: str
    singular: str = ""
    plural: str = ""
