"""Wraps the functions of a `KeyedServer`, `TimedServer` or `WindowedServer` as ordinary functions whose payload is a
`StreamRequest` with a batch of events.

The user's state is decoded before each event and encoded again after the event. As a result, the output does not depend
on how events are grouped into requests. Also, if a function modifies its decoded copy of the state and then raises an
exception, the stored state is unchanged. Each event also has its own copy of the context variables.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager
from contextvars import copy_context
from functools import partial, reduce, wraps
from operator import or_
from typing import Any, Literal, Union, cast, get_args, get_origin

import msgspec

from palm.core.kinds import Traits
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.release import old_peer_refusal
from palm.core.windows import WindowSpec, microseconds_of
from palm.errors import BadRequest
from palm.payloads.codecs import (
    CodecName,
    describe_hint,
    form_of,
    is_iterator_hint,
    is_json,
    items_hint,
    remove_from_union,
    unwrap_hint,
)
from palm.payloads.declared import StringForm
from palm.payloads.json_codec import encode_json
from palm.payloads.keys import stream_identity
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.type_hints import (
    decoder_and_encoder,
    hints_of,
    output_encoder,
    with_reduce_codec,
)
from palm.runtime.user_code.envelope import CURRENT
from palm.runtime.user_code.results.deferred_errors import DeferError, ResumeError
from palm.runtime.user_code.results.routing import RefusedResult
from palm.runtime.user_code.scope import await_in_context
from palm.runtime.user_code.timed_steps import Step, StepFunctions, Steps
from palm.wire import streams
from palm.wire.streams import MAX_KEY_BYTES, NEEDS_NAMED_JOB, Description, FailedTry, Reply, StreamRequest

Function = Callable[..., Any]
Answer = bytes | Iterator[bytes]
Handler = Callable[[int], None]
"""Handles the event at an index of a request."""
_UNORDERED = (dict, set, frozenset)

MAX_REQUEST_NS = 1_000_000_000
MAX_RESULTS_BYTES = 4 * 1024 * 1024
"""Limits on the time and the result size of one request. A server stops processing a request's events after
`MAX_REQUEST_NS`, or once the results and the growth of the states reach `MAX_RESULTS_BYTES`. The remaining events are
left for the next request. These limits bound the size of a reply, and the amount of work that a crash can lose.
"""


def stream_function(function: Function, name: str, traits: Traits) -> Callable[[bytes], Any]:
    """Wrap a method of a `KeyedServer` or `WindowedServer` as a function that handles a request with a batch of events.
    Raises BadRequest if the method has unsupported options or is a generator.
    """
    options, is_async = options_of(function), inspect.iscoroutinefunction(function)
    if options.batch or options.at_most_once or options.rpc:
        raise BadRequest(f"function {name!r} of a {traits.kind.name} cannot use batch, at_most_once or @palm.rpc")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise BadRequest(f"function {name!r} of a {traits.kind.name} cannot yield: it must return its new state")
    if is_async and traits.window is not None:
        raise BadRequest(f"function {name!r} is async: a reduction runs synchronously, so use def")
    if traits.timers and inspect.iscoroutinefunction(traits.timers.on_due) and not is_async:
        raise BadRequest(f"on_due is async, so the function {name!r} must be async too")
    stage = (_TimedStage if traits.timers else _WindowedStage if traits.window else _KeyedStage)(function, name, traits)
    # A timeout or a rate limit applies to a request. A job that began before it was deployed sends several events.
    stage.description.applies_singly = bool(options.timeout_ns or options.rate)
    stage.description.has_rate = bool(options.rate)
    budget_ns = 0 if options.rate else min(MAX_REQUEST_NS, (options.timeout_ns or MAX_REQUEST_NS * 100) // 100)

    @wraps(function)
    def answer(payload: bytes) -> Answer:
        call = _Call(payload, budget_ns, stage.description)
        if call.request.operation == "describe":
            return streams.encode(stage.description)
        with call:
            if call.request.operation == "advance" and isinstance(stage, _TimedStage):
                for step in call.steps(stage.functions):
                    call.results_bytes += copy_context().run(_run_step, *step)
            else:
                handle = stage.classifier(call) if call.request.operation == "classify" else stage.updater(call)
                for index in call.events():
                    copy_context().run(handle, index)
        return call.answer()

    @wraps(function)
    async def answer_async(payload: bytes) -> Answer:
        assert isinstance(stage, _KeyedStage), "only a keyed stage can be async"
        call = _Call(payload, budget_ns, stage.description)
        if call.request.operation not in ("advance", "apply"):
            return answer(payload)
        with call:
            if call.request.operation == "advance" and isinstance(stage, _TimedStage):
                for step in call.steps(stage.functions):
                    call.results_bytes += await await_in_context(copy_context(), _await_step(*step))
            else:
                handle = stage.async_updater(call)
                for index in call.events():
                    await await_in_context(copy_context(), handle(index))
        return call.answer()

    return answer_async if is_async else answer


def _run_step(begin: Callable[[], Any], store: Callable[[Any], int]) -> int:
    return store(begin())


async def _await_step(begin: Callable[[], Any], store: Callable[[Any], int]) -> int:
    returned = begin()
    return store(await returned if inspect.isawaitable(returned) else returned)


class _Call(AbstractContextManager["_Call"]):
    """One request that contains a batch of events, together with the reply that is being built for the request.

    This object is a context manager. If the request has several events, an exception in the `with` block concerns only
    the current event, and is deferred to the request that resends it.
    """

    def __init__(self, payload: bytes, budget_ns: int, description: Description) -> None:
        request = streams.decode_request(payload)
        if request is None or request.operation == "advance" and not description.timers:
            raise RefusedResult("BAD_REQUEST", "BadRequest", NEEDS_NAMED_JOB)
        if request.is_from_old_client:
            raise RefusedResult("BAD_REQUEST", "BadRequest", f"refused a job: {old_peer_refusal('its client')}")
        if description.timers and request.operation == "apply":
            text = "has become a TimedServer since this run of its job began, so start the job again"
            raise RefusedResult("BAD_REQUEST", "BadRequest", text)
        work = CURRENT.get()
        assert work is not None, "a served function has a message"
        if request.failed_try is not None and work.tries == 1:
            raise ResumeError(request.failed_try)
        self.request: StreamRequest = request
        self.identities: dict[bytes, bytes] = {}
        self.reply = Reply(states=request.states, identities=self.identities)
        self.results_bytes = self.used_slots = 0
        self.max_payload_bytes: int = cast(Any, work.invocation).router.limit  # `Invocation` imports this module
        self._work = work
        self._began_at = work.now()
        self._stop_at = self._began_at + min(budget_ns, request.budget_ns or budget_ns)

    def events(self) -> Iterator[int]:
        """Yield the index of each event to handle. An event is counted as handled when the caller advances the
        generator past it.
        """
        reply, work, now, stop_at = self.reply, self._work, self._work.now, self._stop_at
        work.stream_request, max_bytes = self.request, min(MAX_RESULTS_BYTES, self.max_payload_bytes)
        for index in range(len(self.request.events)):
            work.event_index = index
            yield index
            reply.answered = index + 1
            if self.results_bytes > max_bytes or now() >= stop_at:
                return

    def steps(self, functions: StepFunctions) -> Iterator[Step]:
        """Like `events`, for the events and timers of an "advance" request."""
        assert self.request.advance is not None, "the operation is advance"
        reply, now, max_steps = self.reply, self._work.now, self.request.advance.max_steps or 1
        max_bytes = min(MAX_RESULTS_BYTES, self.max_payload_bytes)
        for step in Steps(functions, self.request, reply, self._work, self.max_payload_bytes):
            if reply.step_count and (
                reply.step_count >= max_steps or reply.size_bytes > max_bytes or now() >= self._stop_at
            ):
                return
            yield step
            reply.step_count, reply.size_bytes = reply.step_count + 1, self.results_bytes

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._work.stream_request, self.reply.took_ns = None, self._work.now() - self._began_at
        advance = self.request.advance
        if error is not None and (advance.max_steps if advance else len(self.request.events) > 1):
            raise DeferError(error, self._reply_with)

    def _reply_with(self, failed_try: FailedTry) -> Answer:
        self.reply.next_raises, self.reply.failed_try = True, failed_try
        return self.answer()

    def answer(self) -> Answer:
        """Encode the reply. Each event's output fits into a payload, but the output of all of them may need several."""
        encoded, limit = streams.encode(self.reply), self.max_payload_bytes
        if len(encoded) <= limit:
            return encoded
        return (encoded[start : start + limit] for start in range(0, len(encoded), limit))


