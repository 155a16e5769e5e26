"""The `explore` decorator."""

from __future__ import annotations

import inspect
import sys
import warnings
from collections.abc import Callable, Collection, Mapping
from functools import partial, wraps
from typing import Any, overload

from palm.errors import BadRequest, did_you_mean
from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.scenario.fault_names import as_fault
from palm.search.blind_spots import checked_causes
from palm.search.faults import FAULTS
from palm.testing.explorer import examples
from palm.testing.explorer.exploration import DEFAULT_BUDGET_S, Exploration, FailedRun, Options
from palm.testing.explorer.replay_token import plan_of, token_for
from palm.testing.explorer.session import Session, WeakTestWarning
from palm.testing.injection.runner import Runner
from palm.testing.isolation.module_state import ModuleState
from palm.testing.simulate import Simulation

Test = Callable[..., Any]


@overload
def explore(test: Test, /) -> Callable[..., None]: ...


@overload
def explore(
    *,
    budget_s: float = DEFAULT_BUDGET_S,
    faults: Collection[str] = tuple(FAULTS),
    pairs: bool = True,
    pause_s: float = 8.0,
    seed: int = 0,
    registry: Mapping[str, Any] | None = None,
    can_be_secure: bool = False,
    allow_blind: Collection[str] = (),
) -> Callable[[Test], Callable[..., None]]: ...


def explore(
    test: Test | None = None,
    /,
    *,
    budget_s: float = DEFAULT_BUDGET_S,
    faults: Collection[str] = tuple(FAULTS),
    pairs: bool = True,
    pause_s: float = 8.0,
    seed: int = 0,
    registry: Mapping[str, Any] | None = None,
    can_be_secure: bool = False,
    allow_blind: Collection[str] = (),
) -> Any:
    """Run a test many times, injecting a fault at each point where its servers perform I/O or wait.

    The test gets a new `Simulation` as its argument `sim` in every run. The first run has no faults, and records the
    operations of the servers. Each later run injects one fault at one of those operations, or two if time remains. The
    first failure is raised with an explanation and a command that replays it.

    Args:
        test: The test function, which may be `async`.
        budget_s: The CPU time to spend on the test, in seconds, not counting set-up such as migrations. With
            Hypothesis's `@given`, this time is divided among the generated examples. If you give no budget, a slow test
            continues for up to 30 s in all.
        faults: The kinds of fault to inject. `crash` means `kill`, and `freeze` means `pause`.
        pairs: Whether to also try two faults in one run. If False, the test ends once every single fault has been
            tried.
        pause_s: How many seconds a `pause` or `slow` fault lasts. PALM considers a process dead once it has been
            unresponsive for 5 s, and the default is longer than that.
        seed: The random seed of the first run.
        registry: Settings of the simulated registry (etcd), passed to `Simulation`.
        can_be_secure: Whether the test may switch the cluster to secure mode, passed to `Simulation`.
        allow_blind: The causes of an inconclusive test to accept: `real-service` if a driver in C reaches a real
            service, and `unseen-writes` for writes that can get no fault, such as those of C code.

    Returns:
        An ordinary test function without the argument `sim`.

    Raises:
        BadRequest: If a fault is unknown, or if `budget_s` or `pause_s` is not positive.
        HarnessError: If the test is inconclusive.

    Example:
        @explore
        def test_no_points_are_lost(sim):
            sim.serve(Points, name="points", instances=2)
            client = sim.client()
            list(client.map([1, 2, 3], "points.earn"))
            assert client.call("points.total", "", returns=int) == 6

    See docs/testing.md#rules for the search, the budget, and the errors that do not fail a run.
    """
    for fault in [faults] if isinstance(faults, str) else faults:
        if as_fault(fault) not in FAULTS:
            raise BadRequest(f"unknown fault {fault!r}{did_you_mean(fault, FAULTS)}; choose from {', '.join(FAULTS)}")
    if not (budget_s > 0 and pause_s > 0):
        raise BadRequest(f"budget_s and pause_s must be above 0, not {budget_s!r} and {pause_s!r}")
    if test is not None and not callable(test):
        raise BadRequest(f"explore takes its options by name, as in explore(budget_s={test!r})")
    chosen = {as_fault(faults)} if isinstance(faults, str) else set(map(as_fault, faults))
    accepted = checked_causes(allow_blind, "allow_blind")
    options = Options(budget_s=budget_s, seed=seed, faults=chosen, pairs=pairs, pause_s=pause_s, allow_blind=accepted)
    decorate = partial(_decorate, options=options, sim_options={"registry": registry, "can_be_secure": can_be_secure})
    return decorate if test is None else decorate(test)


def _decorate(test: Any, options: Options, sim_options: Mapping[str, Any]) -> Callable[..., None]:
    signature = lazy_signature(test)
    if examples.is_given_test(test):
        wrapper = _wrap_given_test(test, options, sim_options)
    else:
        wrapper = _wrap_test(test, options, sim_options)
        examples.adjust_settings(wrapper)  # in case `@given` is applied on top of `@explore`
    parameters = [parameter for parameter in signature.parameters.values() if parameter.name != "sim"]
    vars(wrapper).update(__signature__=signature.replace(parameters=parameters), is_explored=True)
    return wrapper


