"""Reads the types of a map-reduce's keys and values from the hints of `map` and of the function that combines them."""

from __future__ import annotations

import inspect
from collections.abc import ItemsView, Mapping
from types import NoneType
from typing import Any, get_args, get_origin

from palm.errors import BadRequest
from palm.payloads.codecs import (
    CodecName,
    ValueCodec,
    codec_of,
    describe_hint,
    is_iterator_hint,
    items_hint,
    remove_from_union,
    resolve_alias,
    result_hint,
    unwrap_hint,
)
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.declarations.introspection import resolved_hints
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.type_hints import Function, hints_of
from palm.runtime.user_code.results.lost_types import note_converted


def pair_codec_of(mapper: Function, function: Function, name: str) -> PairCodec:
    """Return the codec for the pairs that the function `name` combines. Raises BadRequest if the hints do not fit."""
    codec_name = options_of(function).codec
    if codec_name in ("bytes", "text"):
        raise BadRequest(f"function {name!r} has codec={codec_name!r}, but its results are pairs: use json or pickle")
    try:
        return PairCodec(*pair_hints(mapper, function, name), is_pickled=codec_name == "pickle")
    except TypeError as error:
        raise BadRequest(f"function {name!r}: {error}; use types that JSON has, or codec='pickle'") from error


def pair_hints(mapper: Function, function: Function, name: str) -> tuple[Any, Any]:
    """Return the hints of the keys and of the values, or `Any` for one that is missing."""
    codec_name: CodecName | None = options_of(function).codec or None  # type: ignore[assignment]  # checked by the decorator
    mapper, function = (inspect.unwrap(method, stop=inspect.ismethod) for method in (mapper, function))
    key, mapped = map(resolve_alias, _mapped_hints(hints_of(mapper, "map", codec_name)[1]))
    parameters, result = hints_of(function, name, codec_name)
    given = [hint for hint in (mapped, *parameters[:2], result) if hint not in (None, Any)]
    if any(hint != given[0] for hint in given):
        raise BadRequest(
            f"the values of 'map', and the arguments and result of {name!r}, must have the same type, "
            f"but their hints are {', '.join(map(describe_hint, given))}"
        )
    return key, given[0] if given else Any


def finish_hint(finish: Function) -> Any:
    """Return the hint of each result that a function's `finish` option returns or yields, or None if it has none."""
    return result_hint(hints_of(finish, "finish", None)[1])


def finish_codec_of(finish: Function) -> ValueCodec | None:
    """Return the codec for the results of `finish`, or None if each is encoded by its own type."""
    try:
        return codec_of(finish_hint(finish), None, "result", note_converted)
    except TypeError as error:
        raise BadRequest(f"the return hint of finish: {error}; use types that JSON has, or bytes") from error


def _mapped_hints(returned: Any) -> tuple[Any, ...]:
    hint = unwrap_hint(remove_from_union(returned, NoneType))
    container = get_origin(hint)
    if container is None:
        return Any, Any
    if isinstance(container, type) and issubclass(container, Mapping | ItemsView):
        return (*get_args(hint), int)[:2]  # `Counter` has no hint for its values
    pair = unwrap_hint(result_hint(hint) if is_iterator_hint(hint) else (items_hint(hint) or [hint])[0])
    if pair in (None, Any, tuple):
        return Any, Any
    sides = list(resolved_hints(pair).values()) if hasattr(pair, "_fields") else items_hint(pair) or []
    if len(sides) != 2:
        raise BadRequest(
            f"function 'map' must return or yield pairs, but its hint is {describe_hint(returned)}: "
            "write it as in Iterable[tuple[str, int]]"
        )
    return tuple(sides)