class _KeyedStage:
    def __init__(self, function: Function, name: str, traits: Traits) -> None:
        codec_name = _codec_name_of(function)
        parameters, returned = hints_of(function, name, codec_name)
        state, event = [*parameters, None, None][:2]
        returned_state, result = state_and_result_hints(returned, name)
        self._function = function
        state = remove_from_union(state, types.NoneType) if _members(state) else returned_state
        self._decode_state, self._encode_state = decoder_and_encoder(state, name, codec_name, "state")
        self._decode_event = decoder_and_encoder(event, name, codec_name)[0]
        self._encode_output = _output_encoder(self._encode_state, result, name, codec_name)
        self._event_hint, self._result_hint = event, result
        self._key = _key_function(traits.key, event, codec_name)
        self.description = Description(form_of(event, codec_name), form_of(result, codec_name))

    def classifier(self, call: _Call) -> Handler:
        events, keys, identities, key_of = call.request.events, call.reply.keys, call.identities, self._key
        return lambda index: keys.append(key_of(events[index], identities))

    def updater(self, call: _Call) -> Handler:
        begin, store = self._steps(call)
        return lambda index: store(index, begin(index))

    def async_updater(self, call: _Call) -> Callable[[int], Coroutine[Any, Any, None]]:
        begin, store = self._steps(call)

        async def update(index: int) -> None:
            store(index, await begin(index))

        return update

    def _steps(self, call: _Call) -> tuple[Callable[[int], Any], Callable[[int, object], None]]:
        """Return the two steps of an event: one calls the user's function, and one adds its output to the reply."""
        events, slots = call.request.events, call.request.slots
        states, all_results, max_bytes = call.reply.states, call.reply.results, call.max_payload_bytes
        function, decode_state, decode_event = self._function, self._read_state, self._decode_event
        encode_output = self._encode_output

        def begin(index: int) -> Any:
            state = states[slots[index]]
            return function(None if state is None else decode_state(state), decode_event(events[index]))

        def store(index: int, returned: object) -> None:
            state, results, size = encode_output(returned, max_bytes)
            slot = slots[index]
            call.results_bytes += size - len(states[slot] or b"")
            states[slot] = state
            all_results.append(results)

        return begin, store

    def _read_state(self, state: bytes) -> Any:
        try:
            return self._decode_state(state)
        except RefusedResult as error:
            text = f"cannot read the stored state, whose type may have changed: {error.__cause__}"
            raise RefusedResult("BAD_REQUEST", "BadPayload", text) from error


