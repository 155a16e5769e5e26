"""Restores the environment variables and the state of the `random` module after a run."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def restored_environment(seed: int) -> Iterator[None]:
    """Seed the `random` module for the `with` block, and restore `os.environ` when the block ends. Seeding makes a test
    that generates random input reproducible.
    """
    variables, state = dict(os.environ), random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(state)
        for name in os.environ.keys() - variables.keys():
            del os.environ[name]
        os.environ.update({name: value for name, value in variables.items() if os.environ.get(name) != value})
