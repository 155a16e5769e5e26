"""`ModelMachine`, which checks the history of overlapping calls against the user's sequential model."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import wraps
from math import inf
from typing import Any, ClassVar, TypeVar

from hypothesis import Phase, currently_in_test_context, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from palm.errors import BadRequest
from palm.scenario.fault_names import as_fault
from palm.search.blind_spots import REAL_SERVICE, blind_spots_of
from palm.sim.history import Interval
from palm.sim.kernel import NANOSECONDS
from palm.testing import notes, rules
from palm.testing.machine.callers import Callers
from palm.testing.machine.clock import LEAD_S, TOGETHER_NS, Clock, Instants
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import Result
from palm.testing.machine.expiry_log import ExpiryLog
from palm.testing.machine.history import Call, PastCall, tasks_beside
from palm.testing.machine.hypothesis_internals import is_abandoned
from palm.testing.machine.linearizability import TOO_MANY_STEPS, Undecided, Violation, judge_history
from palm.testing.machine.model_tally import ModelTally, Passed
from palm.testing.machine.palm_machine import INDEX, SETTLE_S, PalmMachine, is_built_in
from palm.testing.machine.planned_calls import PlannedCall, planned_calls
from palm.testing.machine.report import (
    describe_error,
    describe_expiry,
    describe_failed_start,
    describe_history,
    describe_violation,
    show_first_failure,
)
from palm.testing.machine.search.driver import Search
from palm.testing.machine.search.progress import Progress
from palm.testing.machine.search.steps import Step
from palm.testing.machine.seeds import unmutated_seeds
from palm.testing.machine.step_faults import REQUEST_FAULTS
from palm.testing.machine.tally import first_fault_ns
from palm.testing.machine.waits import NotIdle, Wait
from palm.testing.simulate import Simulation

Rule = TypeVar("Rule", bound=Callable[..., Any])

LAST_FAULTS_S = 6
"""How long the faults of the last rules continue while calls are open. Otherwise they would end before any timeout."""
MAX_FINISH_S = 60
"""The longest wait for functions whose callers no longer wait for them. It outlasts the longest delay."""
MAX_PROBED_STATES = 20
"""How many states of the model a closing call is tried on, to tell whether it reads or writes."""
MAX_RESTARTS = 3
"""How often an instance is restarted after all faults have ended. A dead instance's lock may still fail its start."""
EXAMPLES_FOR_DURATIONS = 20
"""How many examples look for the durations that a machine lacks. Some functions set an expiry only on a rare path."""
MAX_EMPTY_BUNDLES = 40
"""How many examples may be discarded for an empty bundle before any has begun. Hypothesis gives up after 50."""

_PLANNED_CALLS = st.runner().flatmap(
    lambda machine: planned_calls(machine.calls, machine._palm_step_fault_kinds(), is_timed=bool(machine._palm_clock))
)
_WAITS = st.runner().flatmap(lambda machine: st.sampled_from(machine._palm_clock.waits_s))
_CLOSING_CALLS = st.runner().flatmap(lambda machine: st.fixed_dictionaries(dict(machine.calls)))


def _needs_fault(name: str) -> Callable[[Rule], Rule]:
    return precondition(lambda machine: name in map(as_fault, machine.faults))