class _TimedStage(_KeyedStage):
    def __init__(self, function: Function, name: str, traits: Traits) -> None:
        super().__init__(function, name, traits)
        assert traits.timers is not None, "a timed server has timers"
        due, on_due, late_us, idle_s, self.description.ahead_s, self.description.has_on_due = traits.timers
        codec_name, decode_event = _codec_name_of(function), self._decode_event
        result = state_and_result_hints(hints_of(on_due, "on_due", codec_name)[1], "on_due")[1] or self._result_hint
        self.functions = StepFunctions(
            self._read_state,
            lambda state, event: function(state, decode_event(event)),
            due,
            on_due,
            self._encode_output,
            _output_encoder(self._encode_state, result, "on_due", codec_name),
        )
        self._time = traits.time
        if traits.time is not None:
            self._decode_for_time = _hook_decoder(traits.time, "time", self._event_hint, codec_name)
        self.description.timers = late_us, idle_s, traits.time is not None
        if self._result_hint is None:
            self.description.gives = form_of(result, codec_name)

    def classifier(self, call: _Call) -> Handler:
        if self._time is None:
            return super().classifier(call)
        return partial(_classify, self._key, self._time, self._decode_for_time, call)


class _WindowedStage:
    def __init__(self, function: Function, name: str, traits: Traits) -> None:
        assert traits.window is not None and traits.time is not None, "a windowed server has both"
        codec_name = _codec_name_of(function)
        event = next(iter(hints_of(function, name, codec_name)[0]), None)
        self._combine = with_reduce_codec(function, name)
        self._decode, self._encode = decoder_and_encoder(event, name, codec_name, "state")
        self._key = _key_function(traits.key, event, codec_name)
        self._time, self._decode_for_time = traits.time, _hook_decoder(traits.time, "time", event, codec_name)
        encoding: Literal["json", "text", "bytes"] = "json" if is_json(event, codec_name) else "bytes"
        if form_of(event, codec_name) is StringForm.TEXT:
            encoding = "text"
        self.description = Description(
            form_of(event, codec_name), StringForm.OTHER, WindowSpec.of(traits.window), encoding, traits.window.ahead
        )

    def classifier(self, call: _Call) -> Handler:
        return partial(_classify, self._key, self._time, self._decode_for_time, call)

    def updater(self, call: _Call) -> Handler:
        return partial(self._apply, call)

    def _apply(self, call: _Call, index: int) -> None:
        """Add an event to every time window that contains it. If the user's function fails for any of those windows, no
        window is changed.
        """
        request, states, first = call.request, call.reply.states, call.used_slots
        call.used_slots += request.slot_counts[index]
        event, changes, size = request.events[index], [], 0
        for slot in request.slots[first : call.used_slots]:
            before = states[slot]
            after = self._encode(self._decode(event)) if before is None else self._combine(before, event)
            changes.append((slot, _as_bytes(after, "value")))
            size += len(after)
        if size > call.max_payload_bytes:
            raise _too_large(size, call.max_payload_bytes)
        for slot, value in changes:
            call.results_bytes += len(value) - len(states[slot] or b"")
            states[slot] = value


