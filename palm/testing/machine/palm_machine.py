"""`PalmMachine`, a Hypothesis state machine that injects faults into a simulated cluster of the user's server."""

from __future__ import annotations

import inspect
import sys
import warnings
from contextlib import ExitStack, chdir, contextmanager
from functools import cache, cached_property, wraps
from pathlib import Path
from typing import Any, Awaitable, Callable, ClassVar, Collection, Iterator

from hypothesis import Phase, currently_in_test_context, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from palm.core.peers.callers import FORGET_SILENT_CALLER_NS
from palm.core.route import RouteText, branches_after, parse_route, stage_after
from palm.errors import ApplicationError
from palm.runtime.user_code.declarations.signatures import default_name
from palm.search.blind_spots import CAUSES, REAL_SERVICE, blind_spots_of, checked_causes, refuse_blind_pass
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Rule
from palm.sim.user_code.filesystem.file_backups import files_restored
from palm.testing import notes, rules
from palm.testing.isolation.environment import restored_environment
from palm.testing.isolation.module_state import ModuleState
from palm.testing.machine import expected_results
from palm.testing.machine.allowed_errors import AllowedErrors
from palm.testing.machine.hypothesis_internals import is_abandoned
from palm.testing.machine.seeds import unmutated_seeds
from palm.testing.machine.step_faults import StepFault, StepInjector, step_faults
from palm.testing.machine.tally import Tally, count_interrupted, plural
from palm.testing.project.empty_directory import empty_directory_hint
from palm.testing.simulate import Simulation
from palm.testing.weak_tests import WeakTestWarning

SETTLE_S = 10.0
"""The time that the test waits after a job's last result, so that every process learns that the job has ended. The wait
is long enough for broken connections to be re-established first.
"""

FORGET_CRASHED_CALLER_S = 2 * FORGET_SILENT_CALLER_NS / NANOSECONDS + SETTLE_S
"""How long a server may remember the calls of an instance that has crashed, and so never ended them. It looks for
silent callers only once in each timeout, so this can take two.
"""

SETTINGS = settings(
    deadline=None,
    stateful_step_count=12,
    # The `explain` phase is omitted: it traces every line of the simulator, which makes shrinking ten times slower.
    phases=[Phase.explicit, Phase.reuse, Phase.generate, Phase.target, Phase.shrink],
)
"""The default Hypothesis settings for `PalmMachine` tests. To change a setting, assign a value such as
`settings(SETTINGS, max_examples=1000)` to the machine's `TestCase.settings`.
"""

MIN_FAILURES = 20
"""How many messages must fail before a machine that runs without Hypothesis reports that none has succeeded."""

PACKAGE = "palm.testing.machine"
_PREFIXED_OPTIONS = {
    *("palm_setup", "palm_strict", "palm_packages", "palm_headers", "palm_allow_blind"),
    *("palm_sweep", "palm_at_most_once", "palm_delayed", "palm_durations", "palm_tolerance_s"),
}
INDEX = st.integers(0, 63)
SECONDS = st.sampled_from([0.1, 1.0, 5.0, 20.0])
LINKS = st.sampled_from(["client -> {}", "{} -> client", "{} <-> registry"])
_MESSAGES = st.runner().flatmap(lambda machine: st.lists(machine.payload, min_size=1, max_size=10))
_STEP_FAULTS = st.runner().flatmap(lambda machine: st.none() | step_faults(machine._palm_step_fault_kinds()))


