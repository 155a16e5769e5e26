"""Applies calls to the user's sequential model. A mistake in the model raises `BadRequest`, which no finding does."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from types import MappingProxyType, MethodType
from typing import Any, NamedTuple

from palm.core.application_errors import label_of
from palm.errors import ApplicationError, BadRequest, did_you_mean
from palm.payloads.codecs import BadPayload, describe_hint
from palm.runtime.user_code.declarations.introspection import cached_codec
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.testing.isolation.module_source import source_of
from palm.testing.machine.history import Call, as_line, describe
from palm.testing.machine.snapshots import LostAnswer, Snapshot, Times


class Transition(NamedTuple):
    """The effect of one call on one state of the model.

    Attributes:
        state: The next state, or None if the call cannot give its answer in this state.
        prediction: The model's own answer in a one-item tuple, if it has given one.
        objection: Why a method with a parameter `result` has rejected the answer.
        needs_lost_answer: Whether the outcome may depend on the value of a lost answer.
        lost_prediction: The model's own answer to a call that has none.
    """

    state: Snapshot | None
    prediction: tuple[Any, ...] = ()
    objection: str = ""
    needs_lost_answer: bool = False
    lost_prediction: Any = None


def check_model(kind: type, functions: Iterable[str]) -> None:
    """Raise `BadRequest` unless the class can be the model of these functions."""
    for name in functions:
        method = getattr(kind, name, None)
        if not callable(method):
            public = [other for other in dir(kind) if not other.startswith("_")]
            raise BadRequest(f"the model {kind.__name__} has no method {name!r}{did_you_mean(name, public)}")
        if inspect.iscoroutinefunction(method):
            raise BadRequest(f"the model's method {kind.__name__}.{name} is async, but a model is sequential: use def")
    for name, value in _class_attributes(kind).items():
        if _is_mutable(value):
            raise _shared_attribute_error(kind, name)


def parameters_of_model(kind: type, function: str) -> list[str]:
    """Return the names of a method's parameters, without `self`."""
    method = getattr(kind, function)
    is_unbound = inspect.isfunction(method) and not isinstance(inspect.getattr_static(kind, function), staticmethod)
    return _parameters_of_method(method) if is_unbound else _parameters_of(method)


def _class_attributes(kind: type) -> dict[str, object]:
    """Return the attributes that the user has defined, and not a library such as pydantic."""
    own = [kind, *(base for base in kind.__mro__[1:] if source_of(base.__module__))]
    inherited = {name for base in kind.__mro__ if base not in own for name in vars(base)}
    attributes = {name: value for base in reversed(own) for name, value in vars(base).items()}
    return {name: value for name, value in attributes.items() if not name.startswith("__") and name not in inherited}


def _copy_defaults(model: object) -> None:
    """Make the plain class attributes part of the state, so that `self.owner = None` is no change of a new model.

    Otherwise the release of a lease that nobody holds would stand for all releases in the sweep.
    """
    attributes = getattr(model, "__dict__", {})
    for name, value in _class_attributes(type(model)).items():
        if isinstance(value, str | int | float | None):
            attributes.setdefault(name, value)


def _shared_attribute_error(kind: type, name: str) -> BadRequest:
    return BadRequest(
        f"the model's class attribute {kind.__name__}.{name} is mutable, so all copies of the model would share it: "
        "create it in __init__"
    )


def _snapshot_or_none(value: object) -> Snapshot | None:
    try:
        return Snapshot.of(value)
    except Exception:  # a `__reduce__` can raise anything, and a property has none
        return None


def _predict_alike(first: Transition, second: Transition) -> bool:
    one, other = (
        [label_of(answer) if isinstance(answer, Exception) else answer for answer in transition.prediction]
        for transition in (first, second)
    )
    return _is_equal(one, other) or _snapshot_or_none(one) == _snapshot_or_none(other)


def _is_mutable(value: object) -> bool:
    try:
        hash(value)
    except TypeError:
        return not isinstance(value, MappingProxyType)
    return False


