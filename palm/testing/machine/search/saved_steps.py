"""Keeps the steps of a machine's smallest failure in Hypothesis's database.

Hypothesis saves random choices, which give a valid example whatever becomes of the strategies. Steps contain the
payloads themselves, so they must be dropped once the user has excluded those payloads or faults from the test.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from io import BytesIO
from typing import Any

from hypothesis.database import ExampleDatabase

from palm.testing.machine.definition import Definition
from palm.testing.machine.history import key_of
from palm.testing.machine.search.own_steps import rules_of
from palm.testing.machine.search.samples import Samples
from palm.testing.machine.search.steps import Machine, Step, payloads_in

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


class SavedSteps:
    def __init__(self, database: ExampleDatabase, machine: Machine, samples: Mapping[str, Samples]) -> None:
        self._database = database
        self._samples = samples
        names = [f"{kind.__module__}.{kind.__qualname__}" for kind in (machine, machine.server)]
        options = [sorted(machine.faults), list(rules_of(machine)), sorted(samples)]
        if clock := Definition(machine).clock:  # the waits depend on it
            options.append([repr(clock)])
        self._key = _digest("palm steps 1", names, *options)
        self._strategies = _digest(machine.calls, [(list(one.payloads), one.is_free) for one in samples.values()])

    def load(self) -> list[Step] | None:
        """Return the saved steps, if the machine could still generate them."""
        for value in self._database.fetch(self._key):
            with suppress(Exception):  # the entry may be damaged, or a payload's class may have changed
                strategies, steps = _Unpickler(value, self._allowed_globals()).load()
                if strategies == self._strategies or all(self._is_sample(*call) for call in payloads_in(steps)):
                    return list(steps)
        return None

    def save(self, steps: list[Step]) -> None:
        self.clear()
        with suppress(pickle.PicklingError, AttributeError, TypeError):  # as for a payload of a local class
            self._database.save(self._key, pickle.dumps((self._strategies, steps)))

    def clear(self) -> None:
        for value in list(self._database.fetch(self._key)):
            self._database.delete(self._key, value)

    def _is_sample(self, function: str, payload: object) -> bool:
        return self._samples[function].is_free and key_of(payload) in self._samples[function].payloads

    def _allowed_globals(self) -> set[tuple[str, str]]:
        """A team may share the database, so an entry may name only the classes that the strategies generate."""
        unpickler = _Unpickler(pickle.dumps([one.payloads for one in self._samples.values()]), None)
        unpickler.load()
        return unpickler.used


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, allowed: set[tuple[str, str]] | None) -> None:
        super().__init__(BytesIO(data))
        self.used = set[tuple[str, str]]()
        self._allowed = allowed

    def find_class(self, module: str, name: str) -> Any:
        if self._allowed is not None and (module, name) not in self._allowed:
            raise pickle.UnpicklingError(f"no payload contains {module}.{name}")
        self.used.add((module, name))
        return super().find_class(module, name)


def _digest(*values: object) -> bytes:
    return sha256(_ADDRESS.sub("", ascii(values)).encode()).digest()
