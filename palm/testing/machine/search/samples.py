"""Samples each strategy in `calls`, to learn its simplest payloads, and whether payloads can be combined freely.

The sweep and shrinking compose examples of their own, which must be ones that the strategies could have generated. A
model may rely on `st.uuids` never to repeat an id within an example, or on `st.shared` never to change a key.
"""

from __future__ import annotations

import pickle
import random
import re
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple
from uuid import UUID

from hypothesis import HealthCheck, Phase, Verbosity, given, seed, settings
from hypothesis import strategies as st

from palm.testing.machine.history import arguments_of, key_of
from palm.testing.machine.hypothesis_internals import UUIDS_KEY, is_fixed_dictionary, shared_keys

EXAMPLES, PAYLOADS_PER_EXAMPLE = 20, 3
MAX_CHARACTERS = 200_000
"""The total size of a function's samples. Comparing large payloads would take longer than simulating them."""
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?<![0-9a-f])[0-9a-f]{32}(?![0-9a-f])", re.IGNORECASE)


class Samples(NamedTuple):
    """Payloads of one function.

    Attributes:
        payloads: The samples by their `key_of`, simplest first. There are none if the strategy cannot be sampled.
        is_free: Whether any payload fits into any example.
        ids: The arguments that never repeat, if the payloads are free apart from those.
    """

    payloads: dict[str, Any]
    is_free: bool = False
    ids: tuple[str, ...] = ()

    @property
    def can_mix(self) -> bool:
        """Whether a payload can be used in another example, if need be with new ids."""
        return self.is_free or bool(self.ids)

    def with_unused_ids(self, payload: Any, used: set[UUID]) -> Any:
        """Return the payload, with the ids of a sample if its own are in `used`. Raises `NoIdsLeft`."""
        if not self.ids or not all(arguments_of(payload).get(name) for name in self.ids):
            return payload
        for donor in (payload, *self.payloads.values()):
            ids = {name: donor[name] for name in self.ids}
            if used.isdisjoint(uuids_in(ids)):
                used.update(uuids_in(ids))
                return payload | ids
        raise NoIdsLeft


class NoIdsLeft(Exception):
    """An example needs more distinct ids than the samples have."""


def sample(strategy: st.SearchStrategy[Any]) -> Samples:
    try:
        return _sample(strategy)
    except Exception:  # as for `st.runner`; the random examples report any real error
        return Samples({})


def _sample(strategy: st.SearchStrategy[Any]) -> Samples:
    drawn, shared = _generate(strategy)
    if random in shared:  # perhaps only because the strategy has imported a library for the first time
        drawn, shared = _generate(strategy)
    simplest = drawn[:PAYLOADS_PER_EXAMPLE]  # Hypothesis begins with its simplest example
    payloads = dict([drawn[0], *sorted(drawn, key=lambda item: (len(item[0]), item[0]))])
    values = [payload for _, payload in drawn]
    if not shared and len(dict(simplest)) == 1 and _is_repeatable(strategy, values):
        return Samples(payloads, is_free=True)
    # Any other strategy may derive an argument from an id, as a shard or a signature is, which no sample rules out.
    if shared <= {UUIDS_KEY} and is_fixed_dictionary(strategy):
        ids = _ids_in(values)
        if ids and _is_repeatable(strategy, values, ids):
            return Samples(payloads, ids=ids)
    return Samples(payloads)


def uuids_in(value: object) -> set[UUID]:
    return set(map(UUID, _UUID.findall(repr(value))))


def _is_repeatable(strategy: st.SearchStrategy[Any], payloads: Sequence[Any], ids: Collection[str] = ()) -> bool:
    """Whether the same seed gives the same payloads, apart from `ids`.

    It does not with `uuid4` or a counter, which the simplest payloads may lack.
    """

    def without_ids(payload: Any) -> Any:
        return {name: value for name, value in payload.items() if name not in ids} if ids else payload

    drawn, _ = _generate(strategy)
    pairs = zip(payloads, (payload for _, payload in drawn), strict=False)
    return not any(_are_different(without_ids(first), without_ids(second)) for first, second in pairs)


def _are_different(payload: object, other: object) -> bool:
    if key_of(payload) != key_of(other):
        return True
    # A `repr` can hide a token. But `!=` means nothing for a value that differs even from its copy, as NaN does.
    try:
        return bool(payload != other and payload == pickle.loads(pickle.dumps(payload)))
    except Exception:  # as for an array, or a local class
        return False


def _ids_in(payloads: Sequence[Any]) -> tuple[str, ...]:
    """Return the arguments that differ even in the simplest example, if any payload can take those of any other.

    Each must be a UUID in a constant text. A path such as `tenant/id` has a part that must not be replaced.
    """
    if not all(type(payload) is dict for payload in payloads):
        return ()
    names = sorted({name for payload in payloads for name in payload}, key=repr)
    texts = {name: [repr(payload.get(name)) for payload in payloads] for name in names}
    ids = tuple(name for name in names if len(set(texts[name][:PAYLOADS_PER_EXAMPLE])) > 1)
    are_independent = all(len({_UUID.sub("", text, count=1) for text in texts[name]}) == 1 for name in ids)
    has_optional_ids = any(uuids_in(others) and not uuids_in(simplest) for simplest, *others in texts.values())
    return ids if are_independent and not has_optional_ids else ()


def _generate(strategy: st.SearchStrategy[Any]) -> tuple[list[tuple[str, Any]], set[object]]:
    """Return payloads with their keys, and the state that they share: keys of `st.shared`, or the module `random`."""
    drawn, shared, random_states = list[tuple[str, Any]](), set[object](), set[object]()

    @seed(0)
    @settings(
        max_examples=EXAMPLES,
        phases=[Phase.generate],
        deadline=None,
        database=None,
        verbosity=Verbosity.quiet,
        suppress_health_check=list(HealthCheck),
    )
    @given(st.tuples(*[strategy] * PAYLOADS_PER_EXAMPLE))
    def collect(example: tuple[Any, ...]) -> None:
        shared.update(shared_keys())
        random_states.add(random.getstate())
        if sum(len(key) for key, _ in drawn) < MAX_CHARACTERS:
            drawn.extend((key_of(payload), payload) for payload in example)

    collect()
    if len(random_states) > 1:  # Hypothesis seeds it alike for each example, so its values only look repeatable
        shared.add(random)
    return drawn, shared
