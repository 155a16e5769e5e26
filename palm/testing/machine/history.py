"""The calls that a `ModelMachine`'s clients have made, with their answers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from palm.core.application_errors import label_of
from palm.errors import ApplicationError, HandlerFailed, PalmError
from palm.messaging.remote import RemoteMethod
from palm.runtime.user_code.declarations.introspection import lazy_signature
from palm.runtime.user_code.declarations.options import options_of
from palm.sim.history import Interval
from palm.sim.timeline.model import Execution, Step, Timeline
from palm.sim.user_code.effects import Phase
from palm.testing.machine.snapshots import LostAnswer

MAX_SHOWN_CHARACTERS = 120


class PastCall(NamedTuple):
    """An item of `ModelMachine.palm_history`. `answer` is the result, an `ApplicationError` or a `LostAnswer`."""

    function: str
    payload: Any
    answer: Any

    @property
    def has_answer(self) -> bool:
        return not isinstance(self.answer, LostAnswer)

    @property
    def has_result(self) -> bool:
        return self.has_answer and not isinstance(self.answer, ApplicationError)


@dataclass(eq=False)
class Call:
    """One call of a server's function.

    Attributes:
        called: The position of the call's start among all starts and answers.
        returned: The position of its answer, or None if it has none.
        answer: The decoded result, or an `ApplicationError`.
        error: The exception that the client got instead of an answer.
        runs: The executions of the function for this call, without any that was killed before it began.
        is_closing: Whether the call was made at the end, on the healed cluster.
        instance: The index of the instance that the call prefers.
        moments: The opportunities for a fault in its runs, in the order in which a `StepFault` counts them.
        generated: The payload with the placeholders of `result_of`.
        sources: For each of those placeholders, the call whose result has replaced it.
        wait: The time that the machine let pass, if this is the first call after it.
        clock_reads_ns: When its runs, or the functions that they called, read the clock. Only a timed machine has any.
    """

    client: int
    function: RemoteMethod
    payload: Any
    called: int = 0
    called_ns: int = 0
    returned: int | None = None
    ended_ns: int = 0
    answer: Any = None
    error: PalmError | None = None
    runs: list[Execution] = field(default_factory=list)
    is_closing: bool = False
    instance: int = 0
    moments: list[tuple[Step, Phase]] = field(default_factory=list)
    generated: Any = None
    sources: list[Call] = field(default_factory=list)
    wait: Interval | None = None
    clock_reads_ns: set[int] = field(default_factory=set)

    @property
    def has_result(self) -> bool:
        return self.returned is not None and not isinstance(self.answer, ApplicationError)

    @property
    def arguments(self) -> dict[Any, Any]:
        """The parts of the payload. Those of an `rpc` function are in the order of its signature."""
        given = arguments_of(self.payload)
        parameters = lazy_signature(self.function.signature.receiver).parameters if self.is_rpc else ()
        return {name: given[name] for name in parameters if name in given} | given

    @property
    def attempts(self) -> set[Execution]:
        """The runs, and those that were killed before they began."""
        executions = [step.execution for step, _ in self.moments if step.execution is not None]
        return {run for run in executions if run.function == executions[0].function}

    @property
    def is_rpc(self) -> bool:
        return options_of(self.function.signature.receiver).rpc

    @property
    def may_have_run(self) -> bool:
        # A function that raised is a definite failure, but its earlier effects remain.
        return self.error is None or not self.error.definite or isinstance(self.error, HandlerFailed) or bool(self.runs)

    @cached_property
    def without_answer(self) -> Call:
        return self if self.returned is None else replace(self, returned=None, answer=None)

    def further_runs(self) -> list[Call]:
        """Return a call of unknown outcome for each run of the function beyond the first."""
        return [replace(self, returned=None, answer=None) for _ in self.runs[1:]]

    def as_past_call(self) -> PastCall:
        answer = LostAnswer(self.function.name) if self.returned is None else self.answer
        return PastCall(self.function.name, self.payload, answer)

    def __str__(self) -> str:
        if not self.is_rpc:
            return f"{self.function.name}({describe(self.payload)})"
        arguments = ", ".join(f"{name}={describe(value)}" for name, value in self.arguments.items())
        return f"{self.function.name}({arguments})"


def tasks_beside(history: Sequence[Call], timeline: Timeline) -> list[Execution]:
    """Return the runs of tasks and schedules. A call with `at_most_once` has an id too."""
    own = {run for call in history for run in call.attempts}
    return [run for run in timeline.executions if run.task_id and run not in own]


def arguments_of(payload: Any) -> dict[Any, Any]:
    """Return the items of a dict, or the fields of a dataclass or pydantic model. Other payloads get the key None."""
    if isinstance(payload, Mapping):
        return dict(payload)
    if is_dataclass(payload):
        return {one.name: getattr(payload, one.name, None) for one in fields(payload) if one.repr}
    return dict(vars(payload)) if hasattr(type(payload), "model_fields") else {None: payload}


def key_of(payload: object) -> str:
    """Return a text that is equal for equal payloads. Hypothesis shuffles the keys of `fixed_dictionaries`."""
    return repr(
        dict(sorted(payload.items(), key=lambda item: repr(item[0]))) if isinstance(payload, Mapping) else payload
    )


def as_line(value: object) -> str:
    return label_of(value) if isinstance(value, ApplicationError | PalmError) else repr(value).replace("\n", " ")


def describe(value: object) -> str:
    """Return a payload or an answer as one short line."""
    text = as_line(value)
    return text if len(text) <= MAX_SHOWN_CHARACTERS else f"{text[: MAX_SHOWN_CHARACTERS - 3]}..."
