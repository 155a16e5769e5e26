"""Defines `ReportText`, which holds the text that describes a scenario action in reports."""

from __future__ import annotations

from typing import NamedTuple


class ReportText(NamedTuple):
    """The phrases that describe one scenario action in reports.

    The attribute `template` is a format string, such as "{} was cut", whose placeholder receives the action's target. A
    report also prints how many things the action affected, followed by a phrase. The attribute `singular` is the phrase
    for a count of one, such as "frame was lost", and `plural` is the phrase for other counts, such as "frames were
    lost".
    """

    template: str
    singular: str = ""
    plural: str = ""