class ModelMachine(PalmMachine):
    """A `PalmMachine` that checks that a server behaves like a plain sequential class, even under faults.

    Clients make overlapping calls while faults hit the server, and their history must be linearizable.

    Each example is isolated as described under `palm_setup`.

    Attributes:
        server: The server class.
        model: A class with a method for each name in `calls`, which returns the right result or raises the right
            `ApplicationError`. See docs/property-tests.md#writing-a-model.
        calls: A Hypothesis strategy for the payloads of each function, by the function's name.
        faults: The kinds of fault. The default is `kill`, `pause`, `delay`, `refuse`, `lose-reply` and `cut`, and the
            others are `jump-clock` and `cut-service`. `crash` means `kill`, and `freeze` means `pause`.
        repeats: The names of the functions that may take effect again when PALM runs them again for the same call.
        may_raise: The classes of the exceptions that a function may raise without a fault, such as a deadlock. Any
            other fails the test, unless it is an `ApplicationError` or a fault explains it. A short delay does not.
        timeout_s: The timeout of each call, in simulated seconds. Defaults to 30.
        palm_sweep: Whether `TestCase` tries faults at each operation after the random examples. Defaults to True.
        palm_at_most_once: If True, the functions in `calls` get the option `at_most_once` and no `retries`, so that
            PALM never runs one again for the same call.
        palm_delayed: The names of the servers from `palm_setup` whose writes are slowed and delayed like those of
            `server`. The default, None, means all.
        palm_durations: The durations after which things expire, as seconds or `timedelta`. If there are any, the
            examples wait for them, and a model's method with a parameter `now` gets the `time.time()` of its call.
            Such a method is refused without them.
        palm_tolerance_s: By how many seconds each expiry may be late or early. Defaults to 1. A cleanup needs more.
        palm_history: For `judge`, all calls in the order of their starts, including the final ones. Each is a named
            tuple of `function`, `payload` and `answer`, which is the result, an `ApplicationError` or a `LostAnswer`.
            Its `has_answer` is False for a `LostAnswer`, and its `has_result` is True only for a result.

    Example:
        class Register:
            value = None

            def write(self, value):
                self.value = value

            def read(self):
                return self.value


        class KvUnderFaults(ModelMachine):
            server, model = Kv, Register
            calls = {"write": st.fixed_dictionaries({"value": st.integers()}), "read": st.just({})}


        TestKv = KvUnderFaults.TestCase

    See docs/property-tests.md for the rules of models.
    """

    model: ClassVar[type]
    calls: ClassVar[Mapping[str, st.SearchStrategy[Any]]]
    faults: ClassVar[Collection[str]] = ("kill", "pause", "delay", "refuse", "lose-reply", "cut")
    repeats: ClassVar[Collection[str]] = ()
    timeout_s: ClassVar[float] = 30.0  # longer than PALM's recovery from one fault, shorter than the longest delay
    palm_sweep: ClassVar[bool] = True
    palm_at_most_once: ClassVar[bool] = False
    palm_delayed: ClassVar[Collection[str] | None] = None
    palm_durations: ClassVar[Collection[float | timedelta]] = ()
    palm_tolerance_s: ClassVar[float] = 1.0
    palm_history: Sequence[PastCall] = ()
    durable = True  # no model survives the loss of its store

    _palm_is_searched = False
    """Whether a `Search` runs this example. It then does the counting and the reporting."""
    _palm_passed: Passed | None = None
    _palm_on_pass: Callable[[list[Step], Passed], None] | None = None
    """Set if Hypothesis runs this example rule by rule for a `Search`, which gets the steps that have made calls."""
    __tally: ClassVar[ModelTally]
    __has_shown_failure: ClassVar[bool]
    __empty_bundles: ClassVar[int | None]
    """The number of examples that were discarded for an empty bundle, or None once an example has begun."""

    # The messages of a job would be missing from the history.
    send = palm_send_with_fault = the_ledger_is_exact = None  # type: ignore[assignment]  # this removes a rule

    def __init_subclass__(cls, **rest: Any) -> None:
        super().__init_subclass__(**rest)
        cls.TestCase.settings = settings(cls.TestCase.settings, stateful_step_count=4, report_multiple_bugs=False)
        cls.__tally, cls.__has_shown_failure, cls.__empty_bundles = ModelTally(cls), False, 0

        @wraps(cls.TestCase.runTest)
        def run_test(case: Any) -> None:
            __tracebackhide__ = True
            Definition(cls)
            cls.__tally, progress = ModelTally(cls), Progress(cls.__name__)
            try:
                Search(cls, case.settings, progress, cls.__tally).run()
            finally:
                cls.__tally = ModelTally(cls)
                progress.clear()

        cls.TestCase.runTest = run_test  # type: ignore[method-assign, assignment]  # it is generated

    def __init__(self) -> None:
        super().__init__()
        self.__definition = Definition(type(self))
        self._palm_clock: Clock | None = self.__definition.clock
        self.__model = self.__definition.new_model()
        self.__totals = self.__tally if currently_in_test_context() else ModelTally(type(self))
        """Pasted steps are a test of their own."""
        self.__needs_clock = self.__definition.function_without_clock(self.__totals.without_field_now)
        self.__expiries = ExpiryLog()
        self.__steps: list[Step] = []
        self.__callers: Callers | None = None
        self.__waited_until_ns = 0
        self.__recovered_at_ns = -1

    def palm_setup(self, sim: Simulation) -> Any:
        """Create the server's databases and services, as for `PalmMachine`.

        Args:
            sim: The simulation of this example, which has no servers yet.

        Returns:
            Nothing, or the coroutine of an `async` method.
        """

    def palm_result(self, function: str, field: str | int | None = None, index: int = -1) -> Result:
        """Internal: the placeholder that `result_of` generates, as it appears in the steps of a failure."""
        return Result(function, field, index)

    def palm_end_with(self, closing: Mapping[str, Any]) -> None:
        """Internal: set the payloads of the final calls. It is a step of the sweep if `begin` is the user's own."""
        self.__closing = [self.__definition.call(0, *item) for item in closing.items()]

    def bundle(self, name: str) -> Any:
        """Internal: return the values of a bundle. A strategy that has an alternative to an empty one does work."""
        values, cls = super().bundle(name), type(self)
        if not values and cls.__empty_bundles is not None:
            cls.__empty_bundles += 1
            if cls.__empty_bundles >= MAX_EMPTY_BUNDLES:
                raise BadRequest(
                    f"{cls.__name__}.calls uses the Bundle {name!r}, but calls are generated before any has run: use "
                    "palm.testing.result_of to pass on a result"
                )
        return values

    def _palm_serve(self, sim: Simulation, name: str) -> None:
        sim.timeline.has_model = True
        if currently_in_test_context() and Phase.generate in settings().phases:
            # Any random example may be the first to reach a write from C. Files are still compared after the stop.
            sim.real_io.follow_calls()
            sim.real_io.stop_following_calls()
        if self._palm_clock is None:
            self.__expiries.start()
        if self.palm_at_most_once:
            sim.cluster.at_most_once[name] = set(self.calls)
        super()._palm_serve(sim, name)

    def _palm_server_names(self) -> list[str]:
        return super()._palm_server_names() if hasattr(self, "route") else [self.__definition.server_name]

    @classmethod
    def _palm_opaque_classes(cls) -> list[type]:
        return [cls.model]

    @classmethod
    def _palm_step_fault_kinds(cls) -> set[str]:
        cuts = {name for name, method in (("cut", cls.cut), ("cut-service", cls.cut_service)) if is_built_in(method)}
        return super()._palm_step_fault_kinds().union(cuts, REQUEST_FAULTS).intersection(map(as_fault, cls.faults))

    # -- rules --------------------------------------------------------------------------------------------------------

    @initialize(seed=st.runner().flatmap(lambda _: unmutated_seeds()), calls=_PLANNED_CALLS, closing=_CLOSING_CALLS)
    def begin(self, seed: int, calls: Sequence[PlannedCall] = (), closing: Mapping[str, Any] | None = None) -> None:
        """Internal: start the cluster and some calls, because Hypothesis may have switched `make_calls` off."""
        type(self).__empty_bundles = None
        if currently_in_test_context():  # a report shows the output of one example
            notes.swap_output(notes.Output())
        self.palm_end_with(closing or {})
        self.__steps.append(("begin", {"closing": closing or {}}))
        super().begin(seed)
        if "cut-service" in self.faults:
            self.__definition.check_services(self._sim._services.names)
            self._sim.has_generated_cuts = True
        self._palm_injector.delayed_servers = self.__definition.delayed_servers(self._sim.cluster.instances)
        self._palm_injector.slows_writes = True
        if self._palm_clock:
            self._sim.cluster.world.kernel.on_clock_read = self._palm_injector.note_clock_read
        name, kind = self._sim.instance(self.names[0]).server, getattr(type(self).server, "kind", "")
        self.__callers = Callers(self._sim, name, kind, self._palm_injector, self.timeout_s, self.__definition)
        self.make_calls(calls)

    @rule(calls=_PLANNED_CALLS)
    def make_calls(self, calls: Sequence[PlannedCall]) -> None:
        """Internal: the Hypothesis rule that starts calls. Later rules' faults can hit them too."""
        assert self.__callers is not None, "rules run after `begin`"
        self.__steps.append(("make_calls", {"calls": calls}))
        if self.__needs_clock:  # a delay would shorten an expiry that is set to a point in time
            calls = [(*call[:3], None) for call in calls]
        planned = [(self.__definition.call(client, name, payload), fault) for client, name, payload, fault in calls]
        self.__callers.start(planned, self.palm_headers)
        self._step()

    # Hypothesis chooses evenly among the rules, but a fault shows only in the calls that follow it.
    __second_chance = __third_chance = make_calls

    crash = _needs_fault("kill")(PalmMachine.crash)
    restart = _needs_fault("kill")(PalmMachine.restart)
    freeze = _needs_fault("pause")(PalmMachine.freeze)
    cut = _needs_fault("cut")(PalmMachine.cut)

    @_needs_fault("cut-service")
    @rule(index=INDEX, service=INDEX, link=st.sampled_from(["{0} <-> {1}", "{0} -> {1}", "{1} -> {0}"]))
    def cut_service(self, index: int, service: int, link: str) -> None:
        """Internal: the Hypothesis rule that cuts an instance off from a service."""
        services = self._sim._services.names
        self.cuts.append(rules.cut(self._sim, link.format(self._name(index), services[service % len(services)])))
        self._step()

    @_needs_fault("jump-clock")
    @rule(index=INDEX, seconds=st.sampled_from([-1, 1, -60, 60, -3600, 3600]))
    def jump_clock(self, index: int, seconds: float) -> None:
        """Internal: the Hypothesis rule that sets an instance's wall clock back or forward."""
        self._sim.inject("jump-clock", who=self._name(index), by=seconds)
        self._step()

    @precondition(lambda machine: machine._palm_clock is not None)
    @rule(seconds=_WAITS)
    def palm_wait(self, seconds: float, delayed_writes: Mapping[str, int] | None = None) -> None:
        """Internal: the Hypothesis rule that waits for the open calls, and then lets time pass.

        Args:
            seconds: The time since the end of the last call or wait.
            delayed_writes: For some instances, the position of one of their next writes. The wait continues until one
                of those is delayed, or else until an expiry that is imminent must have happened.
        """
        sim, callers, clock = self._sim, self.__callers, self._palm_clock
        assert callers is not None, "rules run after `begin`"
        if clock is None:
            raise BadRequest(f"these steps wait for an expiry, but {type(self).__name__} has no palm_durations")
        self.__finish_calls(sim, callers)
        began_ns = max([self.__waited_until_ns, *(call.ended_ns for call in callers.history)])
        until_ns = began_ns + round(seconds * NANOSECONDS)
        callers.disconnect()  # their heartbeats would be most of the cost of the wait
        self.__outlast_faults(sim, until_ns)
        wait = Wait(sim, type(self).__name__)
        try:
            wait.run(until_ns)
            if delayed_writes is not None:
                self.__wait_for_write(wait, delayed_writes, until_ns + round((LEAD_S + clock.margin_s) * NANOSECONDS))
        except NotIdle:
            self.__callers = None  # the final wait would only repeat this one
            raise
        self.__waited_until_ns = sim.cluster.world.kernel.now
        earlier = callers.wait_before_next
        callers.wait_before_next = Interval(earlier.start if earlier else began_ns, self.__waited_until_ns)

    __second_wait = __third_wait = palm_wait  # as many chances as `make_calls` has

    def __outlast_faults(self, sim: Simulation, until_ns: int) -> None:
        """Failure detection does not advance during a skip, so it must be complete before the first."""
        last_fault_ns = next((step.at_ns for step in reversed(sim.timeline.steps) if step.is_fault), -1)
        if last_fault_ns > self.__recovered_at_ns:
            recovered_ns = round((sim.now + self._palm_seconds_until_thaw(sim) + SETTLE_S) * NANOSECONDS)
            sim.idle_time.run(min(until_ns, recovered_ns))
            if recovered_ns <= until_ns:
                self.__recovered_at_ns = recovered_ns
                self.__restart_failed_starts(sim, until_ns)

    def __wait_for_write(self, wait: Wait, positions: Mapping[str, int], until_ns: int) -> None:
        injector = self._palm_injector
        earlier_faults = len(injector.injected)
        injector.delay_writes(positions)
        wait.run(until_ns, lambda: len(injector.injected) > earlier_faults)
        wait.run(self._sim.cluster.world.kernel.now + TOGETHER_NS)
        injector.delay_writes(None)

    # -- the end of an example ----------------------------------------------------------------------------------------

    def teardown(self) -> None:
        """Internal: undo all faults, make the closing calls, and judge the history."""
        __tracebackhide__ = True
        cls, sim = type(self), self.sim
        try:
            super().teardown()
        except AssertionError as error:
            if sim is not None and (reached := self.__expiries.reached(sim.timeline)):
                error.args = (f"{describe_expiry(reached)}\n{error}",)
            will_shrink = currently_in_test_context() and Phase.shrink in settings().phases
            if will_shrink and not self._palm_is_searched and not cls.__has_shown_failure:
                cls.__has_shown_failure = True
                show_first_failure(cls.__name__, error)
            raise
        finally:
            self.__expiries.stop()

    def _palm_finish(self, sim: Simulation) -> None:
        __tracebackhide__ = True
        if self.__callers is None or is_abandoned():
            return
        callers, steps_ended_s = self.__callers, sim.now
        self.__finish_calls(sim, callers)
        if self.__needs_clock:
            self.__make_closing_calls(callers, self.__closing_calls(callers))
            examples = min(EXAMPLES_FOR_DURATIONS, settings().max_examples) if currently_in_test_context() else 1
            self.__totals.note_missing_clock(self.__needs_clock, self.__expiries.durations_s, examples)
            return
        self.__check(sim, callers.history)  # a failure that is already there needs no closing calls
        self._palm_injector.cancel_pending()
        if first_fault_ns(sim.timeline) < inf:
            self.__recover(sim, callers)
        closing = self.__closing_calls(callers)
        self.__make_closing_calls(callers, closing)
        if clock := self._palm_clock:  # data that has lost its expiry looks right until then
            self.palm_wait(clock.durations_s[-1] + clock.margin_s)
            self.__make_closing_calls(callers, closing)
        undecided = self.__check(sim, callers.history)
        self.palm_history = [call.as_past_call() for call in callers.history]
        try:
            self.judge(self.sent, rules.drain(sim, self.sent))
        except AssertionError as error:
            error.add_note(describe_history(callers.history, sim.timeline))
            raise
        caveats, injector = _caveats(sim, self._palm_clock), self._palm_injector
        self._palm_passed = Passed(
            callers.history,
            sim.timeline,
            self.__model,
            undecided,
            steps_ended_s,
            callers.left_out,
            caveats,
            injector.watched_writes,
            injector.reachable_instances(),
            [fault.step for fault in injector.injected],
        )
        if self._palm_on_pass is not None:
            self._palm_on_pass(self.__steps, self._palm_passed)
        elif not self._palm_is_searched:
            self.__count(self._palm_passed)

    def __finish_calls(self, sim: Simulation, callers: Callers) -> None:
        sim.idle_time.run(round((sim.now + LAST_FAULTS_S) * NANOSECONDS), lambda: callers.is_idle)
        self._palm_undo_faults(sim)
        callers.wait()

    def __recover(self, sim: Simulation, callers: Callers) -> None:
        """End all faults, including those of the user's own rules, and let the interrupted functions finish."""
        sim.script.heal()
        for instance in sim.cluster.all_instances:
            if not instance.is_up and instance.index < sim.cluster.sizes[instance.server]:
                sim.restart(instance.name)
        clocks = [instance.host.clock for instance in sim.cluster.all_instances if instance.host is not None]
        latest = max(clock.wall_offset for clock in clocks)
        for clock in clocks:
            clock.wall_offset = max(latest, 0)  # going back would be another fault
        sim.idle_time.run(self._palm_injector.background_end_ns)
        sim.run(self.step_s)  # an instance that was frozen may have messages to start
        sim.idle_time.run(round((sim.now + MAX_FINISH_S) * NANOSECONDS), lambda: not sim.timeline.running)
        callers.disconnect()  # their heartbeats would be most of the cost of the wait
        sim.run(SETTLE_S)  # a dead instance's lock may have to expire
        self.__restart_failed_starts(sim)
        self.__recovered_at_ns = sim.cluster.world.kernel.now

    def __restart_failed_starts(self, sim: Simulation, until_ns: float = inf) -> None:
        """A fault may have hit an instance while it started, and a process supervisor would try again."""
        for _ in range(MAX_RESTARTS):
            if not (failed := sim.cluster.failed_starts()):
                return
            for instance in failed:
                instance.refused = None
                sim.cluster.start(instance)
            sim.idle_time.run(round(min(until_ns, (sim.now + SETTLE_S) * NANOSECONDS)))

    def __closing_calls(self, callers: Callers) -> list[Call]:
        """Reads go first, because a write could erase the damage."""
        reached = [transition.state for transition in self.__model.transitions.values() if transition.state]
        states = list(dict.fromkeys([self.__model.start, *reached]))[-MAX_PROBED_STATES:]
        possible = list(filter(callers.fill_in_results, self.__closing))
        for call in possible:
            call.called_ns = self._sim.cluster.world.kernel.now
        return sorted(possible, key=lambda call: self.__model.write_rank(call, states))

    def __make_closing_calls(self, callers: Callers, closing: list[Call]) -> None:
        """Each call is repeated, to reach every instance."""
        calls = [replace(call, is_closing=True, instance=index) for call in closing for index in range(len(self.names))]
        callers.start([(call, None) for call in calls], self.palm_headers)
        callers.wait()

    def __check(self, sim: Simulation, history: list[Call]) -> Undecided | None:
        __tracebackhide__ = True
        spots = blind_spots_of(sim.real_io.found.values())
        is_search = currently_in_test_context() and bool(self._palm_step_fault_kinds())
        self.__totals.add_blind_spots(spot for spot in spots if is_search or spot.cause == REAL_SERVICE)
        self.__totals.refuse_blind_pass([REAL_SERVICE])  # data from earlier examples would be blamed on the server
        for call in history:
            # Explanations name a run by its payload, which several functions may share.
            for run in call.attempts:
                run.payload = str(call)
        for run in tasks_beside(history, sim.timeline) if self._palm_clock else ():
            if not run.payload.startswith(run.function):  # a sweeper's payload is often empty
                run.payload = f"{run.function}({run.payload})"
        self._palm_injector.describe_injected()
        faults_began_ns = first_fault_ns(sim.timeline)
        for call in history:
            is_undisturbed = call.is_closing or call.ended_ns < faults_began_ns
            is_undisturbed |= bool(call.runs) and self._palm_injector.has_raised_without_excuse(call.runs[-1])
            if call.error is None or not is_undisturbed or self.__definition.allows_error(call):
                continue
            if down := sim.cluster.failed_starts():
                raise AssertionError(describe_failed_start(down[0], call, history, sim.timeline))
            raise AssertionError(describe_error(call, history, sim.timeline))
        instants = self._palm_clock and Instants(self._palm_clock, history, self._palm_injector.fault_intervals())
        verdict = judge_history(self.__model, history, self.__definition.repeats, instants)
        if not isinstance(verdict, Violation):
            return TOO_MANY_STEPS if sim.timeline.is_full else verdict
        if self.repeats and sim.timeline.is_full:  # some runs were not recorded
            return TOO_MANY_STEPS
        raise AssertionError(describe_violation(verdict, history, sim.timeline))

    def __count(self, example: Passed) -> None:
        """Count an example of `run_state_machine_as_test`, or one whose steps were pasted into a test."""
        __tracebackhide__ = True
        if currently_in_test_context():
            reason = "run_state_machine_as_test cannot make one: use the machine's TestCase"
            self.__totals.sweep = f"there was no sweep, because {reason}"
        self.__totals.add(example)
        if not currently_in_test_context() or self._palm_has_seen_enough():
            self.__totals.refuse_blind_pass()

    def _palm_has_seen_enough(self) -> bool:
        is_counted = currently_in_test_context() and not self._palm_is_searched and self._palm_on_pass is None
        return is_counted and self.__tally.examples >= settings().max_examples

    @classmethod
    def _palm_warn_if_weak(cls) -> None:
        cls.__tally.warn_if_weak()


def _caveats(sim: Simulation, clock: Clock | None) -> dict[str, str]:
    caveats = {}
    for instance in sim.cluster.all_instances:
        if instance.refused is not None:  # the machine has restarted it, which would hide that
            caveats["failed start"] = f"{instance.name} failed to start: {instance.refused}"
    if clock and clock.tolerance_s >= clock.durations_s[0]:
        caveats["tolerance"] = (
            f"a palm_tolerance_s of {clock.tolerance_s:g} also excuses an immediate expiry of what should last "
            f"{clock.durations_s[0]:g} s"
        )
    return caveats