def _classify(key_of: Function, time_of: Function, decode: Function, call: _Call, index: int) -> None:
    event = call.request.events[index]
    key, time_us = key_of(event, call.identities), _microseconds(time_of(decode(event)))
    call.reply.keys.append(key)
    call.reply.times_us.append(time_us)


def _output_encoder(
    encode_state: Function, result_hint: Any, name: str, codec_name: CodecName | None
) -> Callable[[Any, int], tuple[bytes | None, Any, int]]:
    """Return a function from a returned pair and a size limit to the encoded state, the results and their size."""
    encode_result = output_encoder(result_hint, name, codec_name)

    def encode(returned: Any, max_bytes: int) -> tuple[bytes | None, Any, int]:
        if not isinstance(returned, tuple) or len(returned) != 2:
            raise _bad_result(
                f"returned a {type(returned).__name__}; it must return a pair, as in `return state, result`"
            )
        state, result = returned
        results: Any = ()
        size = 0
        if isinstance(result, list) or hasattr(result, "__next__"):
            results = _encode_each(encode_result, result)
            size = sum(map(len, results))
        elif result is not None:
            if type(results := encode_result(result)) is not bytes:
                raise _not_bytes(results, "result")
            size = len(results)
        if state is not None:
            if type(state := encode_state(state)) is not bytes:
                raise _not_bytes(state, "state")
            size += len(state)
        if size > max_bytes:
            raise _too_large(size, max_bytes)
        return state, results, size

    return encode


def _too_large(size: int, limit: int) -> RefusedResult:
    text = (
        f"returned {size} bytes of state and results for one event, over the limit of {limit} "
        f"(set the class's max_payload_bytes = ..., up to {PAYLOAD_CEILING_BYTES})"
    )
    return RefusedResult("TOO_LARGE", "PayloadTooLarge", text)


