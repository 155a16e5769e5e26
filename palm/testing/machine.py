"""`PalmMachine`, a Hypothesis state machine that injects faults into a simulated cluster of the user's server."""

from __future__ import annotations

import warnings
from collections import Counter
from contextlib import ExitStack
from typing import Any, Callable, ClassVar

from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from palm.sim.network import Rule
from palm.testing import rules
from palm.testing.explorer.session import WeakTestWarning
from palm.testing.simulate import Simulation, simulate

SETTLE_S = 10.0
"""The time that the test waits after a job's last result, so that every process learns that the job has ended. The wait
is long enough for broken connections to be re-established first.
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
"""How many messages must fail before a machine warns that none has succeeded, if nothing tells it that its last example
has ended. A few may fail only because Hypothesis begins with empty payloads.
"""

_INDEX = st.integers(0, 63)
_SECONDS = st.sampled_from([0.1, 1.0, 5.0, 20.0])


class PalmMachine(RuleBasedStateMachine):
    """A Hypothesis state machine that tests your server under random faults. To use it, subclass it and set the
    `server` and `route` attributes.

    The built-in Hypothesis rules send jobs, crash, freeze and restart server instances, cut and restore network links,
    and let time pass. You can add your own rules with `hypothesis.stateful.rule`. After every rule, the machine checks
    that each message sent is accounted for as either finished or in flight. At the end of a test, the machine undoes
    all faults, waits for every message to finish, and passes the results to the `judge` method for checking.

    A message whose function raises is not a failure. If no message of any example succeeds, the test gives a
    `WeakTestWarning` with the exception.

    Attributes:
        server: The server class.
        route: The function to call, as `"server.function"`.
        instances: The number of instances. Defaults to 2.
        service_s: The simulated seconds that each message takes. Defaults to 0.05.
        step_s: The simulated seconds that pass after each rule. Defaults to 0.5.
        payload: A Hypothesis strategy for payloads. Defaults to short byte strings.

    Example:
        class WordsUnderFaults(PalmMachine):
            server, route = WordServer, "words.count"

            def expected(self, payload):
                return b"%d" % len(payload.split())


        TestWords = WordsUnderFaults.TestCase
    """

    server: ClassVar[Callable[[], object]]
    route: ClassVar[str]
    instances: ClassVar[int] = 2
    service_s: ClassVar[float] = 0.05
    step_s: ClassVar[float] = 0.5
    payload: ClassVar[st.SearchStrategy[Any]] = st.binary(max_size=16)
    __outcomes: ClassVar[Counter[str]] = Counter()
    """How often each exception was raised in all the examples so far. The empty string counts the results."""
    __is_test_case = False

    def __init_subclass__(cls, **rest: Any) -> None:
        super().__init_subclass__(**rest)
        cls.TestCase.settings = SETTINGS
        cls.__outcomes, cls.__is_test_case = Counter(), False
        cls.TestCase.setUp = lambda self: cls.__on_test_case(self)  # type: ignore[method-assign]  # it is generated

    @classmethod
    def __on_test_case(cls, case: Any) -> None:
        cls.__is_test_case = True
        case.addCleanup(cls.__warn_if_all_raised)

    @classmethod
    def __warn_if_all_raised(cls) -> None:
        for text, _ in [] if cls.__outcomes[""] else cls.__outcomes.most_common(1):
            warnings.warn(f"no message had a result, so none was checked: {text}", WeakTestWarning, stacklevel=2)

    def expected(self, payload: Any) -> bytes | None:
        """Return the result that the server should produce for a payload. Override this method to have results checked.

        Args:
            payload: A payload that was sent.

        Returns:
            The expected result as bytes, or None if it cannot be predicted.
        """
        return None

    def judge(self, sent: list[rules.Sent], results: list[list[bytes]]) -> None:
        """Check the results after all jobs have ended. Override this method to add your own assertions.

        The default implementation compares the results with the values that the `expected` method returns.

        Args:
            sent: One record per job, with its `payloads` and its `job`.
            results: The results of each job, in the order in which they arrived.
        """
        for job, received in zip(sent, results, strict=True):
            expected = [self.expected(payload) for payload in job.payloads]
            predicted = [payload for payload in expected if payload is not None]
            if len(predicted) == len(job.payloads):
                surplus = Counter(received) - Counter(predicted)
                assert not surplus, f"{list(job.payloads)} gave {received}, not {predicted}"

    def __init__(self) -> None:
        super().__init__()
        self.sim: Simulation | None = None
        self.sent: list[rules.Sent] = []
        self.cuts: list[Rule] = []
        self._thawed_at = 0.0
        """The time at which the last freeze ends."""

    # -- rules --------------------------------------------------------------------------------------------------------

    @initialize(seed=st.integers(0, 2**32))
    def begin(self, seed: int) -> None:
        """Internal: the initial Hypothesis rule, which starts the simulated cluster."""
        name = self.route.partition(".")[0]
        kind = type(self).server
        self.sim = simulate(kind, name=name, instances=self.instances, service_s=self.service_s, seed=seed)
        self.sim.__enter__()
        self.client = self.sim.client()
        self.client.connect()
        self.names = [f"{name}[{index}]" for index in range(self.instances)]

    @rule(messages=st.runner().flatmap(lambda machine: st.lists(machine.payload, min_size=1, max_size=10)))
    def send(self, messages: list[Any]) -> None:
        """Internal: the Hypothesis rule that starts a job."""
        self.sent.append(rules.send(self.client, self.route, messages))
        self._step()

    @rule(index=_INDEX)
    def crash(self, index: int) -> None:
        """Internal: the Hypothesis rule that kills an instance."""
        rules.crash(self._sim, self._name(index))
        self._step()

    @rule(index=_INDEX)
    def restart(self, index: int) -> None:
        """Internal: the Hypothesis rule that restarts an instance."""
        rules.restart(self._sim, self._name(index))
        self._step()

    @rule(index=_INDEX, seconds=_SECONDS)
    def freeze(self, index: int, seconds: float) -> None:
        """Internal: the Hypothesis rule that freezes an instance."""
        rules.freeze(self._sim, self._name(index), seconds)
        self._thawed_at = max(self._thawed_at, self._sim.now + seconds)
        self._step()

    @rule(index=_INDEX, link=st.sampled_from(["client -> {}", "{} -> client", "{} <-> registry"]))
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

    @rule(seconds=_SECONDS)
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
        if self.sim is None:
            return
        sim, self.sim = self.sim, None
        with ExitStack() as stack:
            stack.push(sim)  # after an error, the simulation skips its clean-shutdown checks
            rules.heal(sim, self.cuts)
            for name in self.names:
                if not sim.instance(name).is_up:
                    rules.restart(sim, name)
            results = rules.drain(sim, self.sent)
            rules.advance(sim, max(0.0, self._thawed_at - sim.now) + SETTLE_S)
            rules.ledger_is_exact(self.sent)
            rules.nothing_is_open(sim, self.sent)
            self.judge(self.sent, results)
        for one in sim.timeline.executions:
            if one.outcome in ("returned", "raised"):
                self.__outcomes[f"{one.function} raised {one.result}" if one.outcome == "raised" else ""] += 1
        if not self.__is_test_case and self.__outcomes.total() >= MIN_FAILURES:  # as in `run_state_machine_as_test`
            self.__warn_if_all_raised()

    def _step(self) -> None:
        rules.advance(self._sim, self.step_s)

    @property
    def _sim(self) -> Simulation:
        assert self.sim is not None, "rules run between `begin` and `teardown`"
        return self.sim

    def _name(self, index: int) -> str:
        return self.names[index % len(self.names)]


__all__ = ["SETTINGS", "PalmMachine"]