def _wrap_given_test(test: Any, options: Options, sim_options: Mapping[str, Any]) -> Callable[..., None]:
    """Apply `explore` inside a test's `@given` wrapper, so that each Hypothesis example is explored separately."""
    test.hypothesis.inner_test = _wrap_test(test.hypothesis.inner_test, options, sim_options, has_sim=True)
    placeholder = {"sim": None} if "sim" in lazy_signature(test).parameters else {}

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        __tracebackhide__ = True
        examples.copy_settings(run, test)
        examples.adjust_settings(test)
        test(*args, **kwargs, **placeholder)

    return run


def _wrap_test(
    test: Test, options: Options, sim_options: Mapping[str, Any], *, has_sim: bool = False
) -> Callable[..., None]:
    signature = lazy_signature(test)
    outer = signature.replace(
        parameters=[parameter for parameter in signature.parameters.values() if has_sim or parameter.name != "sim"]
    )
    own_session = Session()
    wrapper_signature = lazy_signature(test, follow_wrapped=False)

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        __tracebackhide__ = True
        arguments = _arguments_by_name(outer.bind_partial(*args, **kwargs))  # `@patch` adds the missing ones

        def body(sim: Simulation, fixtures: Mapping[str, Any]) -> None:
            __tracebackhide__ = True
            fresh = {name: fixtures.get(name, value) for name, value in arguments.items()}
            if "sim" in signature.parameters:
                fresh["sim"] = sim
            keywords = dict(fresh)
            positional = _pop_positional(keywords, signature, len(args))
            if _accepts(wrapper_signature, positional, keywords):
                result = test(*positional, **keywords)
            else:  # another decorator's wrapper, such as `wrapper(sim, **kwargs)`, needs even `self` by name
                result = test(**fresh)
            if inspect.iscoroutine(result):
                sim.complete(result)

        session = Session.current or (own_session if examples.example_count() else Session())
        session.before_runs()
        if session.modules is None:
            session.modules = ModuleState(sys.modules.get(test.__module__), test_code=[test, *session.fixture_code()])
        session.modules.watch_shared_changes()
        runner = Runner(body, session.fixtures, session.modules, sim_options)
        _explore(runner, options, session, arguments)

    return run


def _arguments_by_name(bound: inspect.BoundArguments) -> dict[str, Any]:
    named: dict[str, Any] = {}
    for name, value in bound.arguments.items():
        named |= value if bound.signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD else {name: value}
    return named


def _accepts(signature: inspect.Signature, positional: list[Any], keywords: dict[str, Any]) -> bool:
    try:
        signature.bind(*positional, **keywords)
    except TypeError:
        return False
    return True


def _pop_positional(arguments: dict[str, Any], signature: inspect.Signature, count: int) -> list[Any]:
    """Remove and return the first `count` arguments, which the test's other decorators may need by position."""
    positional: list[Any] = []
    for name, parameter in signature.parameters.items():
        if len(positional) >= count or name == "sim":
            break
        if parameter.kind is inspect.Parameter.VAR_POSITIONAL:
            positional += arguments.pop(name)
        else:
            positional.append(arguments.pop(name))
    return positional


def _explore(runner: Runner, options: Options, session: Session, arguments: Mapping[str, Any]) -> None:
    __tracebackhide__ = True
    example_count = examples.example_count()
    if session.exploration is None or example_count is None:
        session.exploration = Exploration(session.override(options))
    exploration, blob = session.exploration, examples.current_example() if example_count else ""
    example = blob or repr(arguments) if example_count else None
    if session.replay or example in session.failed_examples:
        plan = plan_of(session.replay) if session.replay else session.failed_examples[example]
        failure, is_complete = exploration.replay(runner, plan, session.on_fault)
        if not is_complete and failure is None:
            text = f"the replay did not reach all faults of {plan}, because the code now performs different operations"
            warnings.warn(text, WeakTestWarning, stacklevel=3)
    else:
        failure = exploration.search(runner, exploration.options.budget_s / (example_count or 1))
    if failure is not None:
        if example is not None:
            session.failed_examples[example] = failure.plan
        session.failure, session.replay_token = failure, token_for(failure.plan, blob)
        failure.error.add_note(_failure_note(failure, session))
        raise failure.error
    if example_count is None and not session.replay:
        session.on_passed()


def _failure_note(failure: FailedRun, session: Session) -> str:
    plan = failure.plan
    lines = [""] if plan.points else ["", f"explore injected no fault in this run (seed {plan.seed})."]
    lines += [failure.explanation.as_text(), ""]
    if not failure.is_reproducible:
        lines.append("The test passed when this run was repeated, so it depends on something outside the simulation.")
    return "\n".join([*lines, f"replay: {session.replay_command()}"])
