"""Finds the NumPy generators whose state comes from the system's entropy, and reseeds them in place.

Each bit generator refers to the `SeedSequence` that it was created with. That alone does not decide, because the
program may have assigned another state since, as `jumped` and `copy.deepcopy` do.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Collection
from copy import copy
from functools import cache
from typing import Any

from palm.process.preload.heap import Heap

ENTROPY_SIZES_BYTES = (16, 32)
"""For the two values of `pool_size` that NumPy suggests."""

MAX_REPLAYED = 1 << 28
"""How many numbers are generated again to trace a generator that has no constant: about a second's worth, which covers
a random matrix of 800 MB. The search ends as soon as it reaches the generator's state.
"""
_BLOCK = 1 << 14


class NumpySeeds:
    """The generators and seed sequences that are derived from one of `entropies`."""

    def __init__(self, heap: Heap, entropies: Collection[int]) -> None:
        self._numpy: Any = sys.modules.get("numpy.random")
        shared = self._numpy and self._numpy.mtrand._rand._bit_generator
        generators = [one for one in heap.instances_of("numpy.random", "BitGenerator") if one is not shared]
        self.has_generators = bool(generators)
        self.is_complete = True
        """Whether the origin of every generator's state is known."""
        self._sequences = {
            id(one): one
            for one in heap.instances_of("numpy.random", "SeedSequence")
            if isinstance(one.entropy, int) and one.entropy in entropies
        }
        self._constants: Callable[[Any], Collection[object]] = cache(
            lambda algorithm: {_constant_of(algorithm(entropy)) for entropy in entropies}
        )
        self._generators = [one for one in generators if id(one._seed_seq) in self._sequences and self._is_derived(one)]
        found = set(map(id, self._generators))
        legacy = heap.instances_of("numpy.random", "RandomState")
        self._legacy = [one for one in legacy if id(one._bit_generator) in found]

    def reseed(self) -> None:
        """Reseed those generators, and the global one, whoever has seeded it."""
        if self._numpy is None:
            return
        self._numpy.seed()
        new_entropies: dict[int, int] = defaultdict(lambda: self._numpy.SeedSequence().entropy)
        for sequence in self._sequences.values():  # `spawn` would otherwise return the same children in each worker
            sequence.__init__(**{**sequence.state, "entropy": new_entropies[sequence.entropy]})
        for generator in self._generators:
            generator.state = type(generator)(generator._seed_seq).state
        for one in self._legacy:
            one.set_state(one._bit_generator.state)  # drops a cached normal variate

    def _is_derived(self, generator: Any) -> bool:
        original = type(generator)(generator._seed_seq)
        if (constant := _constant_of(generator)) is not None:
            # `jumped` copies the state of another generator, which may be gone.
            return constant == _constant_of(original) or constant in self._constants(type(generator))
        self.is_complete = self.is_complete and _leads_to(original, generator)
        return self.is_complete


def _constant_of(generator: Any) -> int | bytes | None:
    """Return the part of the state that the seed determines and drawing leaves alone, if the algorithm has one."""
    state = generator.state["state"]
    if "inc" in state:  # PCG64, which `default_rng` uses
        return int(state["inc"])
    return bytes(state["key"]) if "counter" in state else None  # Philox


def _leads_to(original: Any, generator: Any) -> bool:
    """Whether the generator's next numbers are among the first `MAX_REPLAYED` of `original`."""
    upcoming, previous = bytes(copy(generator).random_raw(4)), b""
    for _ in range(MAX_REPLAYED // _BLOCK):
        previous = previous[-len(upcoming) :] + bytes(original.random_raw(_BLOCK))
        if upcoming in previous:
            return True
    return False
