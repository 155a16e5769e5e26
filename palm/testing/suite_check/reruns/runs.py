"""Runs a test again with at most one fault, and reads the state that it leaves."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from inspect import getmodule
from typing import NamedTuple, Protocol

from palm.errors import HarnessError
from palm.sim.cluster import ServerSpec
from palm.sim.kernel import NANOSECONDS
from palm.sim.libraries.django import caches as django_caches
from palm.sim.libraries.django.project import django_outbox
from palm.sim.timeline.functions import error_types_of
from palm.sim.timeline.model import START, Execution, Step, Timeline
from palm.sim.user_code import sandbox
from palm.sim.user_code.patching.patches import patched
from palm.tasks.names import task_name
from palm.tasks.records import parse_queue
from palm.tasks.states import state_named
from palm.testing.findings.facts import TASK, Fact, parse, parse_postgres_row
from palm.testing.findings.inspector import Inspector
from palm.testing.findings.state import data_files, read_data
from palm.testing.injection.injector import HANG_AFTER_NS, WATCHDOG_INTERVAL_NS, Hang, Injector, Limits
from palm.testing.injection.plan import Plan, Point
from palm.testing.isolation.environment import restored_environment
from palm.testing.isolation.module_source import is_test_module
from palm.testing.isolation.module_state import ModuleState
from palm.testing.simulate import Simulation
from palm.testing.suite_check.databases.rows import bare_name
from palm.testing.suite_check.reruns.calls import Calls
from palm.testing.suite_check.reruns.changed_files import FileChanges, changes_undone, without_folders
from palm.testing.suite_check.reruns.statements import Statement, failed_statement
from palm.testing.suite_check.results import NotChecked
from palm.testing.suite_check.sends.mocks import watching_mocks
from palm.testing.suite_check.sends.model import OutgoingCall

MAX_CALL_FREEZE_NS, MAX_TASK_FREEZE_NS = 12 * NANOSECONDS, 60 * NANOSECONDS
"""How long a frozen instance waits for a second copy, which may be queued behind a message that needs its lock."""
MAX_FINISH_S = 60
"""How long the functions that are running at the end of a test may continue."""
QUIET_NS = 3 * NANOSECONDS
"""The wait before idle time is skipped. It need not cover the recovery from a fault, because the test's hold does."""
_THAW_POLL_NS = NANOSECONDS // 10


class RepeatableTest(Protocol):
    """A test of pytest or unittest."""

    name: str

    def prepare(self) -> ModuleState:
        """Set up what all runs of the test share."""

    def run(self, before_teardown: Callable[[], None]) -> BaseException | None:
        """Run the test without reporting it, and return its first exception."""


class RerunSubject(NamedTuple):
    """The `position`th simulation of a test, and the `limits` that follow from its original run."""

    test: RepeatableTest
    position: int
    limits: Limits


@dataclass(frozen=True, slots=True)
class Variant:
    """How a rerun differs from the test's original run.

    Attributes:
        has_spare: Whether a single instance gets a second one, which can take over while the first is frozen.
        statement: A statement whose executions are counted.
        stop_after: The execution of `statement` after which the state is read, or 0 for the end of the test.
    """

    fault: Point | None = None
    has_spare: bool = True
    seed_offset: int = 0
    statement: Statement | None = None
    stop_after: int = 0


@dataclass(eq=False, slots=True)
class Rerun:
    """The record of one run.

    Attributes:
        copies: The call that got the fault at `fault_step`, and the later ones for its message.
        error_types: The class names of the test's exception, of its causes and of their bases.
        executed: How often the variant's statement ran.
        shared_globals: The application's globals that servers have changed, and that no kill resets.
    """

    variant: Variant
    timeline: Timeline = field(init=False)
    calls: Calls = field(default_factory=Calls)
    facts: list[Fact] = field(default_factory=list)
    failed_tasks: set[str] = field(default_factory=set)
    fault_step: Step | None = None
    copies: list[Execution] = field(default_factory=list)
    error_types: tuple[str, ...] = ()
    failed_at: Statement | None = None
    executed: int = 0
    shared_globals: list[str] = field(default_factory=list)

    @property
    def has_failed(self) -> bool:
        return bool(self.error_types)


