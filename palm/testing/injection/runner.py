"""Runs a test once with a given seed and faults, and restores the process's state afterwards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from palm.sim.frame_space import starts_new_chunk
from palm.sim.services.cpu_time import cpu_time_s
from palm.sim.timeline.model import Step, Timeline
from palm.sim.user_code.filesystem.file_backups import files_restored
from palm.sim.user_code.unsupported.real_io import UnseenEffect
from palm.testing.injection.expected_errors import excuses_request, is_expected_error
from palm.testing.injection.injector import InjectedFault, Injector, Limits, Opportunity, Route
from palm.testing.injection.live_kills import LiveKills
from palm.testing.injection.plan import Plan, Point
from palm.testing.isolation.environment import restored_environment
from palm.testing.isolation.module_state import ModuleState
from palm.testing.notes import Note, add_note
from palm.testing.simulate import Simulation
from palm.testing.web.errors import reports_interruption

Fixtures = Callable[[Simulation], AbstractContextManager[Mapping[str, Any]]]
"""The type of a function that returns a context manager for setting up and tearing down a test's fixtures."""

MAX_START_S = 120.0
"""The longest time that a new client waits for server instances that are still starting, for example because they are
loading a machine learning model.
"""

GC_THRESHOLDS = (200_000, 20, 20)
RUNS_PER_COLLECTION = 10
"""The number of test runs between garbage collections. Only the young generations are collected, because collecting all
generations was measured to take an eighth of the total running time.
"""

_NOT_FAILURES = frozenset({"Skipped", "XFailed", "Exit", "HypothesisException", "StopTest"})
"""The names of the exceptions that pytest and Hypothesis raise to skip or abandon a test. The exceptions are matched by
name so that neither pytest nor Hypothesis needs to be installed.
"""


@dataclass(slots=True)
class Run:
    """The record of one execution of a test. `error` is the exception that ended the test, if any, and `setup_cpu_s`
    the CPU time that its fixtures took to set up.
    """

    plan: Plan
    timeline: Timeline
    injected: list[InjectedFault]
    opportunities: list[Opportunity]
    instances: list[str]
    has_upgrade: bool
    duration_ns: int
    error: BaseException | None
    is_error_expected: bool
    has_failed_start: bool
    unseen: list[UnseenEffect]
    setup_cpu_s: float
    serves_web: bool
    routes: list[Route] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    """The notes on the web applications, if the run had no faults."""
    live_kills: list[Point] = field(default_factory=list)
    awaits_redelivery: bool = False
    """Whether the test may have failed only because it did not wait for an interrupted task."""
    reading_actions: set[Hashable] = field(default_factory=set)
    """If so, the test's calls and queries between the fault and the failure."""
    writing_actions: set[Hashable] = field(default_factory=set)
    """If the test was held and passed, its actions that wrote after the fault."""
    missed_files: set[str] = field(default_factory=set)
    """The base names of the files that were changed only after a read, which was therefore not a step."""
    file_beyond_limit: str = ""
    """A changed file of which a read was not a step, because the run had made too many."""

    @property
    def has_failed(self) -> bool:
        return self.error is not None and not self.is_error_expected


@dataclass(slots=True)
class Runner:
    body: Callable[[Simulation, Mapping[str, Any]], None]
    fixtures: Fixtures
    modules: ModuleState
    options: Mapping[str, Any]
    """Arguments for `Simulation`."""
    restores_files: bool = True
    changing_files: set[str] = field(default_factory=set)
    """The base names of the files that a process is known to change, so that even the earlier reads are steps."""

    @starts_new_chunk
    def run(self, plan: Plan, limits: Limits, on_fault: Callable[[Step], None] | None = None) -> Run:
        __tracebackhide__ = True
        sim = Simulation(seed=plan.seed, durable=True, **self.options)
        sim.on_server_module = self.modules.watch
        sim.max_start_s = MAX_START_S
        sim.is_explored = True
        sim.file_reads.are_steps = True
        sim.file_reads.expect_changes(self.changing_files)
        if self.modules.serves_web:
            sim._use_web_clock()  # fixtures may create rows before they call `serve_web`
        sim.cluster.world.affinity_uses = affinity_uses = Counter[bytes]()
        if limits.longest_function_ns is None:
            sim.real_io.follow_calls()
        elif sim.timeline.call_log is not None:
            sim.timeline.call_log.is_closed = True  # the first run has made the same calls, and without faults
        injector = Injector(sim, plan, limits, on_fault)
        live_kills = LiveKills(sim, plan)
        sim.excuses_request = partial(excuses_request, injector.judge)
        error, is_expected, duration_ns = None, False, 0
        awaits_redelivery = False
        reading_actions, writing_actions = set[Hashable](), set[Hashable]()
        body_error: BaseException | None = None
        began_s = ready_s = cpu_time_s()
        try:
            with (
                restored_environment(plan.seed),
                self.modules.restored(),
                files_restored() if self.restores_files else nullcontext(),
                sim,
                self.fixtures(sim) as fixtures,
            ):
                ready_s = cpu_time_s()
                try:
                    self.body(sim, fixtures)
                    sim._finish_requests()
                    if limits.holds_test and injector.first_redelivery:
                        writing_actions = injector.first_redelivery.writing_actions()
                except BaseException as raised:  # classify the error while the simulation can still run
                    injector.disarm()
                    body_error = raised
                    awaits_redelivery = injector.awaits_redelivery()
                    if awaits_redelivery and injector.first_redelivery:
                        reading_actions = injector.first_redelivery.reading_actions(raised)
                    is_expected = is_expected_error(raised, sim, injector.judge)
                    raise
                finally:
                    injector.disarm()
                    duration_ns = sim.cluster.world.kernel.now - sim.idle_time.skipped_ns
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as raised:  # `pytest.fail` raises a BaseException
            if _NOT_FAILURES.intersection(kind.__name__ for kind in type(raised).__mro__):
                raise
            error = raised
            if injector.injected and raised is not body_error:  # a fixture's request may have been interrupted
                is_expected |= reports_interruption(raised, sim.now)
            if max(affinity_uses.values(), default=0) > 1:
                error.add_note("Some calls were sent without their affinity key, which is only a preference.")
        if len(sim.cluster.all_instances) > 1:
            for note in self.modules.describe_shared_changes():
                add_note(note)
        return Run(
            plan,
            sim.timeline,
            injector.injected,
            injector.opportunities,
            sim.recording.workers,
            any(fault.server is not None for fault in sim.recording.faults),
            duration_ns,
            error,
            is_expected,
            bool(sim.cluster.failed_starts()),
            list(sim.real_io.found.values()),
            ready_s - began_s,
            any(instance.program for instance in sim.cluster.all_instances),
            injector.routes,
            [] if plan.points else sim._web_notes(),
            live_kills.points(),
            awaits_redelivery,
            reading_actions,
            writing_actions,
            sim.file_reads.missed_names,
            sim.file_reads.file_beyond_limit,
        )
