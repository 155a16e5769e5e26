"""Notes which calls the suite's simulator tests make, and has the first of each kind checked after the suite."""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple

from palm.sim.cluster import ServerSpec
from palm.sim.places import FunctionPlace, describe_places, following_places
from palm.sim.services.cpu_time import cpu_time_s
from palm.sim.user_code.patching.patches import patched
from palm.testing.injection.injector import MIN_HANG_CPU_S, Limits
from palm.testing.injection.runner import GC_THRESHOLDS
from palm.testing.simulate import Simulation
from palm.testing.suite_check.ledger import Ledger
from palm.testing.suite_check.reruns.calls import Calls, writes_of, writing_queries_of
from palm.testing.suite_check.reruns.findings import RerunVerdict
from palm.testing.suite_check.reruns.judge import RerunJudge
from palm.testing.suite_check.reruns.runs import RepeatableTest, Rerun, RerunSubject, Variant, outside_contact, rerun
from palm.testing.suite_check.results import BUDGET_SPENT, NotChecked, Result

MAX_ATTEMPTS = 3
"""How many tests are tried for one kind of call. The first may rely on timing, while another does not."""

_SHARED = "with a simulation that other tests share"


@dataclass(slots=True)
class WatchedTest:
    """The record of the running test. `exclusion` completes the phrase "a test ...", if it is left out."""

    test: RepeatableTest
    has_passed: bool = True
    exclusion: str = ""
    simulations: int = 0
    results: dict[RerunSubject, list[Result]] = field(default_factory=dict)


class _Unfinished(NamedTuple):
    """A checked call, some of whose places have had no kill."""

    subject: RerunSubject
    first: Result
    verdicts: list[RerunVerdict]
    unkilled: list[FunctionPlace]


