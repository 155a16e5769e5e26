"""Keeps track of the places at which a machine's runs have written, so that the summary can name those left out."""

from __future__ import annotations

from collections.abc import Iterable

from palm.sim.places import FunctionPlace, describe_places, function_place_of, is_lasting_write
from palm.sim.timeline.model import Step


class PlaceCoverage:
    """The places of one sweep.

    Attributes:
        seen: The places of all writes so far, including those inside a transaction.
        lasting: Those with a lasting write.
        tried: Those at which a fault has been injected.
    """

    def __init__(self) -> None:
        self.seen: dict[FunctionPlace, None] = {}
        self.lasting: dict[FunctionPlace, None] = {}
        self.tried = set[FunctionPlace]()

    def add_writes(self, writes: Iterable[Step]) -> None:
        for step in (step for step in writes if step.is_done):
            place = function_place_of(step)
            self.seen[place] = None
            if is_lasting_write(step):
                self.lasting[place] = None

    def describe_untried(self) -> str:
        return _describe_others(self.lasting, self.tried)

    def describe_unreached(self, probed: Iterable[FunctionPlace]) -> str:
        return _describe_others(self.seen, probed)


def _describe_others(places: Iterable[FunctionPlace], covered: Iterable[FunctionPlace]) -> str:
    """A summary names no command, so it must not name the lines of one that has had its faults."""
    lines = {(function, place.callers) for function, place in covered}
    return describe_places((function, place) for function, place in places if (function, place.callers) not in lines)
