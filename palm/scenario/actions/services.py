"""Faults in simulated services and in the I/O operations of user code. Only the simulator can inject them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.told import Told
from palm.scenario.forms import DURATION, NAME, TEXT, FieldKey, one_of, whole
from palm.sim.services.service import Service

REQUEST_FAULTS = ("refuse", "lose-reply")
TIMED_FAULTS = ("freeze", "delay")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceDown:
    """The service resets its connections and refuses new ones. It keeps its data."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the service {} was down", "connection failed", "connections failed")
    service: Annotated[str, FieldKey("service", TEXT)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def start(self, service: Service) -> Callable[[], None]:
        return service.go_down()


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceSlow:
    """Delays requests to the service by `by`. The service executes them even if the client has timed out."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the service {} was slow", "request was delayed", "requests were delayed")
    service: Annotated[str, FieldKey("service", TEXT)]
    by_ns: Annotated[int, FieldKey("by", DURATION)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def start(self, service: Service) -> Callable[[], None]:
        return service.slow_down(self.by_ns)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoseReplies:
    """The service executes requests, but its replies are lost."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("replies of the service {} were lost", "reply", "replies")
    service: Annotated[str, FieldKey("service", TEXT)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def start(self, service: Service) -> Callable[[], None]:
        return service.lose_replies()


@dataclass(frozen=True, slots=True, kw_only=True)
class Intercept:
    """Injects one fault before or after the `nth` I/O operation of user code whose description contains `effect`.

    `by` is the length of a freeze or delay. After a crash, it is the time until the restart. `server` may also name a
    program, which always restarts after a second.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("a fault was armed at the effect {}", "effect hit it", "effects hit it")
    effect: Annotated[str, FieldKey("effect", TEXT)]
    fault: Annotated[str, FieldKey("fault", one_of("a fault", ["crash", *TIMED_FAULTS, *REQUEST_FAULTS]))]
    phase: Annotated[str, FieldKey("phase", one_of("a phase", ["before", "after"]))] = "before"
    nth: Annotated[int, FieldKey("nth", whole(1, 10**9))] = 1
    server: Annotated[str | None, FieldKey("server", NAME)] = None
    by_ns: Annotated[int | None, FieldKey("by", DURATION)] = None
    for_ns: Annotated[int | None, FieldKey("for", DURATION)] = None

    @property
    def mistake(self) -> str | None:
        """Describe keys that contradict each other, if there are any."""
        if self.fault in TIMED_FAULTS and self.by_ns is None:
            return f"fault: {self.fault} needs the key 'by' with its duration"
        if self.fault in REQUEST_FAULTS and (self.by_ns is not None or self.phase == "after"):
            return f"fault: {self.fault} is decided before a request, and takes neither 'by' nor 'phase: after'"
        return None
