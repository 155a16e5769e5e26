"""Runs the steps of an "advance" request on a `TimedServer`: each key's events and timers, in the order of time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextvars import ContextVar
from math import inf
from typing import Any, NamedTuple

from palm.core.windows import US_PER_S, microseconds_of
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire.streams import NO_TIMER, KeyState, Output, Reply, Request, timer_id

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


class Steps:
    """The steps of one request. A step changes its key only once the user's code and the encoders have succeeded."""

    def __init__(self, functions: StepFunctions, request: Request, reply: Reply, work: Work, max_bytes: int) -> None:
        assert request.advance is not None, "the operation is advance"
        self._functions, self._request, self._reply, self._work = functions, request, reply, work
        self._advance, self._max_bytes = request.advance, max_bytes
        self._index = 0
        self._key = request.advance.keys[0]
        reply.key_states, reply.is_event_applied = request.advance.keys, request.advance.is_event_applied

    def __iter__(self) -> Iterator[Step]:
        """Yield each step. The caller must run it before it asks for the next."""
        request, reply, keys = self._request, self._reply, self._advance.keys
        event_step, timer_step = (self._call_event, self._store_event), (self._call_timer, self._store_timer)
        for index, time_us in enumerate(self._advance.times_us):
            key = keys[request.slots[index]]
            self._index, self._key = index, key
            while key.due_us <= time_us:
                yield timer_step
            if request.ids[index] and not reply.is_event_applied:
                yield event_step
            while key.due_us <= time_us:
                yield timer_step
            reply.answered, reply.is_event_applied = index + 1, False

    def _call_event(self) -> Any:
        functions, state, index = self._functions, self._key.state, self._index
        self._work.stream_request, self._work.event_index = self._request, index
        CLOCK.set((self._advance.times_us[index] / US_PER_S, False))
        return functions.on_event(None if state is None else functions.decode_state(state), self._request.events[index])

    def _store_event(self, returned: Any) -> int:
        state, results, size = self._functions.encode_event_output(returned, self._max_bytes)
        key, now_us = self._key, self._advance.times_us[self._index]
        due_us = NO_TIMER if state is None else _due_us_of(self._functions.due(returned[0]))
        size -= len(key.state or b"")
        key.state, key.due_us, self._reply.is_event_applied = state, max(due_us, now_us), True
        if results != ():
            self._reply.outputs.append(Output(self._index, results))
        return size

    def _call_timer(self) -> Any:
        """Returns the new due time instead, as a `KeyState`, if the timer is early because `due` has been changed."""
        key, advance = self._key, self._advance
        assert key.state is not None, "only a key with a state has a timer"
        event_id = self._request.ids[self._index] if self._reply.is_event_applied else ""
        self._work.stream_request = Request("advance", [timer_id(advance.timer_prefix, key, event_id)])
        self._work.event_index, now, is_ending = 0, key.due_us / US_PER_S, key.due_us > advance.ending_after_us
        CLOCK.set((now, is_ending))
        due = self._functions.due(state := self._functions.decode_state(key.state))
        if (due_us := _due_us_of(due)) > key.due_us:
            return KeyState(key.key, key.state, due_us, key.ending_count)
        if is_ending and key.ending_count >= MAX_ENDING_TIMERS:
            raise _bad_timer(
                f"has fired a key's timer {MAX_ENDING_TIMERS} times after the source's end: "
                "`on_due` must delete the state, or stop the timer, if self.is_ending"
            )
        if isinstance(due, float) and due > now:  # rounding must not make `self.now >= due` false
            CLOCK.set((due, is_ending))
        return self._functions.on_due(state)

    def _store_timer(self, returned: Any) -> int:
        key, reply = self._key, self._reply
        if type(returned) is KeyState:
            key.due_us = returned.due_us
            return 0
        state, results, size = self._functions.encode_timer_output(returned, self._max_bytes)
        due_us = NO_TIMER if state is None else _due_us_of(self._functions.due(returned[0]))
        if due_us <= key.due_us:
            raise _bad_timer(
                f"has a timer that is still due after it has fired at {key.due_us / US_PER_S}: "
                "`on_due` must return None, or a state for which `due` is later than self.now"
            )
        if results != ():
            reply.outputs.append(Output(self._index, results, self._work.event_id, key.due_us, reply.is_event_applied))
        size -= len(key.state or b"")
        key.ending_count += key.due_us > self._advance.ending_after_us
        reply.last_timer_us = max(reply.last_timer_us, key.due_us)
        key.state, key.due_us = state, due_us
        return size


def _due_us_of(due: Any) -> int:
    try:
        return NO_TIMER if due is None or due == inf else microseconds_of(due)
    except ValueError as error:
        raise _bad_timer(f"has an invalid due time {due!r:.80}; `due` must return None, or {error}") from None


def _bad_timer(text: str) -> RefusedResult:
    return RefusedResult("BAD_RESULT", "ValueError", text)
