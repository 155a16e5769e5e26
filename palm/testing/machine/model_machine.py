"""`ModelMachine`, which checks the history of overlapping calls against the user's sequential model."""

from __future__ import annotations

import inspect
import sys
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from math import inf
from typing import Any, ClassVar, TypeVar

from hypothesis import Phase, currently_in_test_context, settings
from hypothesis import strategies as st
from hypothesis.control import current_build_context
from hypothesis.stateful import initialize, precondition, rule

from palm.errors import ApplicationError, HandlerFailed
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.functions import error_classes_of
from palm.testing import notes, rules
from palm.testing.machine.callers import Callers
from palm.testing.machine.definition import Definition
from palm.testing.machine.history import Call, describe
from palm.testing.machine.linearizability import TOO_MANY_STEPS, Undecided, Violation, judge_history
from palm.testing.machine.model import Model
from palm.testing.machine.palm_machine import INDEX, LINKS, SECONDS, SETTLE_S, PalmMachine, is_built_in
from palm.testing.machine.planned_calls import PlannedCall, planned_calls
from palm.testing.machine.report import describe_error, describe_violation
from palm.testing.machine.seeds import unmutated_seeds
from palm.testing.machine.step_faults import StepFault
from palm.testing.machine.tally import count_interrupted, first_fault_ns, plural
from palm.testing.simulate import Simulation
from palm.testing.weak_tests import WeakTestWarning

Rule = TypeVar("Rule", bound=Callable[..., Any])

LAST_FAULTS_S = 6
"""How long the faults of the last rules continue while calls are open. Otherwise they would end before any timeout."""
MAX_FINISH_S = 60
"""The longest wait for functions whose callers no longer wait for them. It outlasts the longest delay."""
MAX_PROBED_STATES = 20
"""How many states of the model a closing call is tried on, to tell whether it reads or writes."""

_PLANNED_CALLS = st.runner().flatmap(lambda machine: planned_calls(machine.calls, machine._palm_step_fault_kinds()))
_CLOSING_CALLS = st.runner().flatmap(lambda machine: st.fixed_dictionaries(dict(machine.calls)))


def _needs_fault(name: str) -> Callable[[Rule], Rule]:
    return precondition(lambda machine: name in machine.faults)


