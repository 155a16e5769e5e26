"""Gives each worker new seeds for the random generators that the system has seeded. Others keep the program's seed.

A generator does not remember who has chosen its seed, so the template watches the seeding while the program loads. This
module is imported before a script, so it imports little.
"""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any
from weakref import WeakValueDictionary

from palm.process.preload.heap import Heap
from palm.process.preload.numpy_seeds import ENTROPY_SIZES_BYTES, NumpySeeds

_MIN_SYSTEM_SEED = 1 << 32
"""PyTorch's own seed has 64 random bits, so only a program chooses a smaller one."""


class _Watch:
    """Records the seeds that come from the system, by wrapping functions of `random` until `stop` is called."""

    def __init__(self) -> None:
        self.generators: WeakValueDictionary[int, random.Random] = WeakValueDictionary()
        """The instances of `random.Random` with such a seed, by id, since a subclass may be unhashable."""
        self.entropies: set[int] = set()
        """The results of `secrets.randbits`, from which NumPy takes its seeds."""
        self._state_hashes: set[int] = set()
        """The states that have been read from those generators, as for a copy."""
        self._originals: list[tuple[object, str, object]] = []
        self._wrap(random.Random, "seed", self._on_seed)
        self._wrap(random.Random, "getstate", self._on_getstate)
        self._wrap(random.Random, "setstate", self._on_setstate)
        self._wrap(random, "_urandom", self._on_urandom)

    def stop(self) -> None:
        while self._originals:
            owner, name, original = self._originals.pop()
            if getattr(getattr(owner, name), "__wrapped__", None) is original:  # or the program has replaced it
                setattr(owner, name, original)

    def _wrap(self, owner: object, name: str, record: Callable[..., None]) -> None:
        original = getattr(owner, name)

        @wraps(original)
        def watched(*arguments: Any, **options: Any) -> Any:
            result = original(*arguments, **options)
            if self._originals:  # the program may keep a bound method
                record(result, *arguments, **options)
            return result

        self._originals.append((owner, name, original))
        setattr(owner, name, watched)

    def _on_seed(self, _: None, generator: random.Random, a: object = None, version: int = 2) -> None:
        self._record(generator, is_from_system=a is None)

    def _on_getstate(self, state: tuple[Any, ...], generator: random.Random) -> None:
        if id(generator) in self.generators:
            self._state_hashes.add(hash(state[1]))

    def _on_setstate(self, _: None, generator: random.Random, state: tuple[Any, ...]) -> None:
        self._record(generator, is_from_system=hash(tuple(state[1])) in self._state_hashes)

    def _on_urandom(self, data: bytes, size: int) -> None:
        if size in ENTROPY_SIZES_BYTES:
            self.entropies.add(int.from_bytes(data))

    def _record(self, generator: random.Random, *, is_from_system: bool) -> None:
        if is_from_system:
            self.generators[id(generator)] = generator
        else:
            self.generators.pop(id(generator), None)


_watch: _Watch | None = None
_reseeding: list[Callable[[], object]] = []
"""The steps for a new worker. The worker empties the list, since its own forks are the program's business."""


def watch_seeds() -> None:
    """Start watching, in a template that is about to load the program."""
    global _watch
    if _watch is None:
        _watch = _Watch()
        os.register_at_fork(after_in_child=_reseed)  # ahead of the program's hooks, which may draw or set a seed


def prepare_reseeding(heap: Heap) -> bool:
    """Make each later fork reseed the generators. Returns False if the origin of a generator's state is unknown."""
    was_watched = _watch is not None  # Python's options -E and -I keep a script from being watched
    watch_seeds()
    assert _watch is not None
    _watch.stop()
    numpy_seeds = NumpySeeds(heap, _watch.entropies)
    _watch.entropies.clear()
    _reseeding.extend([_reseed_instances, numpy_seeds.reseed, _reseed_torch])
    if was_watched:
        return numpy_seeds.is_complete
    instances = (one for one in heap.instances_of("random", "Random") if not isinstance(one, random.SystemRandom))
    return not numpy_seeds.has_generators and all(one is random.random.__self__ for one in instances)  # type: ignore[attr-defined]  # a bound method


def _reseed() -> None:
    while _reseeding:
        _reseeding.pop()()


def _reseed_instances() -> None:
    assert _watch is not None
    for generator in list(_watch.generators.values()):
        random.Random.seed(generator)


def _reseed_torch() -> None:
    generator = getattr(sys.modules.get("torch"), "default_generator", None)
    if generator is not None and generator.initial_seed() >= _MIN_SYSTEM_SEED:
        generator.seed()
