"""Wraps a user's function to decode its payloads and encode its results, according to its type hints or `codec`.

A function with no hints, or with `bytes` hints, is not wrapped and has no overhead.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import aclosing, closing
from functools import partial, wraps
from types import GeneratorType
from typing import Any, get_origin, get_type_hints

from palm.core.message import PartFailed
from palm.errors import BadRequest
from palm.runtime.user_code.options import options_of
from palm.runtime.user_code.results import RefusedResult
from palm.runtime.user_code.rpc import Parameters, taking_dict, taking_dicts
from palm.wire.numpy_payloads import holds_array, is_array
from palm.wire.payloads import (
    BadPayload,
    JsonOrBytes,
    ValueCodec,
    Way,
    bare,
    codec_of,
    gives_many,
    in_words,
    items_hint,
    named_hints,
    result_hint,
    unaliased,
    without,
)

Function = Callable[..., Any]

TAKE = "_palm_take"
"""The name of the attribute under which a wrapped batch or reduce function stores its decoder for a single payload.
Callers use the decoder on each payload separately, so that a bad payload fails only its own message.
"""

_RPC_RESULT = JsonOrBytes | None


def coded(function: Function, name: str, *, names: bool = False, zips: bool = False, parts: bool = False) -> Function:
    """Wrap a function so that it takes and returns bytes. Raises BadRequest if no codec supports one of the function's
    type hints.

    Args:
        function: The user's function.
        name: The function's name, for error messages.
        names: Whether the function may return a (branch name, value) pair to choose a branch of the route.
        zips: Whether the function's payload is a tuple that joins several earlier results.
        parts: Whether the function splits a message into parts, and may return the parts as a list.
    """
    options = options_of(function)
    batched = options.batch is not None
    way: Way | None = options.codec or None  # type: ignore[assignment]  # checked by the decorator
    hints, result = hints_of(function, name, way)
    payload = hints[0] if hints else None
    if options.rpc:
        if zips:
            raise BadRequest(f"function {name!r} receives a tuple of results, so it cannot use @palm.rpc")
        parameters = parameters_of(function, name)
        takes = [_taker(ValueCodec("arguments", parameters.decode, parameters.encode))]
        if parts and result is _RPC_RESULT:
            result = None  # parts go to the server's own function, so they stay bytes
        function, payload = (taking_dicts if batched else taking_dict)(function), None
    elif batched or zips:
        takes = [_taker(_codec(without(one, PartFailed), name, way)) for one in _items(payload, name, way)]
    elif items_hint(payload) == [bytes]:
        raise BadRequest(f"function {name!r} takes a list of payloads: say so, as in @palm.function(batch=32)")
    else:
        takes = [_taker(_codec(payload, name, way))]
    if batched and not is_array(bare(result)):  # an array's rows have its own type
        result = without(_items(result, name, way)[0], BaseException)
    listed = items_hint(result) if parts else None
    returns = not inspect.isasyncgenfunction(function)  # an async generator can only yield
    many = parts and bool(listed or gives_many(result)) and returns
    give = _giver(listed[0] if listed else result_hint(result), name, way, names=names)
    if give is _same and not many and all(take is _same for take in takes):
        return function
    # Only yielding gives several results. A returned list is one result, even if the hint is `Iterable[int]`.
    whole = give
    if gives_many(result) and returns:
        whole = _encoder(_codec(list[result_hint(result)], name, way))  # type: ignore[misc]  # a hint is any expression
    if batched:
        wrapped = _wrapped(function, _as_written(payload, list), _for_batches(give))
        setattr(wrapped, TAKE, takes[0])
        return wrapped
    return _wrapped(function, _of_parts(takes, payload) if zips else takes[0], _for_each(give, many, whole))


def parameters_of(method: Function, name: str) -> Parameters:
    """Return the parameters of a bound `rpc` method."""
    hints = hints_of(method, name, None)[0]
    if options_of(method).batch is not None:
        hints = [_items(hint, name, None)[0] for hint in hints]
    return Parameters(method, hints, name)


def coded_pair(function: Function, name: str) -> Function:
    """Wrap a reduce function of two values so that it takes two bytes payloads and returns bytes.

    Raises BadRequest unless both parameters and the result have the same type hint, because each result is passed back
    in as an argument of the next call.
    """
    way: Way | None = options_of(function).codec or None  # type: ignore[assignment]  # checked by the decorator
    hints, result = hints_of(function, name, way)
    one, other = [*hints, None, None][:2]
    take, give = _taker(_codec(one, name, way)), _encoder(_codec(result, name, way))
    is_typed = take is not _same or _codec(other, name, way) is not None
    if way is None and (is_typed and one != other or give is not _same and result != one):
        said = [in_words(hint) for hint in (one, other, result)]
        raise BadRequest(
            f"function {name!r} is a reduction, so its two payloads and its result must have the same "
            f"type, but its hints are {said[0]}, {said[1]} -> {said[2]}"
        )
    if take is give is _same:
        return function

    @wraps(function)
    def fold(left: bytes, right: bytes) -> Any:
        return give(function(take(left), take(right)))

    setattr(fold, TAKE, take)
    return fold


def coders(hint: Any, name: str, way: Way | None) -> tuple[Callable[[bytes], Any], Callable[[Any], Any]]:
    """Return a decoder and an encoder for one type hint of the function `name`. The decoder and the encoder raise
    RefusedResult for an invalid value.
    """
    codec = _codec(hint, name, way)
    return _taker(codec), _encoder(codec)


# -- type hints --------------------------------------------------------------------------------------------------------


def hints_of(function: Function, name: str, way: Way | None) -> tuple[list[Any], Any]:
    """Return the type hints of the payloads and of the result.

    A missing hint is None, except that the result of an `rpc` method defaults to `JsonOrBytes | None`.
    """
    options = options_of(function)
    try:
        parameters = inspect.signature(function).parameters
    except (TypeError, ValueError):
        return [], None  # written in C
    while isinstance(function, partial):
        function = function.func
    if not hasattr(function, "__annotations__"):
        function = getattr(function, "__call__", function)  # noqa: B004  # a callable object
    if way == "bytes":
        return [], None
    try:
        hints = get_type_hints(function, include_extras=True)
    except Exception as error:  # a hint is any expression
        if way is not None:
            return [], None
        raise BadRequest(
            f"function {name!r}: its type hints cannot be read ({type(error).__name__}: {error}); "
            'say @palm.function(codec="bytes"), or make the names known where the server runs'
        ) from error
    result = unaliased(hints.get("return"))
    if options.rpc and way is None and (result is None or result is Any):
        result = _RPC_RESULT if options.batch is None else list[JsonOrBytes | None]
    return [unaliased(hints.get(parameter)) for parameter in parameters], result


def _items(hint: Any, name: str, way: Way | None) -> list[Any]:
    """Return the item hints of a list or tuple hint: one hint, or one per position for a fixed-length tuple."""
    if hint is None or hint is Any:
        return [None]
    items = items_hint(hint)
    if items is None and hint not in (list, tuple) and way is None:
        raise BadRequest(f"function {name!r} works on lists: its hint is {in_words(hint)}; write list[...]")
    return items or [None]


def _codec(hint: Any, name: str, way: Way | None) -> ValueCodec | None:
    try:
        return codec_of(hint, way)
    except TypeError as error:
        raise BadRequest(
            f"function {name!r}: {error}; use types that JSON has, numpy.ndarray, bytes, or codec='pickle'"
        ) from error


# -- payloads ----------------------------------------------------------------------------------------------------------


def _taker(codec: ValueCodec | None) -> Callable[[Any], Any]:
    if codec is None:
        return _same

    def take(payload: Any) -> Any:
        try:
            return codec.decode(payload)
        except BadPayload as error:
            text = f"cannot read its payload as {codec.kind}: {error}"
            raise RefusedResult("BAD_REQUEST", "BadPayload", text) from error

    return take


def _of_parts(takes: list[Callable[[Any], Any]], hint: Any) -> Callable[[Any], Any]:
    """Return a decoder for a message that consists of several payloads. The list `takes` contains either one decoder
    that is used for every payload, or a separate decoder for each payload.
    """
    written = _as_written(hint, tuple)

    def take(parts: Any) -> Any:
        if len(takes) > 1 and len(takes) != len(parts):
            text = f"takes {len(takes)} parts by its type hint, and there are {len(parts)}"
            raise RefusedResult("BAD_REQUEST", "BadPayload", text)
        each = takes if len(takes) > 1 else takes * len(parts)
        return written(one(part) if isinstance(part, bytes) else part for one, part in zip(each, parts, strict=True))

    return take


def _as_written(hint: Any, usual: type) -> Callable[[Any], Any]:
    """Return `list` or `tuple` if the hint names one of them, and otherwise `usual`."""
    kind = get_origin(bare(hint)) or hint
    return list if kind is list else tuple if kind is tuple else usual


# -- results -----------------------------------------------------------------------------------------------------------


def _encoder(codec: ValueCodec | None) -> Callable[[Any], Any]:
    if codec is None:
        return _same

    def encode(value: Any) -> bytes:
        try:
            return codec.encode(value)
        except Exception as error:  # encoding an arbitrary value may raise anything
            text = f"returned a value that is not {codec.kind}: {error}"
            raise RefusedResult("BAD_RESULT", type(error).__name__, text) from error

    return encode


def _giver(hint: Any, name: str, way: Way | None, names: bool) -> Callable[[Any], Any]:
    """Return an encoder for one result. If `names` is true, the result may be a (branch name, value) pair, of which
    only the value is encoded.
    """
    if not names:
        return _encoder(_codec(hint, name, way))
    pairs, rest = named_hints(hint)
    plain = _encoder(_codec(rest, name, way))
    outputs = [(known, _encoder(_codec(one, name, way))) for known, one in pairs]
    if plain is _same and all(encode is _same for _, encode in outputs):
        return _same

    def give(value: Any) -> Any:
        if not _is_named(value):
            return plain(value)
        output = value[0]
        encode = next((encode for known, encode in outputs if not known or output in known), plain)
        return output, encode(value[1])

    return give


def _is_named(value: Any) -> bool:
    return isinstance(value, tuple) and len(value) == 2 and isinstance(value[0], str)


def _for_each(
    give: Callable[[Any], Any], many: bool, whole: Callable[[Any], Any] | None = None
) -> Callable[[Any], Any]:
    """Return an encoder for a function's return value, which may be None, one result, or an iterator of results.

    If `many` is true, a returned list is treated as several results. If `many` is false, a returned list is a single
    result, and is encoded by the `whole` callback.
    """

    def one(value: Any) -> Any:
        return None if value is None else give(value)

    def each_of(generator: Generator[Any, None, None]) -> Iterator[Any]:
        with closing(generator):
            yield from map(one, generator)

    def all_of(value: Any) -> Any:
        if isinstance(value, GeneratorType):
            return each_of(value)
        if isinstance(value, Iterator) or many and isinstance(value, list):
            return map(one, value)
        return whole(value) if whole is not None and isinstance(value, list) else one(value)

    return all_of


def _for_batches(give: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return an encoder for the list that a batch function returns, which has a result or an exception for each
    message.
    """
    all_of = _for_each(give, False)

    def each(value: Any) -> Any:
        if isinstance(value, BaseException):
            return value
        try:
            return all_of(value)
        except RefusedResult as refused:
            return refused  # fails only this message

    return lambda values: (
        [each(value) for value in values] if isinstance(values, list | tuple) or holds_array(values) else values
    )


def _same(value: Any) -> Any:
    return value


def _wrapped(function: Function, take: Callable[[Any], Any], give: Callable[[Any], Any]) -> Function:
    if inspect.isasyncgenfunction(function):

        @wraps(function)
        async def many(payload: Any) -> AsyncIterator[Any]:
            async with aclosing(function(take(payload))) as values:
                async for value in values:
                    yield give(value)

        return many
    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def later(payload: Any) -> Any:
            return give(await function(take(payload)))

        return later

    @wraps(function)
    def now(payload: Any) -> Any:
        return give(function(take(payload)))

    return now