class PalmMachine(RuleBasedStateMachine):
    """A Hypothesis state machine that tests your server under random faults. To use it, subclass it and set the
    `server` and `route` attributes.

    See docs/property-tests.md#jobs-with-palmmachine for the built-in Hypothesis rules. You can add your own with
    `hypothesis.stateful.rule`. After every rule, the machine checks that each message sent is accounted for as either
    finished or in flight. At the end, it passes the results to `judge`.

    Each result and each `ApplicationError` is compared with `expected`. The test also fails if a message raises any
    other exception before the first fault, or if no message of any example has a result.

    Attributes:
        server: The server class.
        route: The function to call, as `"server.function"`, or a list of stages. Start the other stages' servers in
            `palm_setup`. `server` then gets the name that is left, and only its instances get faults.
        instances: The number of instances. Defaults to 2.
        service_s: The simulated seconds that each message takes. Defaults to 0.05.
        step_s: The simulated seconds that pass after each rule. Defaults to 0.5.
        payload: A Hypothesis strategy for payloads. Defaults to short byte strings.
        palm_strict: If False, faults land only between the rules, and a message that raises or has no result is only
            counted. The instances then share their globals, unless you use `palm_setup` or `palm_packages`.
        may_raise: The classes of the exceptions that a function may raise without a fault, such as a deadlock. Any
            other fails the test, unless it is an `ApplicationError` or comes after a fault.
        palm_allow_blind: The causes of an inconclusive test that you accept, such as `["real-service"]`. See
            docs/simulated-services.md#drivers-in-c.
        palm_packages: The import names of installed packages. Each instance gets its own globals of these packages and
            of your modules. By default, all instances share the globals of libraries.
        palm_headers: The headers of the jobs, as a dict. To log in, define a method that returns the dict instead. It
            runs once in each example, after the servers have started, and its result replaces it.
        durable: If False, a key-value store loses its data when all its instances have crashed. By default, the servers
            keep it on disk, as with `palm run --db`. Any value other than `False` is ignored.
        client: The `Client` that sends the jobs. It exists after `palm_setup`, so your rules and `judge` can use
            `self.client` to call servers, read their stores and wait for tasks, which the machine does not do itself.

    Example:
        class WordsUnderFaults(PalmMachine):
            server, route = WordServer, "words.count"

            def expected(self, payload):
                return b"%d" % len(payload.split())


        TestWords = WordsUnderFaults.TestCase
    """

    server: ClassVar[Callable[[], object]]
    route: ClassVar[RouteText]
    instances: ClassVar[int] = 2
    service_s: ClassVar[float] = 0.05
    step_s: ClassVar[float] = 0.5
    payload: ClassVar[st.SearchStrategy[Any]] = st.binary(max_size=16)
    palm_strict: ClassVar[bool] = True
    may_raise: ClassVar[Collection[type[BaseException] | str]] = ()
    palm_allow_blind: ClassVar[Collection[str]] = ()
    palm_packages: ClassVar[Collection[str]] = ()
    palm_headers: Any = None  # a subclass may define a dict or a method
    # `durable` is not declared, because a subclass or a mixin may use that name for a rule or for its own state.
    __is_test_case = False
    _palm_tally: ClassVar[Tally] = Tally()

    def __init_subclass__(cls, **rest: Any) -> None:
        super().__init_subclass__(**rest)
        cls.TestCase.settings = getattr(sys.modules[PACKAGE], "SETTINGS", SETTINGS)  # a conftest may have replaced it
        cls.__is_test_case, cls._palm_tally = False, Tally()
        run_examples = cls.TestCase.runTest

        @wraps(run_examples)
        def run_test(case: Any) -> None:
            __tracebackhide__ = True
            cls.__is_test_case, cls._palm_tally = True, Tally()
            try:
                run_examples(case)
            finally:
                cls.__is_test_case = False
            cls._palm_warn_if_weak()

        cls.TestCase.runTest = run_test  # type: ignore[method-assign, assignment]  # it is generated

    @classmethod
    def _palm_warn_if_weak(cls) -> None:
        """Fail, or warn without `palm_strict`, if faults and `may_raise` have excused every message."""
        __tracebackhide__ = True
        for error, _ in [] if cls._palm_tally.results else cls._palm_tally.errors.most_common(1):
            text = f"no message had a result, so none was checked: {error}"
            assert not cls.palm_strict, f"{text}\nIf that is the right answer, return it from `expected`."
            warnings.warn(text, WeakTestWarning, stacklevel=2)

    def palm_setup(self, sim: Simulation) -> Awaitable[None] | None:
        """Create the server's databases and services. Override this method, which may be `async`.

        It runs at the start of each example, before the server starts, and can do the same as the `--setup` function
        of `palm check`. If you override it, each example starts from the same data:

        - The working directory is `sim.folder`, which starts empty. Use relative paths for the files and SQLite
          databases that this method creates, and absolute paths for those that it reads.
        - `os.environ`, and the files that servers have changed elsewhere, are restored after the example.
        - Each instance has its own globals, which are reset, as under `explore`. A global that your machine names is
          shared with the servers and is not reset, so clear it here.

        Unlike `palm check`, the machine starts no services by itself. Call `sim.postgres`, `sim.redis` or `sim.http`
        for each service, and keep the client that `sim.redis` returns if your machine reads Redis.

        Args:
            sim: The simulation of this example, which has no servers yet.

        Returns:
            Nothing, or the coroutine of an `async` method.

        Example:
            def palm_setup(self, sim):
                os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
                sim.serve(Prices, name="prices")
        """
        return None

    def expected(self, payload: Any) -> bytes | ApplicationError | None:
        """Return the result that the server should produce for a payload. Override this method to have results checked.

        Args:
            payload: A payload that was sent.

        Returns:
            The expected result as bytes, or None if it cannot be predicted. Return or raise an `ApplicationError` to
            expect an answer with its class and status.
        """
        return None

    def judge(self, sent: list[rules.Sent], results: list[list[bytes]]) -> None:
        """Check the results after all jobs have ended. Override this method to add your own assertions.

        The default implementation compares each result with the value that `expected` returns for its payload. The
        results of a reduction, and results that your override has edited or reordered, need only be among the expected
        values.

        Args:
            sent: One record per job, with its `payloads` and its `job`.
            results: The results of each job, in the order in which they arrived.
        """
        for job, received in zip(sent, results, strict=True):
            predictions = [self.__predict(payload) for payload in job.payloads]
            self._palm_tally.results += expected_results.check_answers(job, predictions)
            expected_results.check_totals(job, predictions, received)
            if not any(job is own for own in self.sent):  # an override may have changed its payloads
                continue
            if is_built_in(self.judge) or expected_results.is_unedited(job, received):
                expected_results.check_each_result(job, predictions)
            if self.palm_strict:
                expected_results.check_nothing_is_missing(job, predictions)

    def __predict(self, payload: Any) -> bytes | ApplicationError | None:
        try:
            return self.expected(payload)
        except ApplicationError as answer:
            return answer

    def __init__(self) -> None:
        super().__init__()
        _note_options_without_prefix(type(self))
        checked_causes(self.palm_allow_blind, f"{type(self).__name__}.palm_allow_blind")
        self.sim: Simulation | None = None
        self.sent: list[rules.Sent] = []
        self.cuts: list[Rule] = []
        self._thawed_at = 0.0
        """The time at which the last freeze ends."""
        self.__outer_error = sys.exception()
        self.__is_set_up = False
        self.__login_calls = 0
        """How many functions ran for `palm_headers`. Their results do not show that the jobs get any."""
        self.__isolation = ExitStack()
        """Undoes what `palm_setup` and the servers have changed outside the simulation."""

    # -- rules --------------------------------------------------------------------------------------------------------

    @initialize(seed=st.runner().flatmap(lambda _: unmutated_seeds()))
    def begin(self, seed: int) -> None:
        """Internal: the initial Hypothesis rule, which starts the simulated cluster."""
        is_durable = inspect.getattr_static(self, "durable", True) is not False
        sim = Simulation(seed=seed, durable=is_durable, allow_blind=CAUSES)  # `_palm_finish` judges those
        sim.file_reads.are_steps = True
        has_setup = type(self).palm_setup is not PalmMachine.palm_setup
        if has_setup or self.palm_strict or self.palm_packages:
            self.__start_isolated(sim, seed, has_setup=has_setup)
        else:  # the test and the servers share all globals and files, as they do in `simulate`
            self.__start_server(sim)
            sim.__enter__()
        self.sim = self.__simulation = sim
        if self.palm_send_with_fault is not None:  # any payload may be the one that reaches C code
            sim.real_io.follow_calls()
        self.client = self.sim.client()
        self.client.connect()
        self.names = [f"{self.__server_name}[{index}]" for index in range(self.instances)]
        if callable(self.palm_headers):
            self.palm_headers = self.palm_headers()
            if inspect.iscoroutine(self.palm_headers):
                self.palm_headers = sim.complete(self.palm_headers)
            self.__login_calls = len(sim.timeline.executions)

    def __start_server(self, sim: Simulation) -> None:
        kind = type(self).server
        names = self._palm_server_names()
        candidates = [name for name in names if name not in sim.cluster.instances] or names
        own_name = default_name(kind.__name__) if inspect.isclass(kind) else ""
        self.__server_name = own_name if own_name in candidates else candidates[0]
        self._palm_serve(sim, self.__server_name)

    def _palm_serve(self, sim: Simulation, name: str) -> None:
        sim.serve(type(self).server, name=name, instances=self.instances, service_s=self.service_s)

    def _palm_server_names(self) -> list[str]:
        return [stage.server for stage in parse_route(self.route)]

    @classmethod
    def _palm_opaque_classes(cls) -> list[type]:
        """Return the classes that the machine names without sharing the globals that they use."""
        return []

    def __start_isolated(self, sim: Simulation, seed: int, *, has_setup: bool) -> None:
        modules, project = _module_state_of(type(self)), Path.cwd()
        sim.on_server_module = modules.watch
        with ExitStack() as isolation, ExitStack() as on_error:
            if has_setup:
                isolation.enter_context(restored_environment(seed))
                isolation.enter_context(chdir(sim.folder))
                isolation.enter_context(self.__explaining_failed_start(sim, project))
            isolation.enter_context(modules.restored())
            if has_setup:
                isolation.enter_context(files_restored())
            on_error.enter_context(sim)
            if inspect.iscoroutine(pending := self.palm_setup(sim)):
                sim.complete(pending)
            self.__start_server(sim)
            self.__is_set_up = True
            # From here on, `teardown` closes both.
            on_error.pop_all()
            self.__isolation = isolation.pop_all()

    @contextmanager
    def __explaining_failed_start(self, sim: Simulation, project: Path) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # re-raised
            # A failure of `on_start` shows only later, when a job finds no instance.
            causes = [instance.refused for instance in sim.cluster.failed_starts()] if self.__is_set_up else [error]
            cause = next(iter(causes), None)
            if cause is not None and (hint := empty_directory_hint(cause, project)):
                error.add_note(hint)
            raise

    @rule(messages=_MESSAGES)
    def send(self, messages: list[Any]) -> None:
        """Internal: the Hypothesis rule that starts a job."""
        self.sent.append(rules.send(self.client, self.route, messages, self.palm_headers))
        self._step()

    @precondition(lambda self: self.palm_strict)
    @rule(messages=_MESSAGES, fault=_STEP_FAULTS)
    def palm_send_with_fault(self, messages: list[Any], fault: StepFault | None) -> None:
        """Internal: the Hypothesis rule that starts a job, and injects a fault into one of the next functions."""
        if fault is not None:
            self._palm_injector.arm(fault)
        if type(self).send is PalmMachine.send:  # otherwise the user's own rules start the work
            self.send(messages)

    @classmethod
    def _palm_step_fault_kinds(cls) -> set[str]:
        """A machine that has removed or replaced the rule for a fault must not get that fault inside functions."""
        kinds = {"kill"} if is_built_in(cls.crash) else set()
        return kinds | {"pause", "delay"} if is_built_in(cls.freeze) else kinds

    @cached_property
    def _palm_injector(self) -> StepInjector:
        return StepInjector(self.__simulation, self.names)

    @rule(index=INDEX)
    def crash(self, index: int) -> None:
        """Internal: the Hypothesis rule that kills an instance."""
        rules.crash(self._sim, self._name(index))
        self._step()

    @rule(index=INDEX)
    def restart(self, index: int) -> None:
        """Internal: the Hypothesis rule that restarts an instance."""
        rules.restart(self._sim, self._name(index))
        self._step()

    @rule(index=INDEX, seconds=SECONDS)
    def freeze(self, index: int, seconds: float) -> None:
        """Internal: the Hypothesis rule that freezes an instance."""
        rules.freeze(self._sim, self._name(index), seconds)
        self._thawed_at = max(self._thawed_at, self._sim.now + seconds)
        self._step()

    @rule(index=INDEX, link=LINKS)
    def cut(self, index: int, link: str) -> None:
        """Internal: the Hypothesis rule that cuts a network link."""
        self.cuts.append(rules.cut(self._sim, link.format(self._name(index))))
        self._step()

    @precondition(lambda self: self.cuts)
    @rule()
    def heal(self) -> None:
        """Internal: the Hypothesis rule that restores all network links that were cut."""
        rules.heal(self._sim, self.cuts)
        self.cuts.clear()
        self._step()

    @rule(seconds=SECONDS)
    def advance(self, seconds: float) -> None:
        """Internal: the Hypothesis rule that lets time pass."""
        rules.advance(self._sim, seconds)

    # -- invariants ---------------------------------------------------------------------------------------------------

    @invariant()
    def the_ledger_is_exact(self) -> None:
        """Internal: the invariant, checked after every step, that each job's message counts add up to the number
        sent.
        """
        rules.ledger_is_exact(self.sent)

    def teardown(self) -> None:
        """Internal: undo all faults, wait for every message, and run the final checks."""
        __tracebackhide__ = True
        if self.sim is None:
            return
        sim = self.sim
        try:
            with ExitStack() as stack:
                stack.callback(setattr, self, "sim", None)
                stack.push(self.__isolation)
                stack.push(sim)  # after an error, the simulation skips its clean-shutdown checks
                self._palm_finish(sim)
        finally:
            self._palm_tally.has_failed |= self.__is_raising() and not is_abandoned()
        # `run_state_machine_as_test` does not tell when its last example has ended.
        if not self.__is_test_case and not self.__is_raising() and self._palm_has_seen_enough():
            self._palm_warn_if_weak()

    def __is_raising(self) -> bool:
        """Hypothesis also calls `teardown` after a rule has raised."""
        return sys.exception() is not self.__outer_error

    def _palm_finish(self, sim: Simulation) -> None:
        __tracebackhide__ = True
        self._palm_undo_faults(sim)
        results = rules.drain(sim, self.sent)
        if self.palm_strict:
            self._palm_injector.cancel_pending()
            self._palm_injector.describe_injected()
        rules.advance(sim, self._palm_seconds_until_thaw(sim) + SETTLE_S)
        if sim.left_open():
            rules.advance(sim, FORGET_CRASHED_CALLER_S)
        rules.ledger_is_exact(self.sent)
        rules.nothing_is_open(sim, self.sent)
        allowed = AllowedErrors(type(self))
        for job in self.sent if self.palm_strict else ():
            expected_results.check_errors(job, sim.timeline, allowed)
        self.judge(self.sent, results)
        if not self.__is_raising():
            self.__refuse_blind_pass(sim)
        self.__count_outcomes(sim)
        self.__update_summary(sim)

    def __refuse_blind_pass(self, sim: Simulation) -> None:
        __tracebackhide__ = True
        is_search = self.palm_strict and self._palm_step_fault_kinds()
        spots = [spot for spot in blind_spots_of(sim.real_io.found.values()) if is_search or spot.cause == REAL_SERVICE]
        refuse_blind_pass(spots, self.palm_allow_blind, "palm_allow_blind = {}")

    def _palm_undo_faults(self, sim: Simulation) -> None:
        rules.heal(sim, self.cuts)
        for name in self.names:
            if not sim.instance(name).is_up:
                rules.restart(sim, name)

    def _palm_seconds_until_thaw(self, sim: Simulation) -> float:
        injector: StepInjector | None = vars(self).get("_palm_injector")
        injected_until_s = 0.0 if injector is None else injector.last_end_ns / NANOSECONDS
        return max(0.0, self._thawed_at - sim.now, injected_until_s - sim.now)

    def _palm_has_seen_enough(self) -> bool:
        tally = self._palm_tally
        if currently_in_test_context():
            return tally.examples >= settings().max_examples and not tally.has_failed
        return tally.errors.total() >= MIN_FAILURES

    def __update_summary(self, sim: Simulation) -> None:
        tally = self._palm_tally
        tally.examples += 1
        tally.interrupted += count_interrupted(sim.timeline)
        for job in self.sent:
            tally.messages += len(job.payloads)
            tally.failed += len(job.payloads) - job.job.ledger.delivered - len(job.answers)
            tally.empty += sum(ending.error is None and not ending.results for ending in job.endings.values())
        text = (
            f"{type(self).__name__} sent {plural(tally.messages, 'message')} in {plural(tally.examples, 'example')}, "
            f"of which {tally.failed:,} failed and {tally.empty:,} had no result; faults interrupted "
            f"{plural(tally.interrupted, 'function')}"
        )
        notes.update_note(type(self), text)

    def __count_outcomes(self, sim: Simulation) -> None:
        route = parse_route(self.route)
        servers = {stage.server for stage in route}
        # A message has no result yet when one of these returns.
        earlier_stages = {str(stage) for stage in route} - {
            str(stage)
            for index, stage in enumerate(route)
            if stage_after(route, index) == len(route) and not branches_after(route, index)
        }
        errors: list[str] = []
        for execution in sim.timeline.executions[self.__login_calls :]:
            if execution.function.partition(".")[0] not in servers:
                continue
            if execution.outcome == "returned" and execution.function not in earlier_stages:
                self._palm_tally.results += 1
            elif execution.outcome == "raised":
                errors.append(f"{execution.function} raised {execution.result}")
        # A message can also fail before its function runs, as with a payload of the wrong type.
        failures = (str(ending.error) for job in self.sent for ending in job.endings.values() if ending.error)
        self._palm_tally.errors.update(errors or failures)

    def _step(self) -> None:
        rules.advance(self._sim, self.step_s)

    @property
    def _sim(self) -> Simulation:
        assert self.sim is not None, "rules run between `begin` and `teardown`"
        return self.sim

    def _name(self, index: int) -> str:
        return self.names[index % len(self.names)]