def _codec_name_of(function: Function) -> CodecName | None:
    return options_of(function).codec or None  # type: ignore[return-value]  # checked by the decorator


def _hook_decoder(hook: Function, name: str, event_hint: Any, codec_name: CodecName | None) -> Callable[[bytes], Any]:
    """Return the decoder of the events for the user's `key` or `time` method.

    If the method has no type hint or codec of its own, the event is decoded with the type hint and codec of the server
    function.
    """
    codec_name = _codec_name_of(hook) or codec_name
    hint = next(iter(hints_of(hook, name, codec_name)[0]), None) or event_hint
    return decoder_and_encoder(hint, name, codec_name)[0]


def _key_function(hook: Function | None, event_hint: Any, codec_name: CodecName | None) -> Function:
    """Return a function that gives an event's key as JSON, and adds it to `Reply.identities` if necessary."""
    if hook is None:
        return lambda event, identities: b"null"
    decode, encode = _hook_decoder(hook, "key", event_hint, codec_name), msgspec.json.Encoder().encode

    def key_of(event: bytes, identities: dict[bytes, bytes]) -> bytes:
        key = hook(decode(event))
        is_plain = type(key) is str or type(key) is int
        try:
            encoded = encode(key) if is_plain else encode_json(key)
        except (TypeError, ValueError) as error:
            raise _bad_result(f"has a key that cannot be stored: {error}") from error
        if not is_plain and isinstance(key, _UNORDERED):
            raise _bad_result(f"has a key of type {type(key).__name__}, which has no fixed order: use a tuple")
        if len(encoded) > MAX_KEY_BYTES:
            text = f"has a key of {len(encoded)} bytes, over the limit of {MAX_KEY_BYTES}: use a hash of it"
            raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
        if not is_plain and encoded not in identities and (identity := stream_identity(key)):
            identities[encoded] = identity
        return encoded

    return key_of


def _microseconds(time: Any) -> int:
    try:
        return microseconds_of(time)
    except ValueError as error:
        raise _bad_result(
            f"has an invalid event time of type {type(time).__name__}; `time` must return {error}"
        ) from None


def _encode_each(encode: Callable[[Any], Any], results: Iterable[Any]) -> tuple[bytes, ...]:
    return tuple(_as_bytes(encode(result), "result") for result in results if result is not None)


def _as_bytes(value: object, kind: str) -> bytes:
    if type(value) is not bytes:
        raise _not_bytes(value, kind)
    return value


def _not_bytes(value: object, kind: str) -> RefusedResult:
    return _bad_result(f"returned a {kind} of type {type(value).__name__}: add type hints, or return bytes")


def _bad_result(text: str) -> RefusedResult:
    return RefusedResult("BAD_RESULT", "TypeError", text)


# -- type hints --------------------------------------------------------------------------------------------------------


def state_and_result_hints(returned: Any, name: str) -> tuple[Any, Any]:
    """Split a return hint such as `tuple[Profile | None, list[Hit]]` into the state type (`Profile`) and the result
    type (`Hit`).

    None is returned in place of either type if the hint does not specify that type.
    """
    states, results = [], []
    for pair in _members(returned):
        if pair in (tuple, Any):
            continue
        items = items_hint(pair) or []
        if get_origin(unwrap_hint(pair)) is not tuple or len(items) != 2:
            raise BadRequest(
                f"function {name!r} has the return hint {describe_hint(returned)}; write tuple[State, Result]"
            )
        states += _members(items[0])
        for result in _members(items[1]):
            is_many = is_iterator_hint(result) or get_origin(unwrap_hint(result)) is not tuple and items_hint(result)
            results += (
                _members(get_args(unwrap_hint(result))[0]) if is_many else [] if result in (list, Any) else [result]
            )
    return reduce(or_, states) if states else None, reduce(or_, results) if results else None


def _members(hint: Any) -> list[Any]:
    members = get_args(hint) if get_origin(hint) in (Union, types.UnionType) else [hint]
    return [member for member in members if member not in (None, types.NoneType)]
