"""Scenario actions that inject faults into external services and into the I/O operations of user code.

`service.down` and `service.slow` work in both worlds, and the others only in the simulator.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.report_text import ReportText
from palm.scenario.fault_names import one_of_actions
from palm.scenario.parsers import DURATION, FLAG, NAME, TEXT, FieldKey, integer, one_of
from palm.search.faults import lost_reply_ms
from palm.sim.kernel import NANOSECONDS
from palm.sim.services.service import Service
from palm.sim.timeline.model import AWAIT, CALL, EVENT, RETURN, START, Step
from palm.sim.user_code.effects import REQUEST_KINDS, Effect, LoseReply

REQUEST_FAULTS = ("refuse", "lose-reply")
TIMED_FAULTS = ("freeze", "delay")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceDown:
    """Makes an external service reset its connections and refuse new ones, without losing its data."""

    report_text: ClassVar[ReportText] = ReportText("the service {} was down", "connection failed", "connections failed")
    service: Annotated[str, FieldKey("service", TEXT)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def start(self, service: Service) -> Callable[[], None]:
        return service.go_down()


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceSlow:
    """Delays each request to an external service by the duration given by the key `by`. The service still
    executes a delayed request even if the client has timed out.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "the service {} was slow", "request was delayed", "requests were delayed"
    )
    service: Annotated[str, FieldKey("service", TEXT)]
    by_ns: Annotated[int, FieldKey("by", DURATION)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def start(self, service: Service) -> Callable[[], None]:
        return service.slow_down(self.by_ns)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoseReplies:
    """Makes a simulated external service execute its requests but lose the replies."""

    report_text: ClassVar[ReportText] = ReportText("replies of the service {} were lost", "reply", "replies")
    service: Annotated[str, FieldKey("service", TEXT)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def start(self, service: Service) -> Callable[[], None]:
        return service.lose_replies()


@dataclass(frozen=True, slots=True, kw_only=True)
class Intercept:
    """Injects one fault just before or after a chosen I/O operation of user code.

    An I/O operation matches if its description contains the text in the key `effect`. The key `nth` selects which of
    the matching operations gets the fault. The key `by` is the length of a freeze or delay, or the time from a crash
    until the restart. The key `server` may name a client program instead of a server. A client program that this action
    crashes always restarts after one second.

    The key `recover` marks a fault of `--explore`, from which the system must recover: an instance whose start it
    fails is restarted, and it excuses no failed task. With `resend`, a message that it fails is sent again.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "a fault was set at the operation {}", "operation triggered it", "operations triggered it"
    )
    effect: Annotated[str, FieldKey("effect", TEXT)]
    fault: Annotated[str, FieldKey("fault", one_of_actions("a fault", ["crash", *TIMED_FAULTS, *REQUEST_FAULTS]))]
    phase: Annotated[str, FieldKey("phase", one_of("a phase", ["before", "after"]))] = "before"
    nth: Annotated[int, FieldKey("nth", integer(1, 10**9))] = 1
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    by_ns: Annotated[int | None, FieldKey("by", DURATION)] = None
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None
    recover: Annotated[bool, FieldKey("recover", FLAG)] = False
    resend: Annotated[bool, FieldKey("resend", FLAG)] = False

    def duration_ns(self, effect_kind: str = "http") -> int:
        """Return how long the fault lasts at an operation of this kind, or at most."""
        if self.fault != "lose-reply":
            return self.by_ns or 0
        return lost_reply_ms(effect_kind) * NANOSECONDS // 1000 if self.recover else LoseReply().reset_after_ns

    @property
    def validation_error(self) -> str | None:
        """An error message if the action's settings contradict each other, and otherwise None."""
        if self.fault in TIMED_FAULTS and self.by_ns is None:
            return f"fault: {self.fault} needs the key 'by' with its duration"
        if self.fault in REQUEST_FAULTS and (self.by_ns is not None or self.phase == "after"):
            return (
                f"fault: {self.fault} applies before a request is sent, so it accepts neither 'by' nor 'phase: after'"
            )
        return "resend: true needs recover: true" if self.resend and not self.recover else None


def is_dispatchers(operation: Effect | Step) -> bool:
    """Whether a server's operation is PALM's own work in the journal. A step with `recover` does not count those,
    because their number depends on how much idle time a run has skipped.
    """
    return operation.is_journal and operation.source is None and not operation.inherited_callers


def is_counted(operation: Effect | Step, text: str, fault: str) -> bool:
    """Whether an `intercept` with this `effect` and `fault` counts an operation."""
    kind = operation.kind
    if fault in REQUEST_FAULTS and kind not in REQUEST_KINDS and (kind, fault) != (CALL, "lose-reply"):
        return False
    return kind not in (START, AWAIT, RETURN, EVENT) and text.casefold() in operation.description.casefold()