def is_built_in(method: object) -> bool:
    """Whether a method is PALM's own, and has not been removed or replaced."""
    return getattr(method, "__module__", "").startswith(PACKAGE)


def _note_options_without_prefix(machine: type[PalmMachine]) -> None:
    """Not all options have the prefix. Such a name may also be the machine's own, so this is not a warning."""
    built_in = [base for base in machine.__mro__ if base.__module__.startswith(PACKAGE)]
    scopes = [dict(vars(base)) for base in machine.__mro__ if base not in built_in]
    for option in (name for base in built_in for name in vars(base) if name in _PREFIXED_OPTIONS):
        name = option.removeprefix("palm_")
        own = next((scope for scope in scopes if name in scope or option in scope), {})
        is_method = inspect.isroutine(own.get(name)) and name not in ("setup", "headers")  # those can be methods
        if name in own and option not in own and not is_method:
            notes.add_note(f"{machine.__name__} sets `{name}`, which PALM ignores: the option is `{option}`")


@cache
def _module_state_of(machine: type[PalmMachine]) -> ModuleState:
    """Return the state of the user's modules. All examples share it, since it remembers how the first one began."""
    bases = [base for base in machine.__mro__ if base not in PalmMachine.__mro__]
    own_classes = [base for base in bases if not base.__module__.startswith(PACKAGE)]
    return ModuleState(
        sys.modules.get(machine.__module__),
        own_classes,
        opaque_classes=machine._palm_opaque_classes(),
        packages=machine.palm_packages,
    )
