"""Single calls: a lone one goes at once, many of one moment go together, and no more than servers take."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, Callable

from palm.client.calls import CallJob
from palm.core.effect import Deliver
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.route import parse_route
from palm.runtime.client.tally import Tally

FAR = 60_000_000_000


class Engine:
    """Notes what is offered; `turn` is the next one of its host."""

    def __init__(self) -> None:
        self.offered: list[tuple[list[bytes], int]] = []
        self.given_up: list[int] = []
        self.soon: list[Callable[[], None]] = []
        self.host = SimpleNamespace(now=lambda: 0, call_soon=self.soon.append)
        self.tally = Tally({}, lambda number: None)

    def new_number(self) -> int:
        return 1

    def open(self, number: int, sink: CallJob, route: object, **options: Any) -> None:
        sink.ready()

    def instances_of(self, server: str) -> int:
        return 1

    def offer(self, number: int, payloads: list[bytes], deadline: int) -> None:
        self.offered.append((payloads, deadline))

    def cancel(self, number: int, sequences: tuple[int, ...]) -> None:
        self.given_up += sequences

    def taken(self, *counts: int) -> None:
        pass

    def turn(self) -> None:
        soon = list(self.soon)
        self.soon.clear()
        for callback in soon:
            callback()


def calling() -> tuple[Engine, CallJob]:
    engine = Engine()
    calls = CallJob(engine, parse_route("letters.echo"))  # type: ignore[arg-type]  # as much of one as it needs
    engine.turn()
    return engine, calls


def test_a_lone_call_goes_at_once_and_those_behind_it_together() -> None:
    """One frame for the first, one for all others of that turn, in their order."""
    engine, calls = calling()
    for number in range(100):
        calls.call(b"%d" % number, lambda value, number=number: None, FAR + number)  # type: ignore[misc]  # default
    assert engine.offered == [([b"0"], FAR)]
    engine.turn()
    assert engine.offered[1:] == [([b"%d" % number for number in range(1, 100)], FAR + 99)]


def test_calls_of_unlike_patience_keep_their_own_deadlines() -> None:
    """None ends before its time, and none much later."""
    engine, calls = calling()
    for number in range(5):
        calls.call(b"", lambda value, number=number: None, FAR if number % 2 else 2 * FAR)  # type: ignore[misc]  # default
    engine.turn()
    sizes = [(len(payloads), deadline) for payloads, deadline in engine.offered]
    assert sizes == [(1, 2 * FAR), (2, FAR), (2, 2 * FAR)]


def test_what_no_instance_would_take_waits_for_answers() -> None:
    """As many as an instance takes are under way; the next go when some are answered, but for who has given up."""
    engine, calls = calling()
    answers = [[].append for _ in range(MAX_IN_FLIGHT + 10)]  # type: ignore[var-annotated]  # one for each
    for answer in answers:
        calls.call(b"", answer, FAR)
    engine.turn()
    assert sum(len(payloads) for payloads, _ in engine.offered) == MAX_IN_FLIGHT
    engine.offered.clear()
    calls.forget(answers[-1])
    calls.forget(answers[7])
    calls.deliver(Deliver(calls.number, list(range(20)), [b""] * 20, None))
    engine.turn()
    assert [len(payloads) for payloads, _ in engine.offered] == [9]
    assert engine.given_up == [], "the answer came first"
