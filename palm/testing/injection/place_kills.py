"""Keeps track of the places at which a search has killed a process, and plans a kill for each of the others.

The search takes turns among innermost lines. If all writes go through one helper, a short budget can thus end before
most of its callers have had a kill.
"""

from __future__ import annotations

from collections import defaultdict

from palm.sim.places import FunctionPlace, function_place_of
from palm.testing.injection.plan import Plan, Point
from palm.testing.injection.ranking import Ranking
from palm.testing.injection.runner import Run


class PlaceKills:
    """The kills after the lasting writes of one search's runs without faults.

    Args:
        is_killed: Whether each known place has had a kill. Several searches may share this.
    """

    def __init__(self, is_killed: dict[FunctionPlace, bool]) -> None:
        self._is_killed = is_killed
        self._plans = defaultdict[FunctionPlace, list[Plan]](list)
        self._places: dict[Plan, FunctionPlace] = {}

    def add_writes(self, run: Run, ranking: Ranking) -> None:
        for step, phase, _, _ in run.opportunities:
            if phase == "after" and ranking.needs_kill(step):
                place, plan = (
                    function_place_of(step),
                    Plan(run.plan.seed, (Point("kill", phase, step.kind, step.number),)),
                )
                self._is_killed.setdefault(place, False)
                self._plans[place].append(plan)
                self._places[plan] = place

    def note_tried(self, plan: Plan) -> None:
        """Note that a plan has run, or one with the same outcome."""
        if (place := self._places.get(plan)) is not None:
            self._is_killed[place] = True

    def missing(self) -> list[FunctionPlace]:
        return [place for place in self._plans if not self._is_killed[place]]

    def plans_at(self, place: FunctionPlace) -> list[Plan]:
        return self._plans.get(place, [])