def rerun(subject: RerunSubject, modules: ModuleState, variant: Variant) -> Rerun:
    """Raises NotChecked if the run cannot be observed."""
    run, shared = Rerun(variant), modules.watch_shared_changes()
    with changes_undone() as changes, modules.restored(), restored_environment(variant.seed_offset):
        observer = _Observer(subject, modules, run, changes)
        with (
            patched(Simulation, "palm_observer", observer),
            watching_mocks(observer.on_mock_call),
            warnings.catch_warnings(action="ignore"),
            variant.statement.watched(observer.on_statement) if variant.statement else nullcontext(),
        ):
            error = subject.test.run(observer.read_state)
    if changes.refused:
        raise NotChecked("its test writes to a dataset or another file system from C, which a rerun could not undo")
    if observer.problem:
        raise NotChecked(observer.problem)
    if error is not None:
        run.error_types, run.failed_at = error_types_of(error), failed_statement(error)
    for holder, name in shared.changed:
        if (module := getmodule(holder)) and not is_test_module(module):
            run.shared_globals.append(f"{holder.__name__}.{name}")
    return run


def outside_contact(sim: Simulation) -> str:
    """Return a reason not to repeat a simulation whose servers have had effects that nobody can undo, or ""."""
    effects = (effect.text for effect in sim.real_io.found.values() if effect.is_external)
    return next((f"a server reached outside the simulation: {text}" for text in effects), "")