class ModelMachine(PalmMachine):
    """A `PalmMachine` that checks that a server behaves like a plain sequential class, even under faults.

    Clients make overlapping calls while faults hit the server, and their history must be linearizable.

    Stores are durable, and each example is isolated as described under `palm_setup`.

    Attributes:
        server: The server class.
        model: A class with a method for each name in `calls`, which returns the right result or raises the right
            `ApplicationError`. See docs/property-tests.md#writing-a-model.
        calls: A Hypothesis strategy for the payloads of each function, by the function's name.
        faults: The kinds of fault. The default is `kill`, `pause`, `delay` and `cut`, and the others are `jump-clock`
            and `cut-service`.
        repeats: The names of the functions that may take effect again when PALM runs them again for the same call.
        may_raise: The classes of the exceptions that a function may raise without a fault, such as a deadlock. Any
            other fails the test, unless it is an `ApplicationError`, or comes after a fault and before the final calls.
        timeout_s: The timeout of each call, in simulated seconds. Defaults to 30.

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
    faults: ClassVar[Collection[str]] = ("kill", "pause", "delay", "cut")
    repeats: ClassVar[Collection[str]] = ()
    may_raise: ClassVar[Collection[type[BaseException] | str]] = ()
    timeout_s: ClassVar[float] = 30.0  # longer than PALM's recovery from one fault, shorter than the longest delay
    durable = True  # no model survives the loss of its store

    # The messages of a job would be missing from the history.
    send = palm_send_with_fault = the_ledger_is_exact = None  # type: ignore[assignment]  # this removes a rule

    def __init_subclass__(cls, **rest: Any) -> None:
        super().__init_subclass__(**rest)
        cls.TestCase.settings = settings(cls.TestCase.settings, stateful_step_count=4, report_multiple_bugs=False)

    def __init__(self) -> None:
        super().__init__()
        self.__definition = Definition(type(self))
        self.__model = Model(self.model)
        self.__callers: Callers | None = None
        self.__has_cuts = False
        self.__postponed: list[Callable[[], None]] | None = None
        """The steps that wait for `teardown`. Hypothesis abandons half of its examples midway while it shrinks."""

    def palm_setup(self, sim: Simulation) -> Any:
        """Create the server's databases and services, as for `PalmMachine`.

        Args:
            sim: The simulation of this example, which has no servers yet.

        Returns:
            Nothing, or the coroutine of an `async` method.
        """

    def _palm_server_names(self) -> list[str]:
        return super()._palm_server_names() if hasattr(self, "route") else [self.__definition.server_name]

    @classmethod
    def _palm_opaque_classes(cls) -> list[type]:
        return [cls.model]

    @classmethod
    def _palm_step_fault_kinds(cls) -> set[str]:
        cuts = {name for name, method in (("cut", cls.cut), ("cut-service", cls.cut_service)) if is_built_in(method)}
        return (super()._palm_step_fault_kinds() | cuts).intersection(cls.faults)

    # -- rules --------------------------------------------------------------------------------------------------------

    @initialize(seed=st.runner().flatmap(lambda _: unmutated_seeds()), calls=_PLANNED_CALLS, closing=_CLOSING_CALLS)
    def begin(self, seed: int, calls: Sequence[PlannedCall] = (), closing: Mapping[str, Any] | None = None) -> None:
        """Internal: start the cluster and some calls, because Hypothesis may have switched `make_calls` off."""
        self.__closing = [self.__definition.call(0, *item) for item in (closing or {}).items()]
        if _is_run_by_hypothesis(self) and not _has_own_steps(type(self)):
            self.__postponed = []
        self.__perform(super().begin, seed)
        self.__perform(self.__create_callers)
        self.make_calls(calls)

    @rule(calls=_PLANNED_CALLS)
    def make_calls(self, calls: Sequence[PlannedCall]) -> None:
        """Internal: the Hypothesis rule that starts calls. Later rules' faults can hit them too."""
        planned = [(self.__definition.call(client, name, payload), fault) for client, name, payload, fault in calls]
        self.__perform(self.__start_calls, planned)

    # Hypothesis chooses evenly among the rules, but a fault shows only in the calls that follow it.
    __second_chance = __third_chance = make_calls

    @_needs_fault("kill")
    @rule(index=INDEX)
    def crash(self, index: int) -> None:
        """Internal: the Hypothesis rule that kills an instance."""
        self.__perform(super().crash, index)

    @_needs_fault("kill")
    @rule(index=INDEX)
    def restart(self, index: int) -> None:
        """Internal: the Hypothesis rule that restarts an instance."""
        self.__perform(super().restart, index)

    @_needs_fault("pause")
    @rule(index=INDEX, seconds=SECONDS)
    def freeze(self, index: int, seconds: float) -> None:
        """Internal: the Hypothesis rule that freezes an instance."""
        self.__perform(super().freeze, index, seconds)

    @_needs_fault("cut")
    @rule(index=INDEX, link=LINKS)
    def cut(self, index: int, link: str) -> None:
        """Internal: the Hypothesis rule that cuts a network link."""
        self.__has_cuts = True
        self.__perform(super().cut, index, link)

    @_needs_fault("cut-service")
    @rule(index=INDEX, service=INDEX, link=st.sampled_from(["{0} <-> {1}", "{0} -> {1}", "{1} -> {0}"]))
    def cut_service(self, index: int, service: int, link: str) -> None:
        """Internal: the Hypothesis rule that cuts an instance off from a service."""
        self.__has_cuts = True
        self.__perform(self.__cut_service, index, service, link)

    @precondition(lambda machine: machine.__has_cuts or machine.cuts)
    @rule()
    def heal(self) -> None:
        """Internal: the Hypothesis rule that restores all network links that were cut."""
        self.__has_cuts = False
        self.__perform(super().heal)

    @_needs_fault("jump-clock")
    @rule(index=INDEX, seconds=st.sampled_from([-1, 1, -60, 60, -3600, 3600]))
    def jump_clock(self, index: int, seconds: float) -> None:
        """Internal: the Hypothesis rule that sets an instance's wall clock back or forward."""
        self.__perform(self.__jump_clock, index, seconds)

    @rule(seconds=SECONDS)
    def advance(self, seconds: float) -> None:
        """Internal: the Hypothesis rule that lets time pass."""
        self.__perform(super().advance, seconds)

    def __perform(self, action: Callable[..., None], *arguments: object) -> None:
        if self.__postponed is None:
            action(*arguments)
        else:
            self.__postponed.append(partial(action, *arguments))

    def __create_callers(self) -> None:
        if "cut-service" in self.faults:
            self.__definition.check_services(self._sim.services.names)
        self._palm_injector.slows_writes = True
        name, kind = self._sim.instance(self.names[0]).server, getattr(type(self).server, "kind", "")
        self.__callers = Callers(self._sim, name, kind, self._palm_injector, self.timeout_s)

    def __start_calls(self, planned: Sequence[tuple[Call, StepFault | None]]) -> None:
        assert self.__callers is not None, "rules run after `begin`"
        self.__callers.start(planned, self.palm_headers)
        self._step()

    def __cut_service(self, index: int, service: int, link: str) -> None:
        services = self._sim.services.names
        self.cuts.append(rules.cut(self._sim, link.format(self._name(index), services[service % len(services)])))
        self._step()

    def __jump_clock(self, index: int, seconds: float) -> None:
        self._sim.inject("jump-clock", who=self._name(index), by=seconds)
        self._step()

    # -- the end of an example ----------------------------------------------------------------------------------------

    def teardown(self) -> None:
        """Internal: undo all faults, make the closing calls, and judge the history."""
        __tracebackhide__ = True
        postponed, self.__postponed = self.__postponed or [], None
        try:
            for step in () if _is_abandoned() else postponed:
                step()
        finally:
            super().teardown()

    def _palm_finish(self, sim: Simulation) -> None:
        __tracebackhide__ = True
        if self.__callers is None or _is_abandoned():
            return
        callers = self.__callers
        sim.idle_time.run(round((sim.now + LAST_FAULTS_S) * NANOSECONDS), lambda: callers.is_idle)
        self._palm_undo_faults(sim)
        callers.wait()
        self.__check(sim, callers.history)  # a failure that is already there needs no closing calls
        self._palm_injector.cancel_pending()
        if first_fault_ns(sim.timeline) < inf:
            self.__recover(sim, callers)
        callers.start([(call, None) for call in self.__closing_calls()], self.palm_headers)
        callers.wait()
        undecided = self.__check(sim, callers.history)
        self.judge(self.sent, rules.drain(sim, self.sent))
        self.__count(sim, callers.history, undecided)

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
        sim.run(self.step_s)  # an instance that was frozen may have messages to start
        sim.idle_time.run(round((sim.now + MAX_FINISH_S) * NANOSECONDS), lambda: not sim.timeline.running)
        callers.disconnect()  # their heartbeats would be most of the cost of the wait
        sim.run(SETTLE_S)  # a dead instance's lock may have to expire

    def __closing_calls(self) -> list[Call]:
        """Reads go first, because a write could erase the damage. Each call is repeated, to reach every instance."""
        reached = [transition.state for transition in self.__model.transitions.values() if transition.state]
        states = list(dict.fromkeys([self.__model.start, *reached]))[-MAX_PROBED_STATES:]
        ordered = sorted(self.__closing, key=lambda call: self.__model.count_changed_states(call, states))
        indexes = range(len(self.names))
        return [replace(call, is_closing=True, instance=index) for call in ordered for index in indexes]

    def __check(self, sim: Simulation, history: list[Call]) -> Undecided | None:
        __tracebackhide__ = True
        for call in history:
            for run in call.runs:
                run.payload = str(call)  # explanations name a run by its payload, which several functions may share
        self._palm_injector.describe_injected()
        faults_began_ns = first_fault_ns(sim.timeline)
        undisturbed = [call for call in history if call.is_closing or call.ended_ns < faults_began_ns]
        if failed := next((call for call in undisturbed if call.error and not self.__is_allowed(call)), None):
            self.__fail(describe_error(failed, history, sim.timeline))
        verdict = judge_history(self.__model, history, self.__definition.repeats)
        if not isinstance(verdict, Violation):
            return TOO_MANY_STEPS if sim.timeline.is_full else verdict
        if self.repeats and sim.timeline.is_full:  # some runs were not recorded
            return TOO_MANY_STEPS
        self.__fail(describe_violation(verdict, history, sim.timeline))
        return None

    def __is_allowed(self, call: Call) -> bool:
        assert call.error is not None, "the call has failed"
        classes = set(error_classes_of(call.error))
        if isinstance(call.error, HandlerFailed):
            kind = call.error.kind
            if call.runs and call.runs[-1].error_types[:1] == (kind,):
                classes.update(call.runs[-1].error_classes)
            elif kind == "TimeoutError":  # the function has not raised it, but has overrun its `timeout`
                classes.update(error_classes_of(TimeoutError()))
            elif kind in self.__definition.may_raise_subclasses:  # the timeline lacks the run, so only a name is known
                return True
        short_names = {name.rpartition(".")[2] for name in classes}
        return not self.__definition.may_raise.isdisjoint(classes | short_names)

    def __fail(self, report: str) -> None:
        __tracebackhide__ = True
        will_shrink = currently_in_test_context() and Phase.shrink in settings().phases
        if will_shrink and not self._palm_tally.has_shown_failure:
            self._palm_tally.has_shown_failure = True
            brief = report.rpartition("\n\n")[0]  # the explanation helps only once the example is small
            notes.print_now(f"\n{type(self).__name__} has failed, and is shrinking this example:\n{brief}\n")
        raise AssertionError(report)

    def __count(self, sim: Simulation, history: list[Call], undecided: Undecided | None) -> None:
        tally = self._palm_tally
        tally.examples += 1
        tally.messages += len(history)
        tally.failed += sum(call.error is not None for call in history)
        tally.interrupted += count_interrupted(sim.timeline)
        tally.undecided.update(undecided or ())
        for call in history:
            if call.error is not None or isinstance(call.answer, ApplicationError):
                tally.last_errors[call.function.name] = str(call.error or describe(call.answer))
            else:
                tally.succeeded.add(call.function.name)
        text = (
            f"{type(self).__name__} made {plural(tally.messages, 'call')} in {plural(tally.examples, 'example')}, of "
            f"which {tally.failed:,} had no answer; faults interrupted {plural(tally.interrupted, 'function')}"
        )
        for reason, count in tally.undecided.items():
            text += f"; histories that {reason}: {count:,}"
        notes.update_note(type(self), text)

    def _palm_has_seen_enough(self) -> bool:
        return currently_in_test_context() and self._palm_tally.examples >= settings().max_examples

    @classmethod
    def _palm_warn_if_weak(cls) -> None:
        tally = cls._palm_tally
        for name, error in tally.last_errors.items():
            if name not in tally.succeeded:
                text = f"{name} never succeeded, so its results were not checked: {error}"
                warnings.warn(text, WeakTestWarning, stacklevel=2)
        if tally.undecided.total() > tally.examples / 2:
            text = f"most histories were not checked, because they are ones that {tally.undecided.most_common()[0][0]}"
            warnings.warn(text, WeakTestWarning, stacklevel=2)


def _is_run_by_hypothesis(machine: ModelMachine) -> bool:
    return currently_in_test_context() and getattr(current_build_context().data, "hypothesis_runner", None) is machine


def _is_abandoned() -> bool:
    """Whether Hypothesis is ending the example with an exception of its own, and will ignore its outcome."""
    return type(sys.exception()).__name__ in ("StopTest", "UnsatisfiedAssumption")


@cache
def _has_own_steps(machine: type[ModelMachine]) -> bool:
    """Whether the user's code may run between the rules, and expect a simulation in which they have taken effect."""
    for name, member in inspect.getmembers(machine, inspect.isfunction):
        is_step = name in ("begin", "teardown") or any(key.startswith("hypothesis_stateful") for key in vars(member))
        if is_step and not is_built_in(member):
            return True
    return False
