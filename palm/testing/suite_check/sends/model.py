"""`Send`: one call with which a replay passes something to the outside."""

from __future__ import annotations

import json
import re
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from typing import Any, NamedTuple
from uuid import UUID

from palm.sim.timeline.model import Step
from palm.sim.user_code.effects import SQL_KINDS
from palm.sim.user_code.origin import SourceLine
from palm.testing.findings.facts import Fact

OUTGOING = "outgoing"
"""The kind of a send's step in the timeline."""
SENT, GUESSED = "send of", "call of"
"""The kinds of a call's fact."""
MAX_DEPTH = 6
"""How deeply arguments are searched. They may refer to themselves."""

_IDEMPOTENCY = re.compile(r"idempoten|dedup", re.IGNORECASE)


class OutgoingCall(NamedTuple):
    """A description of a call, taken from its arguments.

    Attributes:
        name: The name for reports, such as `mail`. It contains no data.
        key: Calls with the same key have the effect of one. None if the call has no such key.
        message: The values that a worker may receive at once, if this is a task or a message.
        is_guess: Whether only a name suggests that the call sends something.
        follows_commit: Whether the call takes effect when the open transaction commits, and only then.
        is_task: Whether the code that runs inside the call would run in a worker in production.
    """

    name: str
    key: Hashable = None
    message: Sequence[str] = ()
    is_guess: bool = False
    follows_commit: bool = False
    is_task: bool = False

    def as_fact(self) -> Fact:
        return Fact(GUESSED if self.is_guess else SENT, self.name, (("", "once"),))


@dataclass(eq=False, frozen=True, slots=True)
class Send:
    """A call in a run.

    Attributes:
        outer: The send inside which it was made, such as that of an eager task.
        registered_at: The line that has passed it to Django's `on_commit`, if one has.
    """

    call: OutgoingCall
    step: Step
    outer: Send | None
    registered_at: SourceLine | None

    @property
    def place(self) -> Hashable:
        """A value that is equal for the sends that the same lines make in any run."""
        return self.call.name, lines_of(self.step)

    @property
    def outermost(self) -> Send:
        return self if self.outer is None else self.outer.outermost

    def contains(self, step: Step) -> bool:
        """Whether a step was taken during this call."""
        return step.execution is self.step.execution and self.step.index < step.index < self.step.done_index


def lines_of(step: Step) -> tuple[SourceLine, ...]:
    """Return the application's lines that led to a step, outermost first."""
    return step.lines or tuple(filter(None, [step.cited_line]))


def effective(sends: Sequence[Send]) -> list[Send]:
    """Leave out the sends that repeat a key, and those whose transaction was rolled back."""
    by_key: dict[Hashable, Send] = {}
    for send in sends:
        if not _is_rolled_back(send) and (send.outer is None or send.outer in by_key.values()):
            by_key.setdefault(send if send.call.key is None else (send.call.name, send.call.key), send)
    return list(by_key.values())


def _is_rolled_back(send: Send) -> bool:
    if not send.call.follows_commit or send.step.execution is None:
        return False
    statements = [step for step in send.step.execution.steps if step.kind in SQL_KINDS]
    earlier = [step for step in statements if step.index < send.step.index]
    if not earlier or not earlier[-1].is_uncommitted:
        return False
    ends = (step for step in statements[len(earlier) :] if not step.is_uncommitted)
    end = next(ends, None)
    return end is None or not end.description.upper().startswith(("COMMIT", "END"))


def idempotency_key_in(value: object) -> Hashable:
    """Return the values under names such as `idempotency_key` and `Idempotency-Key`, or None if there are none."""
    return tuple(text for name, text in _named_values(value) if text and _IDEMPOTENCY.search(name)) or None


def values_in(value: object) -> list[str]:
    return [text for _, text in _named_values(value)]


def _named_values(value: Any, name: str = "", depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the plain values only, because even `isinstance` or `repr` can make a lazy object run a query."""
    if issubclass(type(value), bytes):
        value = value.decode(errors="replace")
    if type(value) is str and value.startswith(("{", "[")):
        with suppress(ValueError, RecursionError):
            value = json.loads(value)
    if issubclass(type(value), str | int | UUID):
        yield name, str(value)
    elif depth < MAX_DEPTH:
        for key, item in _parts_of(value):
            yield from _named_values(item, key if isinstance(key, str) else name, depth + 1)


def _parts_of(value: Any) -> list[tuple[object, object]]:
    kind = type(value)
    if issubclass(kind, Mapping):
        return list(value.items())
    if issubclass(kind, list | tuple | set | frozenset):
        return list(enumerate(value))
    is_record = is_dataclass(kind) or hasattr(kind, "model_dump")
    return list(getattr(value, "__dict__", {}).items()) if is_record else []
