"""Turns the state of a user's model into a value that the search can copy, hash and compare.

States are compared by their pickles, because `==` is wrong for this purpose: it fails for arrays, compares most objects
by identity, and ignores the order of a dict, on which a model may depend. Two equal states can have different pickles,
which only makes the search longer.
"""

from __future__ import annotations

import pickle
from datetime import datetime
from io import BytesIO
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

MIN_TIMESTAMP = 10**9
"""A smaller integer is taken for a count."""


class LostAnswer:
    """The `result` that a model's method gets for a call whose answer never arrived. It is equal only to itself.

    Args:
        function: The name of the function whose answer was lost.
    """

    def __init__(self, function: str = "") -> None:
        self._function = function
        self._uses = 0
        self._equals_anything = False
        """Set briefly, to find out whether some value in its place would change the model's verdict."""

    def __eq__(self, other: object) -> bool:
        self._uses += 1
        return self is other or self._equals_anything

    __hash__ = object.__hash__

    def __repr__(self) -> str:
        self._uses += 1
        return "<lost answer>"


class Snapshot(NamedTuple):
    """A pickle, and the objects that it refers to because copies must share them."""

    data: bytes
    shared: tuple[object, ...]

    @classmethod
    def of(cls, value: object) -> Snapshot:
        file = BytesIO()
        pickler = _Pickler(file)
        pickler.dump(value)
        return cls(file.getvalue(), tuple(pickler.shared))

    def restore(self) -> Any:
        """Return a new copy of the value."""
        return _Unpickler(self).load()

    @property
    def lost_answers(self) -> list[LostAnswer]:
        return [item for item in self.shared if isinstance(item, LostAnswer)]


class Times(NamedTuple):
    """A state, split into the values that may be times, and the rest."""

    values: list[Any]
    rest: Snapshot

    @classmethod
    def of(cls, state: Snapshot) -> Times:
        file = BytesIO()
        pickler = _TimePickler(file)
        pickler.dump(state.restore())
        return cls(pickler.times, Snapshot(file.getvalue(), tuple(pickler.shared)))

    def joined(self) -> Snapshot:
        return Snapshot.of(self.rest._replace(shared=(*self.rest.shared, *reversed(self.values))).restore())


class _Pickler(pickle.Pickler):
    def __init__(self, file: BytesIO) -> None:
        super().__init__(file)
        self.shared: dict[object, int] = {}

    def persistent_id(self, value: object) -> int | None:
        # Local classes and lambdas have no importable name, and a copy of a sentinel would not be that sentinel.
        if isinstance(value, (type, FunctionType, ModuleType, LostAnswer)) or type(value) is object:
            return self.shared.setdefault(value, len(self.shared))
        return None


class _TimePickler(_Pickler):
    """Refers to times by negative indexes."""

    def __init__(self, file: BytesIO) -> None:
        super().__init__(file)
        self.times: list[object] = []

    def persistent_id(self, value: object) -> int | None:
        if isinstance(value, float | datetime) or (isinstance(value, int) and value >= MIN_TIMESTAMP):
            self.times.append(value)
            return -len(self.times)
        return super().persistent_id(value)


class _Unpickler(pickle.Unpickler):
    def __init__(self, snapshot: Snapshot) -> None:
        super().__init__(BytesIO(snapshot.data))
        self._shared = snapshot.shared

    def persistent_load(self, index: int) -> object:
        return self._shared[index]
