"""Minimizes a failing scenario by trying simplifications in a fixed order.

Faults are removed first, because that makes every later run cheaper. The search then reduces the number of messages,
simplifies the faults' triggers, removes processes and shortens times. All of the simplifications are repeated until the
scenario stops shrinking. The module `candidates` defines what counts as the same failure, and the modules `smaller` and
`script` generate smaller scenarios.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Callable, Iterable, Iterator, Sequence

from palm.lab.shrink import smaller
from palm.lab.shrink.candidates import OF_JOBS, OF_SERVERS, Candidate, Moment, Sight, Trials
from palm.lab.shrink.ddmin import fewest
from palm.lab.shrink.script import faults, id_of, mended_by, on_event, steps_of, tied, untied, with_only, without_faults
from palm.scenario.document import Tree, flow, read, write

CUSTOM = "custom"
"""The name under which user-defined checks are reported. When a user-defined check fails, shrinking does not shorten
the faults, because the check may depend on their full duration.
"""
NEAR = 3
"""The number of recent event types to try when replacing a fault's fixed start time with an event that triggers it."""
_FEWER_AT_FIRST = 3
"""How many times the search halves the number of messages at its start, to make all later runs cheaper."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    faults: int
    messages: int
    processes: int

    def __str__(self) -> str:
        return f"faults {self.faults}, messages {self.messages}, processes {self.processes}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Shrunk:
    """The smallest scenario found that fails the same check as the original scenario."""

    text: str
    sight: Sight
    before: Size
    after: Size
    runs: int
    wall_s: float
    spent: bool
    """Whether the search reached its limit on time or on runs. A longer search might find a smaller scenario."""
    last_passed: str | None

    @property
    def script(self) -> list[str]:
        """The steps of the shrunk scenario's fault script, formatted as lines of YAML."""
        return [f"- {flow(step)}" for step in steps_of(read(self.text, "the shrunk scenario"))]

    def neighbours(self) -> Iterator[tuple[str, str]]:
        """Yield variants of the minimized scenario that each lack one fault, together with a description of the
        difference. If the scenario has no faults, yield the last variant that passed during the search.
        """
        tree = untied(read(self.text, "the shrunk scenario"), self.sight.started)
        ids = faults(tree)
        for left_out in ids:
            yield f"without {left_out}", write(with_only(tree, [one for one in ids if one != left_out]))
        if not ids and self.last_passed is not None:
            ours = self.text.splitlines()
            other = [line.strip() for line in self.last_passed.splitlines() if line not in ours]
            yield f"with {other[0]}" if other else "with less", self.last_passed


def shrink(text: str, file: str, runs: Trials, say: Callable[[str], None] = lambda line: None) -> Shrunk | None:
    """Shrink the scenario, or return None if the failure cannot be reproduced. `say` receives progress lines.

    The scenario text must list its faults as steps instead of a `chaos` block (see
    `palm.scenario.run.chaos.as_plain_script`).
    """
    begin = time.perf_counter()
    tree = read(text, file)
    whole = runs.first([Candidate(text=write(tree))])
    if whole is None:
        return None
    search = _Search(tree, whole[1], runs, say)
    search.run()
    return Shrunk(
        text=write(search.tree),
        sight=search.sight,
        before=_size(tree),
        after=_size(search.tree),
        runs=runs.count,
        wall_s=time.perf_counter() - begin,
        spent=runs.spent,
        last_passed=runs.passed,
    )


def _size(tree: Tree) -> Size:
    messages, processes = smaller.count_of(tree)
    return Size(faults=len(faults({**tree, "expect": {}})), messages=messages, processes=processes)


class _Search:
    """Searches for a smaller scenario that still fails the same check.

    `tree` is the smallest failing scenario found so far, and `sight` is the outcome of running it.
    """

    def __init__(self, tree: Tree, sight: Sight, runs: Trials, say: Callable[[str], None]) -> None:
        self.tree = tree
        self.sight = sight
        self._runs = runs
        self._say = say
        self._is_controlled = False

    def run(self) -> None:
        self._take([smaller.only_check(self.tree, self._runs.target.check)])
        self._while_taken(smaller.fewer_checks)
        # If the scenario also fails without any faults, remove all of its faults.
        self._is_controlled = bool(faults(self.tree)) and not self._take([without_faults(self.tree)])
        for _ in range(_FEWER_AT_FIRST):
            if not self._take([smaller.half_the_messages(self.tree)]):
                break
        self._take([untied(self.tree, self.sight.started)])
        while not self._runs.spent:
            size = write(self.tree)
            self._fewer_faults()
            self._take([tied(self.tree, self.sight.started)])
            self._to_events("at")
            for ways in (smaller.earlier_events, smaller.fewer_messages, smaller.fewer_nodes, smaller.plainer):
                self._while_taken(ways)
            self._to_events("after")
            self._while_taken(smaller.earlier_events)
            self._while_taken(smaller.rounder)
            if self._runs.target.check != CUSTOM:
                self._while_taken(smaller.shorter)
            if write(self.tree) == size:
                break

    def _fewer_faults(self) -> None:
        tree = self.tree

        def first(selections: Sequence[Sequence[str]]) -> int | None:
            return self._take_first([with_only(tree, ids) for ids in selections])

        fewest(faults(tree), first)

    def _to_events(self, key: str) -> None:
        """Trigger faults by events instead of fixed times. Convert all faults at once if the scenario then still fails,
        and otherwise one at a time.
        """
        steps = steps_of(self.tree)
        timed = [id_of(step) for step in steps if key in step and not mended_by(step, steps)]
        waiting = {step: self._triggers(step) for step in timed}
        together = {step: found[0] for step, found in waiting.items() if found}
        if together and self._take([on_event(self.tree, together)]):
            return
        for step, found in waiting.items():
            self._take(on_event(self.tree, {step: trigger}) for trigger in found)

    def _triggers(self, step: str) -> list[tuple[str, str, str, int]]:
        moments = list(self.sight.before.get(step, ()))[:NEAR]
        moments.sort(key=_liking)
        return [(one.event, one.server, one.job, one.nth) for one in moments]

    def _while_taken(self, ways: Callable[[Tree], Iterable[Tree]]) -> None:
        while not self._runs.spent and self._take(ways(self.tree)):
            pass

    def _take(self, trees: Iterable[Tree]) -> bool:
        return self._take_first(trees) is not None

    def _take_first(self, trees: Iterable[Tree]) -> int | None:
        """Run the candidate scenarios in order, and adopt the first that still fails as the new smallest scenario.
        Return its index, or None if none fails.
        """
        tried: list[Tree] = []

        def candidates() -> Iterator[Candidate]:
            for tree in trees:
                tried.append(tree)
                yield self._candidate(tree)

        found = self._runs.first(candidates())
        if found is None:
            return None
        number, sight = found
        if write(tried[number]) != write(self.tree):
            before, size = _size(self.tree), _size(tried[number])
            self.tree, self.sight = tried[number], sight
            if size != before:
                self._say(f"{self._runs.count} runs: {size}")
        return number

    def _candidate(self, tree: Tree) -> Candidate:
        control = write(without_faults(tree)) if self._is_controlled and faults(tree) else None
        return Candidate(text=write(tree), control=control, idle=self.sight.idle, extinct=self.sight.extinct)


def _liking(moment: Moment) -> int:
    return (*OF_SERVERS, *OF_JOBS).index(moment.event)