class Planner:
    """Implements `palm.testing.simulate.Observer` for the tests' own runs, and changes nothing in them."""

    seed_offset = 0

    def __init__(self, ledger: Ledger, budget_s: float | None) -> None:
        self._ledger, self._budget_s = ledger, budget_s
        self._open: dict[Simulation, tuple[WatchedTest, int, Calls]] = {}
        self._planned: dict[RerunSubject, list[Result]] = {}
        self._outlines: dict[str, str | None] = {}
        """The outline of each kind of call, or None if only its queries write."""
        self._unfinished: list[_Unfinished] = []
        self._attempts = Counter[tuple[str, str]]()
        self._began_s = 0.0
        self._is_in_first_round = True

    @contextmanager
    def watching(self, test: RepeatableTest) -> Iterator[WatchedTest]:
        """Watch a test's own run, with its fixtures. The caller sets `has_passed`."""
        self._watched = watched = WatchedTest(test)
        with patched(Simulation, "palm_observer", self), following_places():
            yield watched
        for sim, (_, _, calls) in self._open.items():
            if calls.messages:
                watched.exclusion = _SHARED
                self._note_calls(sim, 0, calls)
        if watched.results and not watched.has_passed:
            watched.exclusion = watched.exclusion or "that did not pass"
        if watched.exclusion:
            self._ledger.add(Result(test.name, [], reason=watched.exclusion))
        for subject, results in watched.results.items():
            for result in results:
                if watched.exclusion:
                    result.reason = f"it made these writes only in a test {watched.exclusion}"
                self._plan(subject, result)

    def on_create(self, sim: Simulation) -> None:
        watched, calls = self._watched, Calls()
        watched.simulations += 1
        if not (watched.exclusion and watched.results):  # one of `explore`'s many runs is enough
            sim.timeline.on_message = calls.add
            self._open[sim] = watched, watched.simulations, calls

    def adjust_server(self, spec: ServerSpec) -> ServerSpec:
        return spec

    def before_close(self, sim: Simulation) -> None:
        if sim not in self._open:
            return
        creator, position, calls = self._open.pop(sim)
        watched = self._watched
        if creator is watched:
            watched.exclusion = watched.exclusion or _exclusion_of(sim)
        elif calls.messages:
            watched.exclusion = _SHARED
        self._note_calls(sim, position, calls)

    def check(self, *, is_interrupted: bool = False) -> None:
        """Rerun the tests, and add the results to the ledger."""
        thresholds = gc.get_threshold()
        gc.set_threshold(*GC_THRESHOLDS)
        try:
            if not is_interrupted:
                self._check_planned()
        finally:
            gc.set_threshold(*thresholds)
            for result in (result for results in self._planned.values() for result in results):
                result.reason = "the check was interrupted"
                self._ledger.add(result)
            self._planned.clear()

    def _note_calls(self, sim: Simulation, position: int, calls: Calls) -> None:
        test = self._watched.test
        longest_ns = max((call.ended_ns - call.began_ns for call in calls.messages if call.ended_ns), default=0)
        run_ns = sim.cluster.world.kernel.now - sim.idle_time.skipped_ns
        limits = Limits(MIN_HANG_CPU_S, longest_ns, run_ns, not sim.cluster.failed_starts(), holds_test=True)
        for kind, call in calls.first_of_each_kind().items():
            result = Result(test.name, [calls.name_of(call)], kind, is_function=True, reason=outside_contact(sim))
            self._outlines[kind] = calls.outline_of(call) if writes_of(call) else None
            result.has_written = bool(writes_of(call) or writing_queries_of(call) or result.reason)
            result.gaps = [effect.text for effect in sim.real_io.found.values() if not effect.is_external]
            if call.outcome != "returned":
                result.reason = "it made these writes only in a call that raised or did not end"
            elif sim.timeline.is_full:
                result.reason = "its test has too many steps"
            self._watched.results.setdefault(RerunSubject(test, position, limits), []).append(result)
        calls.messages.clear()

    def _plan(self, subject: RerunSubject, result: Result) -> None:
        self._attempts[result.request_kind, result.reason] += 1
        if self._attempts[result.request_kind, result.reason] > MAX_ATTEMPTS:
            return
        if result.reason or not result.has_written:
            self._ledger.add(result)
        else:
            self._planned.setdefault(subject, []).append(result)

    def _check_planned(self) -> None:
        """Check one kind of call for each outline first, so that the other places use only the rest of the budget."""
        self._is_in_first_round = True
        for subject, results in self._planned.items():
            self._check_subject(subject, results)
        self._is_in_first_round = False
        for subject, results in self._planned.items():
            self._check_subject(subject, results)
        for unfinished in self._unfinished:
            self._check_other_places(unfinished)
        self._unfinished.clear()

    def _check_subject(self, subject: RerunSubject, results: list[Result]) -> None:
        run = self._rerunner(subject)
        with following_places():
            for result in list(results):
                outline = self._outlines[result.request_kind]
                if self._is_in_first_round and not (outline and self._ledger.claim("outlines", outline)):
                    continue
                self._check_call(subject, run, result)
                results.remove(result)
                if self._is_in_first_round and outline and result.reason:  # another test may do better
                    self._ledger.release("outlines", outline)

    def _rerunner(self, subject: RerunSubject) -> Callable[[Variant], Rerun]:
        prepare = cache(subject.test.prepare)

        @cache
        def run(variant: Variant) -> Rerun:
            self._check_budget()
            gc.collect(1)
            return rerun(subject, prepare(), variant)

        return run

    def _check_call(self, subject: RerunSubject, run: Callable[[Variant], Rerun], result: Result) -> None:
        claim = "reruns", result.request_kind
        if not self._ledger.claim(*claim):
            return
        self._began_s = cpu_time_s()
        try:
            judge = RerunJudge(run, result)
            judge.check()
            if judge.unkilled:
                self._unfinished.append(_Unfinished(subject, result, judge.verdicts, judge.unkilled))
        except NotChecked as error:
            result.reason = str(error)
        except Exception as error:  # whatever has gone wrong, the tests keep their results
            result.reason = f"rerunning its test failed with {type(error).__name__}"
        if result.reason:
            self._ledger.release(*claim)
        self._add_with_cost(result)

    def _check_other_places(self, call: _Unfinished) -> None:
        result = Result(call.first.test, call.first.endpoints, call.first.request_kind, is_function=True)
        self._began_s = cpu_time_s()
        with suppress(Exception), following_places():  # as when the budget ends; the call stays checked
            RerunJudge(self._rerunner(call.subject), result, call.verdicts).check_other_places(call.unkilled)
        if call.unkilled:
            result.gaps.append(f"no kill was tried after {describe_places(call.unkilled)}")
        self._add_with_cost(result)

    def _add_with_cost(self, result: Result) -> None:
        if self._is_in_first_round:
            result.cpu_s = cpu_time_s() - self._began_s
        else:
            result.extra_cpu_s = cpu_time_s() - self._began_s
        self._ledger.add(result)

    def _check_budget(self) -> None:
        if self._budget_s is not None:
            results = self._ledger.results()
            earlier_s = sum(result.cpu_s for result in results)
            if not self._is_in_first_round:
                earlier_s += sum(result.extra_cpu_s for result in results)
            if earlier_s + cpu_time_s() - self._began_s >= self._budget_s:
                raise NotChecked(BUDGET_SPENT)


def _exclusion_of(sim: Simulation) -> str:
    hypothesis = sys.modules.get("hypothesis")
    if sim.is_explored:
        return "with @explore"
    if hypothesis is not None and hypothesis.currently_in_test_context():
        return "with Hypothesis"
    return "with scripted faults" if sim.recording.faults or sim.recording.steps else ""