class Model:
    """The states of a model that the calls of one example have reached.

    Attributes:
        start: The state of a new model.
        transitions: Every call that has been applied to a state, with its time if the method has a parameter `now`.
    """

    def __init__(self, kind: type, timed: Collection[str] = ()) -> None:
        """The methods that are named in `timed` get a parameter `now`."""
        self.timed = timed
        self._kind, self._name = kind, kind.__name__
        try:
            model = kind()
        except Exception as error:  # the user's code, raised again with the cause
            raise BadRequest(f"the model has a bug: {self._name}() raised {error!r}") from error
        if timed:
            _copy_defaults(model)
        self._lost = dict[Call, LostAnswer]()
        self._class_state = {name: _snapshot_or_none(value) for name, value in _class_attributes(kind).items()}
        self.start = self._snapshot(model)
        self.transitions: dict[tuple[Snapshot, Call, int], Transition] = {}

    def apply(self, state: Snapshot, call: Call, now_ns: int | None = None) -> Transition:
        """`now_ns` is the time since the start of the simulation, by default that of the call's start."""
        key = state, call, call.called_ns if now_ns is None else now_ns
        if key not in self.transitions:
            self.transitions[key] = self._run(*key)
        return self.transitions[key]

    def renew(self, state: Snapshot, call: Call, seen_ns: int, stored_ns: int) -> Snapshot | None:
        """Return the state after a call that sees an expiry at one time, and sets the next one from another.

        A method has only one `now`, so it gets `seen_ns`, and the times that it has derived from that are then moved.
        Returns None if no expiry lies between the two instants, because `apply` then gives the same state.
        """
        after = self._run(state, call, seen_ns).state
        if after is None or after == state:
            return None
        step_s = 1 if seen_ns > stored_ns else -1  # away from the expiry, and by enough to change `int(now)`
        stepped = self._run(state, call, seen_ns + step_s * NANOSECONDS).state
        times = Times.of(after)
        if stepped is None or (stepped_times := Times.of(stepped)).rest != times.rest:
            return None
        moved = {
            index: _moved(time, (stored_ns - seen_ns) / NANOSECONDS)
            for index, time in enumerate(times.values)
            if _is_same_time(_moved(time, step_s), stepped_times.values[index])
        }
        if not moved:
            return None
        if (plain := self._run(state, call, stored_ns).state) is not None:
            values, rest = Times.of(plain)
            if rest == times.rest and all(_is_same_time(time, values[index]) for index, time in moved.items()):
                return None
        return Times([moved.get(index, time) for index, time in enumerate(times.values)], times.rest).joined()

    def check_determinism(self) -> None:
        """Raise `BadRequest` if a transition is different now, as it is for a model that keeps state in a global."""
        for name, value in _class_attributes(self._kind).items():
            before = self._class_state.get(name)
            if _snapshot_or_none(value) != before and not (before and _is_equal(before.restore(), value)):
                raise _shared_attribute_error(self._kind, name)
        for (state, call, now_ns), first in reversed(self.transitions.items()):
            again = self._run(state, call, now_ns)
            if (first.state is None) != (again.state is None) or not _predict_alike(first, again):
                raise BadRequest(
                    f"the model has a bug: {self._name}.{call} gave two different answers in the same state. Keep all "
                    "its state in attributes of self, and do not use the time or random numbers"
                )

    def write_rank(self, call: Call, states: Iterable[Snapshot]) -> tuple[int, bool, bool]:
        """Return a key that sorts unanswered calls: known reads, then those that need their answer, then writes."""
        transitions = {}
        for state in states:
            with suppress(BadRequest):  # the state may be older than an id in the payload
                # Not `apply`, whose records affect the verdict.
                transitions[state] = self._run(state, call, call.called_ns)
        changes = sum(transition.state not in (None, state) for state, transition in transitions.items())
        is_unknown = all(transition.state is None for transition in transitions.values())
        needs_answer = is_unknown or _judges(getattr(self.start.restore(), call.function.name), call)
        return changes, needs_answer, self.has_written(call.function.name)

    def has_written(self, function: str) -> bool:
        """Whether any call of this function has changed a state so far."""
        return any(
            call.function.name == function and transition.state not in (None, state)
            for (state, call, _), transition in self.transitions.items()
        )

    # The sweep plans with the next three methods. It tries orders that no history has had, so they ignore all errors.

    def state_after(self, state: Snapshot, *calls: Call) -> Snapshot:
        """Return the state after the calls, even if their answers would be different in this order."""
        for call in calls:
            with suppress(BadRequest):
                state = self.apply(state, call).state or self.apply(state, call.without_answer).state or state
        return state

    def accepts(self, state: Snapshot, call: Call) -> bool:
        try:
            return self.apply(state, call).state is not None
        except BadRequest:
            return False

    def predict(self, state: Snapshot, call: Call) -> object:
        """Return a value that is equal for the states in which the model treats a call alike."""
        try:
            return self.accepts(state, call), as_line(self.apply(state, call.without_answer).lost_prediction)
        except BadRequest:
            return None

    def _run(self, state: Snapshot, call: Call, now_ns: int) -> Transition:
        transition = self._call_method(state, call, now_ns)
        if transition.state is None and state.lost_answers and self._may_need_lost_answer(state, call, now_ns):
            return Transition(None, needs_lost_answer=True)
        if transition.state is not None and self._branches_on_own_answer(state, call, now_ns, transition.state):
            return transition._replace(needs_lost_answer=True)
        return transition

    def _branches_on_own_answer(self, state: Snapshot, call: Call, now_ns: int, after: Snapshot) -> bool:
        """Whether the call's answer is lost, and might have had another effect, as with `if result == "ok"`."""
        lost = self._lost.get(call)
        if lost is None:
            return False
        earlier_uses, lost._equals_anything = lost._uses, True
        try:
            other = self._call_method(state, call, now_ns).state
        finally:
            lost._equals_anything = False
        is_compared = lost._uses > earlier_uses
        return is_compared and (after == state or other not in (None, state, after))

    def _may_need_lost_answer(self, state: Snapshot, call: Call, now_ns: int) -> bool:
        """Whether the model might accept the call's answer if it knew the lost answers in its state."""
        # Another function may look one up, by an id for example, which leaves no trace.
        if any(lost._function != call.function.name for lost in state.lost_answers):
            return not self._rejects_without_lost_answers(state, call, now_ns)
        for lost in state.lost_answers:
            lost._equals_anything = True
        try:
            return self._call_method(state, call, now_ns).state is not None
        finally:
            for lost in state.lost_answers:
                lost._equals_anything = False

    def _rejects_without_lost_answers(self, state: Snapshot, call: Call, now_ns: int) -> bool:
        """Whether the model rejects the call's answer without using any attribute that holds a lost answer."""
        model, blank = state.restore(), LostAnswer()
        attributes = getattr(model, "__dict__", {})
        attributes.update({name: blank for name, value in attributes.items() if Snapshot.of(value).lost_answers})
        blanked = Snapshot.of(model)
        if [id(lost) for lost in blanked.lost_answers] != [id(blank)]:  # as in a class with slots
            return False
        transition = self._call_method(blanked, call, now_ns)
        is_clean_rejection = transition.state is None and not transition.needs_lost_answer
        return is_clean_rejection and not blank._uses

    def _call_method(self, state: Snapshot, call: Call, now_ns: int) -> Transition:
        model = state.restore()
        before = self._snapshot(model)  # a copy's pickle can differ from the original's
        method = getattr(model, call.function.name)
        payload = self._snapshot(call.payload).restore()
        arguments, keywords = ((), dict(payload)) if call.is_rpc else ((payload,), {})
        if call.function.name in self.timed:
            keywords["now"] = (EPOCH_NS + now_ns) / NANOSECONDS
        judges = _judges(method, call)
        if judges:
            keywords["result"] = (
                self._lost.setdefault(call, LostAnswer(call.function.name))
                if call.returned is None
                else self._snapshot(call.answer).restore()
            )
        try:
            prediction = method(*arguments, **keywords)
        except ApplicationError as answer:
            prediction = answer
        except Exception as error:  # the user's code
            return self._explain_error(error, state, call, judges)
        after = self._snapshot(model)
        after = state if after == before else after
        if judges and not isinstance(prediction, ApplicationError):
            return self._accept_judged(prediction, keywords["result"], state, after, call)
        if call.returned is None:
            return Transition(after, lost_prediction=prediction)
        try:
            is_right = _is_answer_of(call, prediction)
        except (TypeError, ValueError, BadPayload) as error:
            if state.lost_answers:
                return Transition(None, needs_lost_answer=True)
            raise BadRequest(
                f"the model has a bug: {self._name}.{call} returned {describe(prediction)}, but the server's function "
                f"returns {describe_hint(call.function.returns.type or bytes)}: {error}"
            ) from error
        return Transition(after if is_right else None, (prediction,))

    def _explain_error(self, error: Exception, state: Snapshot, call: Call, judges: bool) -> Transition:
        frames = traceback.extract_tb(error.__traceback__)[1:]  # there are none if the arguments do not fit
        if judges and frames:
            if call.returned is None:
                return Transition(None, needs_lost_answer=True)
            if isinstance(error, AssertionError):
                return Transition(None, objection=f"`{frames[-1].line}` fails")
            if isinstance(call.answer, ApplicationError) and not state.lost_answers:
                # `result > self.last`, for example, rejects an error with a TypeError.
                return Transition(None, objection=f"`{frames[0].line}` raises {error!r}")
        if state.lost_answers:
            return Transition(None, needs_lost_answer=True)
        times = ", and `now` can go back" if self.timed else ""
        raise BadRequest(
            f"the model has a bug: {self._name}.{call} raised {error!r}. A model gets the calls in many orders{times}. "
            "It may raise only an ApplicationError, or fail an assertion if it has a parameter `result` after the "
            "payload"
        ) from error

    def _accept_judged(
        self, returned: object, result: object, before: Snapshot, after: Snapshot, call: Call
    ) -> Transition:
        if returned is not None and call.returned is not None and not _is_echo(returned, result):
            raise BadRequest(
                f"the model has a bug: {self._name}.{call} returned {describe(returned)}, but a method with a "
                "parameter `result` judges it with assert"
            )
        # Otherwise `assert result not in self.seen` would take every refusal for a success.
        if isinstance(call.answer, ApplicationError) and after != before:
            return Transition(None, objection="it neither raises this error nor leaves its state unchanged")
        return Transition(after)

    def _snapshot(self, value: object) -> Snapshot:
        try:
            return Snapshot.of(value)
        except Exception as error:  # a `__reduce__` can raise anything
            raise BadRequest(
                f"the model {self._name} must be copied, but its state, a payload or a result cannot be: {error}"
            ) from error


