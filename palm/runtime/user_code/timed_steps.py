"""Runs the steps of an "advance" request on a `TimedServer`: each key's events and timers, in the order of time.

For each entry of the request, the key's timers fire up to the entry's time, then its event runs if it has one, and then
the timer that this event has made due. The request may end after any step. See docs/internals/timers.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextvars import ContextVar
from math import inf
from typing import Any, NamedTuple

from palm.core.windows import US_PER_S, microseconds_of
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire.streams import NO_TIMER, Output, Reply, StreamRequest, timer_id

MAX_ENDING_TIMERS = 1000
"""How often a key's timer may fire after the source's last event. A periodic timer would never let the job finish."""

CLOCK = ContextVar[tuple[float, bool]]("palm_step")
"""The values of `TimedServer.now` and `TimedServer.is_ending`."""


class StepFunctions(NamedTuple):
    """The user's methods, which take an encoded state or event, and the encoders for the pairs that they return."""

    decode_state: Callable[[bytes], Any]
    on_event: Callable[[Any, bytes], Any]
    due: Callable[[Any], Any]
    on_due: Callable[[Any], Any]
    encode_event_output: Callable[[Any, int], tuple[bytes | None, Any, int]]
    encode_timer_output: Callable[[Any, int], tuple[bytes | None, Any, int]]


Step = tuple[Callable[[], Any], Callable[[Any], int]]
"""A function that calls the user's method, and one that stores what that has returned and returns the bytes added."""


class _EarlyTimer(NamedTuple):
    """Returned instead of calling `on_due`, if `due` now gives a later time than the one that was stored."""

    due_us: int


class Steps:
    """The steps of one request. A step changes its key only once the user's code and the encoders have succeeded.

    Each step has two halves, so that the caller can await the result of an async function between them.
    """

    def __init__(
        self, functions: StepFunctions, request: StreamRequest, reply: Reply, work: Work, max_bytes: int
    ) -> None:
        assert request.advance is not None, "the operation is advance"
        self._functions = functions
        self._request = request
        self._advance = request.advance
        self._reply = reply
        self._work = work
        self._max_bytes = max_bytes
        self._index = 0
        """The index of the current entry."""
        self._key = request.advance.keys[0]
        reply.key_states = request.advance.keys  # the steps change them in place
        reply.is_event_applied = request.advance.is_event_applied

    def __iter__(self) -> Iterator[Step]:
        """Yield each step. The caller must run it before it asks for the next."""
        request = self._request
        reply = self._reply
        event_step = (self._call_event, self._store_event)
        timer_step = (self._call_timer, self._store_timer)
        for index, time_us in enumerate(self._advance.times_us):
            key = self._advance.keys[request.slots[index]]
            self._index = index
            self._key = key
            while key.due_us <= time_us:
                yield timer_step
            if request.ids[index] and not reply.is_event_applied:
                yield event_step
            while key.due_us <= time_us:
                yield timer_step
            reply.answered = index + 1
            reply.is_event_applied = False

    def _call_event(self) -> Any:
        index = self._index
        self._work.stream_request = self._request  # these two give the function its `self.message`
        self._work.event_index = index
        CLOCK.set((self._advance.times_us[index] / US_PER_S, False))
        encoded = self._key.state
        state = None if encoded is None else self._functions.decode_state(encoded)
        return self._functions.on_event(state, self._request.events[index])

    def _store_event(self, returned: Any) -> int:
        key = self._key
        state, results, size_bytes = self._functions.encode_event_output(returned, self._max_bytes)
        due_us = NO_TIMER if state is None else _due_us_of(self._functions.due(returned[0]))
        added_bytes = size_bytes - len(key.state or b"")
        key.state = state
        key.due_us = max(due_us, self._advance.times_us[self._index])  # time does not go back for a key
        self._reply.is_event_applied = True
        if results != ():
            self._reply.outputs.append(Output(self._index, results))
        return added_bytes

    def _call_timer(self) -> Any:
        key = self._key
        assert key.state is not None, "only a key with a state has a timer"
        event_id = self._request.ids[self._index] if self._reply.is_event_applied else ""
        # A timer has no message, so `self.message` comes from a request that has only its id.
        self._work.stream_request = StreamRequest("advance", [timer_id(self._advance.timer_prefix, key, event_id)])
        self._work.event_index = 0
        now = key.due_us / US_PER_S
        is_ending = key.due_us > self._advance.ending_after_us
        CLOCK.set((now, is_ending))

        state = self._functions.decode_state(key.state)
        due = self._functions.due(state)
        due_us = _due_us_of(due)
        if due_us > key.due_us:  # the code has changed, or the state comes from a `KeyedServer`
            return _EarlyTimer(due_us)
        if is_ending and key.ending_count >= MAX_ENDING_TIMERS:
            raise _bad_timer(
                f"has fired a key's timer {MAX_ENDING_TIMERS} times after the source's end: "
                "`on_due` must delete the state, or stop the timer, if self.is_ending"
            )
        if isinstance(due, float) and due > now:  # rounding must not make `self.now >= due` false
            CLOCK.set((due, is_ending))
        return self._functions.on_due(state)

    def _store_timer(self, returned: Any) -> int:
        key = self._key
        reply = self._reply
        if type(returned) is _EarlyTimer:
            key.due_us = returned.due_us
            return 0
        state, results, size_bytes = self._functions.encode_timer_output(returned, self._max_bytes)
        fired_us = key.due_us
        due_us = NO_TIMER if state is None else _due_us_of(self._functions.due(returned[0]))
        if due_us <= fired_us:
            raise _bad_timer(
                f"has a timer that is still due after it has fired at {fired_us / US_PER_S}: "
                "`on_due` must return None, or a state for which `due` is later than self.now"
            )
        if results != ():
            output = Output(self._index, results, self._work.event_id, fired_us, is_immediate=reply.is_event_applied)
            reply.outputs.append(output)
        reply.last_timer_us = max(reply.last_timer_us, fired_us)
        added_bytes = size_bytes - len(key.state or b"")
        key.state = state
        key.due_us = due_us
        if fired_us > self._advance.ending_after_us:
            key.ending_count += 1
        return added_bytes


def _due_us_of(due: Any) -> int:
    try:
        return NO_TIMER if due is None or due == inf else microseconds_of(due)
    except ValueError as error:
        raise _bad_timer(f"has an invalid due time {due!r:.80}; `due` must return None, or {error}") from None


def _bad_timer(text: str) -> RefusedResult:
    return RefusedResult("BAD_RESULT", "ValueError", text)