class _Observer:
    """Implements `palm.testing.simulate.Observer` for one rerun."""

    def __init__(self, subject: RerunSubject, modules: ModuleState, run: Rerun, changes: FileChanges) -> None:
        self.seed_offset = run.variant.seed_offset
        self.problem = "its test did not start a new simulation when it ran again"
        self._subject, self._modules, self._run, self._changes = subject, modules, run, changes
        self._created = self._held_until_ns = 0
        self._is_open = False
        self._earlier_mails = django_outbox()
        self._mock_calls: dict[object, Fact] = {}

    def on_create(self, sim: Simulation) -> None:
        sandbox.use_globals(self._modules.globals)  # the end of an earlier simulation has undone this
        sim.on_server_module = self._modules.watch
        self._created += 1
        if self._created != self._subject.position:
            return
        self._sim, self._kernel, self._is_open = sim, sim.cluster.world.kernel, True
        self._run.timeline = sim.timeline
        sim.timeline.on_message = self._run.calls.add
        sim._services.records_requests = True
        fault = self._run.variant.fault
        self._injector = Injector(sim, Plan(0, (fault,) if fault else ()), self._subject.limits, self._on_fault)
        self._is_settled, sim.is_settled = sim.is_settled, self._note_hold
        sim.idle_time.quiet_ns = QUIET_NS
        sim.idle_time.routine.append(self._check_for_endless_test)
        self._check_for_endless_test()

    def adjust_server(self, spec: ServerSpec) -> ServerSpec:
        if not self._is_open or self._created != self._subject.position:
            return spec
        needs_spare = self._run.variant.has_spare and len(spec.machines) == 1
        return replace(spec, durable=True, machines=[*spec.machines] * (2 if needs_spare else 1))

    def before_close(self, sim: Simulation) -> None:
        if self._is_open and sim is self._sim:
            self.read_state()

    def on_mock_call(self, call: OutgoingCall) -> None:
        self._mock_calls[call.name, call.key or object()] = call.as_fact()  # calls with one key count once

    def on_statement(self) -> None:
        self._run.executed += 1
        if self._is_open and self._run.executed == self._run.variant.stop_after:
            if self._kernel.running:
                raise AssertionError("the state can be read only after the test's coroutine has ended")
            self.read_state()

    def read_state(self) -> None:
        """Let the running functions finish, and read the state. Later calls do nothing."""
        if not self._is_open:
            return
        self._is_open, sim, run = False, self._sim, self._run
        with suppress(HarnessError):  # after a hang, the simulation cannot continue
            for _ in range(MAX_FINISH_S):
                sim.run(1)
                if not sim.timeline.running:
                    break
        self._injector.disarm()
        if run.fault_step is not None and (call := run.fault_step.execution) is not None:
            run.copies = [call, *sim.timeline.copies_of(call)]
        try:
            with closing(Inspector(sim)) as inspector:
                files = data_files(sorted([*sim.folder.rglob("*"), *self._changes.paths]))
                data = read_data(sim, inspector, files, _parse_row)
                facts = [*_without_caches(data), *self._read_tasks(inspector), *self._read_outbox()]
            facts += self._mock_calls.values()
            run.facts = without_folders(facts, [str(sim.folder), *self._changes.test_folders])
            self.problem = outside_contact(sim)
        except Exception as error:  # such as a locked database; it must not pass for a failure of the test
            self.problem = f"reading the state after its test failed with {type(error).__name__}"

    def _read_outbox(self) -> Iterator[Fact]:
        for mail in django_outbox():
            if mail not in self._earlier_mails:
                yield Fact.of("mail", "", {"to": mail.recipients(), "subject": mail.subject, "text": mail.body})

    def _read_tasks(self, inspector: Inspector) -> Iterator[Fact]:
        calls = self._run.calls
        # A task that is enqueued twice matters only through its effects, but a lost one may have had none in this test.
        yield from {Fact.of(TASK, calls.name_of(call), "ran") for call in calls.messages if call.task_id}
        for id, queue, state, payload in inspector.query_tasks(
            "SELECT id, queue, state, payload FROM palm_tasks WHERE state != 'done'"
        ):
            route = parse_queue(queue).text
            content = {"state": state_named(state).public, "payload": parse(bytes(payload))}
            yield Fact.of(TASK, task_name(route, bytes(payload)) or route, content)
            if state == "failed":
                self._run.failed_tasks.add(id)

    def _on_fault(self, step: Step) -> None:
        self._run.fault_step = step
        fault, call = self._run.variant.fault, step.execution
        if fault is None or fault.fault != "pause" or call is None:
            return
        # A copy that takes longer is waiting for a lock of the frozen one.
        patience_ns = (self._subject.limits.longest_function_ns or 0) + NANOSECONDS
        ends_ns = self._kernel.now + patience_ns + (MAX_TASK_FREEZE_NS if call.task_id else MAX_CALL_FREEZE_NS)

        def thaw_if_overtaken() -> None:
            now, copies = self._kernel.now, self._sim.timeline.copies_of(call)
            if now >= ends_ns or any(copy.outcome or now - copy.began_ns > patience_ns for copy in copies):
                # The fault before the start must take as long as the others, but not run the function twice.
                self._injector.end_pause(kills=step.kind == START)
            else:
                self._kernel.call_at(now + _THAW_POLL_NS, thaw_if_overtaken)

        self._kernel.call_soon(thaw_if_overtaken)

    def _note_hold(self) -> bool:
        if self._is_settled():
            return True
        self._held_until_ns = self._kernel.now - self._sim.idle_time.skipped_ns
        return False

    def _check_for_endless_test(self) -> None:
        """End a test that polls for an effect which has been lost."""
        waited_ns = self._kernel.now - self._sim.idle_time.skipped_ns - self._held_until_ns
        if waited_ns > HANG_AFTER_NS + 3 * self._subject.limits.run_ns:
            raise Hang("the test does not end")
        self._kernel.call_at(self._kernel.now + WATCHDOG_INTERVAL_NS, self._check_for_endless_test)


def _parse_row(text: bytes) -> dict[str, object]:
    row = parse_postgres_row(text)
    return {column: parse(value) if isinstance(value, bytes) else value for column, value in row.items()}


def _without_caches(facts: list[Fact]) -> list[Fact]:
    caches = django_caches.table_names()
    return [fact for fact in facts if fact.kind != "table" or bare_name(fact.place) not in caches]