def _moved(time: Any, seconds: float) -> Any:
    if isinstance(time, datetime):
        with suppress(OverflowError):  # `datetime.min` may stand for never
            return time + timedelta(seconds=seconds)
        return time
    return time + (round(seconds) if isinstance(time, int) else seconds)


def _is_same_time(one: Any, other: Any) -> bool:
    if type(one) is not type(other):
        return False
    try:
        distance = one - other
    except TypeError:  # only one has a time zone
        return False
    return bool(abs(distance.total_seconds() if isinstance(distance, timedelta) else distance) < 0.001)


def _judges(method: Callable[..., object], call: Call) -> bool:
    """Whether a model's method has a parameter `result` that is not part of the payload."""
    parameters = _parameters_of_method(method.__func__) if inspect.ismethod(method) else _parameters_of(method)
    if call.is_rpc:
        return "result" in parameters and "result" not in call.payload
    return "result" in parameters[1:]


def _parameters_of(function: Callable[..., object]) -> list[str]:
    return list(inspect.signature(function).parameters)


@lru_cache(maxsize=256)
def _parameters_of_method(function: Callable[..., object]) -> list[str]:
    """Reading a signature takes as long as copying a small model, and each copy has its own bound methods."""
    return _parameters_of(MethodType(function, object()))


def _is_echo(returned: object, result: object) -> bool:
    return returned is result or (not isinstance(returned, bool) and _is_equal(returned, result))


def _is_answer_of(call: Call, prediction: object) -> bool:
    """Whether the client would have got the call's answer if the server had returned the prediction."""
    answer = call.answer
    if isinstance(answer, ApplicationError) and isinstance(prediction, ApplicationError):
        return label_of(answer) == label_of(prediction)
    if isinstance(answer, ApplicationError) or isinstance(prediction, ApplicationError):
        return False
    if _is_equal(prediction, answer):
        return True
    codec = cached_codec(*call.function.returns, "result")
    if codec is None:
        if not isinstance(prediction, bytes | None):
            raise TypeError("give it a return hint, or return bytes from the model")
        return False
    if prediction is None and call.function.signature.declared.is_optional:
        return False
    # Encoding turns a tuple into a list, for example, and makes arrays comparable.
    encoded = codec.encode(prediction)
    return _is_equal(codec.decode(encoded), answer) or (answer is not None and encoded == codec.encode(answer))


def _is_equal(one: object, other: object) -> bool:
    try:
        return (one == other) is True
    except (TypeError, ValueError):  # as for a list of arrays
        return False
