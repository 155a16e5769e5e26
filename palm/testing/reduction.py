"""Searches for inputs that show that a reduction function is not associative."""

from __future__ import annotations

import json
import math
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Callable, Iterable, Sequence

from palm.core.kinds import kind_of, traits_of
from palm.core.reduction.keys import EncodedKey
from palm.payloads.codecs import encode_value
from palm.payloads.numpy_codec import holds_array
from palm.payloads.pair_field import BadPair, PairField
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.declarations.functions import default_function_names, functions_of, hooks_of
from palm.runtime.user_code.declarations.pair_hints import pair_codec_of
from palm.runtime.user_code.declarations.type_hints import DECODER_ATTRIBUTE, with_reduce_codec
from palm.runtime.user_code.queues.fold import ReductionSettings
from palm.runtime.user_code.queues.map_folding import with_checked_results

if TYPE_CHECKING:
    from hypothesis import strategies as st

EXAMPLES = 200
FLOAT_TOLERANCE = 1e-9
"""The largest absolute or relative difference at which two floats still count as equal."""

Reducer = Callable[[bytes, bytes], Any]
Triples = Callable[[Sequence[bytes]], Iterable[Sequence[bytes]]]
"""Takes three payloads, and returns the groups of three values that the reduction would combine for them."""


def check_reduction(
    reduction: object, payloads: st.SearchStrategy[Any] | Sequence[Any], *, examples: int = EXAMPLES
) -> None:
    """Check that a reduction is associative, by searching for a counterexample with Hypothesis.

    For a `MapReduceServer`, this uses the values that `map` produces, and also checks that encoding would change no key
    or value, and that results share no object that the function changes. Differences that come only from floating-point
    rounding are ignored. It needs PALM's extra `testing`.

    Args:
        reduction: A `ReduceServer` or `MapReduceServer` class or instance, or a function that takes two payloads.
        payloads: A Hypothesis strategy for payloads, or a list of samples. The payloads can be bytes, or values of
            the type that the annotations of the function, or of `map`, declare.
        examples: The number of cases to try for each function.

    Raises:
        AssertionError: The function is not associative, or a value is refused. The message shows the smallest
            counterexample found.

    Example:
        check_reduction(Total, [0, 1, 2, 10])
    """
    from hypothesis import strategies as st  # imported late, because Hypothesis is optional

    server = reduction() if isinstance(reduction, type) else reduction
    strategy = payloads if isinstance(payloads, st.SearchStrategy) else st.sampled_from(list(payloads))
    if not kind_of(server).reduces:
        if not callable(server):
            raise AssertionError(f"{reduction!r} is neither a ReduceServer nor a function of two payloads")
        name = getattr(server, "__name__", "f")
        _check(
            name, with_reduce_codec(server, name), partial(_with_same_key, None), strategy.map(encode_value), examples
        )
        return
    reducing = ReductionSettings.of(traits_of(server))
    assert reducing is not None, "the server reduces"
    for name, function in functions_of(server, default_function_names(server)).items():
        reducer: Reducer = function  # type: ignore[assignment]  # a reducer's functions take two payloads
        triples: Triples = partial(_with_same_key, reducing.key)
        if reducing.maps:
            mapper = hooks_of(server)["map"]
            codec = pair_codec_of(mapper, function, name)
            reducer, triples = _on_encoded_values(name, function, codec), partial(_mapped_values, mapper, codec)
        tried = _check(name, reducer, triples, strategy.map(encode_value), examples)
        for values in tried if reducing.maps else ():  # outside Hypothesis, which could not repeat a failure
            _check_nothing_is_shared(name, function, codec.value, values)


def _with_same_key(key: Callable[[bytes], object] | None, payloads: Sequence[bytes]) -> list[Sequence[bytes]]:
    keys = set()
    for payload in payloads:
        result_key = None if key is None else key(payload)
        if not (result_key is None or isinstance(result_key, bytes | str | EncodedKey)):
            raise AssertionError(
                f"key is {type(result_key).__name__}, but must be bytes or str: key({payload!r}) = {result_key!r}"
            )
        keys.add(result_key)
    return [payloads] if len(keys) == 1 else []


def _mapped_values(mapper: Callable[[bytes], Any], codec: PairCodec, payloads: Sequence[bytes]) -> list[list[bytes]]:
    by_key: dict[object, list[bytes]] = {}
    for payload in payloads:
        try:
            keys, values, *_ = codec.read(mapper(payload))
        except BadPair as error:
            raise AssertionError(f"map({payload!r}) {error}") from None
        for key, value in zip(keys, values, strict=True):
            by_key.setdefault(key, []).append(codec.value.codec.encode(value))
    return [values[start : start + 3] for values in by_key.values() for start in range(len(values) - 2)]


