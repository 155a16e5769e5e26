"""Kills an instance between two results of a live stream, to test how the reader subscribes again.

Other faults are injected at a function's I/O and `await`s. A generator that yields without waiting has neither, so its
stream would be cut only before its first result or after its last. Here, the generator is held at one `yield`, and its
instance is killed at the moment when that result reaches the client.

A `yield` is not a step of the timeline, and only the chosen one is held. Every other run therefore keeps its timing.
"""

from __future__ import annotations

import gc
import inspect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from palm.core.message import JobId
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.sim.timeline.model import RESULT, Execution, Step
from palm.sim.user_code.effects import Effect
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file
from palm.testing.injection.plan import Plan, Point
from palm.testing.simulate import Simulation

KILLS_PER_LINE = 3
"""A reader that resumes one result early or late, or that adds up its positions, goes wrong within these."""

EXTRA_BUDGET_SHARE = 0.5
"""How much of the budget these runs may add. They come last, so that they never displace another fault."""

HOLD_POLL_NS = 50_000_000
"""How often a held generator checks whether its reader has left, in which case its result will never arrive."""


class LiveKills:
    """Numbers the live results of one run. Without faults, it collects their fault points, and otherwise it injects
    the plan's kill.
    """

    def __init__(self, sim: Simulation, plan: Plan) -> None:
        self._sim = sim
        self._is_collecting = not plan.points
        self._planned = next((point.number for point in plan.points if point.kind == RESULT), None)
        self._yielded = Counter[JobId]()
        self._total = 0
        self._seen_at = Counter[tuple[SourceLine, ...]]()
        self._ranked: list[tuple[int, Point]] = []
        self._kill_after: dict[tuple[int, int], tuple[int, Callable[[], None]]] = {}
        """For the held stream's incarnation and job number, how many results must arrive, and the kill."""
        self._arrived = Counter[tuple[int, int]]()
        if self._is_collecting or self._planned is not None:
            sim.timeline.on_yield = self._on_yield
            sim.cluster.recorder.on_live_results = self._on_arrival

    def points(self) -> list[Point]:
        """Return the kills to try. Every line gets its first before any gets its second."""
        return [point for _, point in sorted(self._ranked)]

    def _on_yield(self, execution: Execution, generator: object) -> Iterable[int]:
        work = CURRENT.get()
        if work is None or not work.batch.header.live or not self._is_live(execution, work):
            return ()
        job = work.batch.header.job
        self._total += 1
        self._yielded[job] += 1
        if self._is_collecting:
            lines = _yielding_lines(generator)
            self._seen_at[lines] += 1
            if self._seen_at[lines] <= KILLS_PER_LINE and self._sim.timeline.injector is not None:
                self._ranked.append((self._seen_at[lines], Point("kill", "after", RESULT, self._total)))
        if self._total != self._planned:
            return ()
        timeline, position = self._sim.timeline, self._yielded[job]
        step = Step(len(timeline.steps), 0, execution.instance, RESULT, self._total, f"result {position}")
        step.execution, step.source = execution, (execution.line, *_yielding_lines(generator))[-1]
        self._kill_after[job.incarnation, job.number] = position, partial(self._kill, step)
        return self._hold(work)

    def _is_live(self, execution: Execution, work: Work) -> bool:
        """During a deploy that adds `live=True`, a live stream's message can reach the function's other version."""
        instance = self._sim.instance(execution.instance).serving
        return instance is not None and instance.capacities[work.batch.header.target.function].is_live

    def _hold(self, work: Work) -> Iterator[int]:
        while self._kill_after and not work.is_cancelled():
            yield HOLD_POLL_NS

    def _on_arrival(self, incarnation: int, number: int, count: int) -> None:
        stream = incarnation, number
        self._arrived[stream] += count
        if stream in self._kill_after and self._arrived[stream] >= self._kill_after[stream][0]:
            # The client is still handling the frame.
            self._sim.cluster.world.kernel.call_soon(self._kill_after[stream][1])

    def _kill(self, step: Step) -> None:
        """Pass the step to the injector, which spares a store's last replica. The generator then continues."""
        timeline = self._sim.timeline
        process = timeline.running.get(step.execution) if step.execution is not None else None
        self._kill_after.clear()
        if process is not None and timeline.injector is not None:
            step.at_ns = self._sim.cluster.world.kernel.now
            timeline.injector(step, "after", Effect(process, RESULT, step.description, False, None, step.source))


def _yielding_lines(generator: Any) -> tuple[SourceLine, ...]:
    """Return the user's lines at which a generator and those that it delegates to are suspended, outermost first."""
    lines = []
    while frame := getattr(generator, "gi_frame", None) or getattr(generator, "ag_frame", None):
        if is_user_file(frame.f_code.co_filename):
            lines.append(SourceLine(frame.f_code.co_filename, frame.f_lineno))
            generator = getattr(generator, "gi_yieldfrom", None)
        else:
            # PALM's wrappers encode the results in a `for` loop, whose iterator is not an attribute of anything.
            generator = next(filter(_is_generator, reversed(gc.get_referents(generator))), None)
    return tuple(lines)


def _is_generator(value: object) -> bool:
    return inspect.isgenerator(value) or inspect.isasyncgen(value)
