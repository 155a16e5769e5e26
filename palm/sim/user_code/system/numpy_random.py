"""Makes numpy's global random generator deterministic in the simulator, as the sandbox does for the `random` module.

The functions of `numpy.random` are methods of one global generator, which libraries also use directly. This module
replaces the global generator with a proxy, which forwards each call to a generator seeded for the running user code.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from random import Random
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

GetRandom = Callable[[], Random | None]
"""A function that returns the random generator of the running user code, or None outside the simulation."""


def replacement(numpy_random: ModuleType, get_random: GetRandom) -> Any:
    """Return the replacement for `numpy.random.mtrand._rand`."""
    return _forwarding_class(numpy_random.mtrand._rand, get_random)(0)


@cache
def _forwarding_class(real: Any, get_random: GetRandom) -> type:
    kind = type(real)
    generators: WeakKeyDictionary[Random, Any] = WeakKeyDictionary()

    def generator() -> Any:
        source = get_random()
        if source is None:
            return real
        if source not in generators:
            generators[source] = kind([source.getrandbits(32) for _ in range(8)])
        return generators[source]

    def forwarding(name: str) -> Callable[..., Any]:
        def method(self: Any, *args: Any, **kwargs: Any) -> Any:
            return getattr(generator(), name)(*args, **kwargs)

        return method

    methods = [name for name in vars(kind) if not name.startswith("_") and callable(getattr(kind, name))]
    return type(kind.__name__, (kind,), {name: forwarding(name) for name in methods})


def functions_of(numpy_random: ModuleType) -> dict[str, str]:
    """Find the functions of `numpy.random` that are really bound methods of numpy's global generator. Returns a mapping
    from each function's name to the name of the method.
    """
    real = numpy_random.mtrand._rand
    return {
        name: value.__name__ for name, value in vars(numpy_random).items() if getattr(value, "__self__", None) is real
    }