def _on_encoded_values(name: str, function: Callable[..., Any], codec: PairCodec) -> Reducer:
    decode = codec.value.codec.decode

    def combine(first: bytes, second: bytes) -> bytes:
        try:
            return codec.value.round_trip(function(decode(first), decode(second)))[1]
        except BadPair as error:
            raise AssertionError(f"{name}({first!r}, {second!r}) {error}") from None

    setattr(combine, DECODER_ATTRIBUTE, decode)
    return combine


def _check_nothing_is_shared(name: str, function: Any, field: PairField, values: Sequence[bytes]) -> None:
    """Check that combining a result further leaves another result of the same values unchanged."""
    combine, decode, (a, b, c) = with_checked_results(function, field), field.codec.decode, values
    result, other_result = combine(decode(a), decode(b)), combine(decode(a), decode(b))
    before = field.codec.encode(other_result)
    combine(result, decode(c))
    if field.codec.encode(other_result) != before:
        raise AssertionError(
            f"{name}({a!r}, {b!r}) puts a shared object inside its result, and combining that with {c!r} changes it, "
            "which would mix the values of different keys (put a copy of the object in the result)"
        )


def _check(
    name: str, function: Reducer, triples: Triples, payloads: st.SearchStrategy[bytes], examples: int
) -> list[Sequence[bytes]]:
    """Check that the function is associative, and return the groups of three values that were tried."""
    tried: list[Sequence[bytes]] = []
    value_of: Callable[[bytes], object] = getattr(function, DECODER_ATTRIBUTE, bytes)

    def combine(first: bytes, second: bytes) -> bytes:
        result = function(first, second)
        if type(result) is not bytes:
            raise AssertionError(
                f"{name} returns {type(result).__name__}, but must return bytes: "
                f"{name}({first!r}, {second!r}) = {result!r}"
            )
        return result

    from hypothesis import HealthCheck, Phase, given, settings

    # No example database, so that the outcome depends only on the code under test.
    @settings(
        max_examples=examples,
        database=None,
        deadline=None,
        derandomize=True,
        phases=[Phase.generate, Phase.shrink],  # only the smallest example is reported
        report_multiple_bugs=False,
        print_blob=False,
        suppress_health_check=list(HealthCheck),
    )
    @given(payloads, payloads, payloads)
    def check_payloads(first: bytes, second: bytes, third: bytes) -> None:
        for values in triples([first, second, third]):
            check_associativity(*values)
            tried.append(values)

    def check_associativity(a: bytes, b: bytes, c: bytes) -> None:
        left, right = combine(combine(a, b), c), combine(a, combine(b, c))
        if left != right and not _are_equivalent(value_of, left, right):
            raise AssertionError(
                f"{name} is not associative: {name}({name}({a!r}, {b!r}), {c!r}) = {left!r}, "
                f"but {name}({a!r}, {name}({b!r}, {c!r})) = {right!r} "
                "(use values that combine in any grouping: for a mean, carry the sum and the count)"
            )

    try:
        check_payloads()
    except AssertionError as error:
        raise AssertionError(str(error.args[0]) if error.args else name) from None
    return tried


def _are_equivalent(value_of: Callable[[bytes], object], left: bytes, right: bytes) -> bool:
    """Compare two results by value, since JSON formatting can vary and floats are rounded at each step."""
    with suppress(ValueError):
        if _are_equal(json.loads(left), json.loads(right)):
            return True
    return _are_equal(value_of(left), value_of(right))  # also for sets, which JSON writes in any order


def _are_equal(left: Any, right: Any) -> bool:
    match left, right:
        case (float(), float() | int()) | (int(), float()):
            return math.isclose(left, right, rel_tol=FLOAT_TOLERANCE, abs_tol=FLOAT_TOLERANCE)
        case dict(), dict():
            return left.keys() == right.keys() and all(_are_equal(value, right[key]) for key, value in left.items())
        case (list(), list()) | (tuple(), tuple()):
            return len(left) == len(right) and all(map(_are_equal, left, right))
    if holds_array(left) and holds_array(right):
        return left.shape == right.shape and _are_equal(left.tolist(), right.tolist())
    return bool(left == right)
