"""The calls that a `ModelMachine`'s clients have made, with their answers."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from palm.core.application_errors import label_of
from palm.errors import ApplicationError, HandlerFailed, PalmError
from palm.messaging.remote import RemoteMethod
from palm.runtime.user_code.declarations.options import options_of
from palm.sim.timeline.model import Execution

MAX_SHOWN_CHARACTERS = 120


@dataclass(eq=False)
class Call:
    """One call of a server's function.

    Attributes:
        called: The position of the call's start among all starts and answers.
        returned: The position of its answer, or None if it has none.
        answer: The decoded result, or an `ApplicationError`.
        error: The exception that the client got instead of an answer.
        runs: The executions of the function for this call.
        is_closing: Whether the call was made at the end, on the healed cluster.
        instance: The index of the instance that the call prefers.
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

    def __str__(self) -> str:
        if not self.is_rpc:
            return f"{self.function.name}({describe(self.payload)})"
        arguments = ", ".join(f"{name}={describe(value)}" for name, value in self.payload.items())
        return f"{self.function.name}({arguments})"


def describe(value: object) -> str:
    """Return a payload or an answer as one short line."""
    text = label_of(value) if isinstance(value, ApplicationError | PalmError) else repr(value).replace("\n", " ")
    return text if len(text) <= MAX_SHOWN_CHARACTERS else f"{text[: MAX_SHOWN_CHARACTERS - 3]}..."
