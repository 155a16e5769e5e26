"""Replaces the time zones in a value with UTC offsets, so that the value can be compared with its copy from JSON.

In an hour that its zone repeats or skips, a `datetime` is unequal to every time of another zone (PEP 495). It therefore
differs from its copy, which has the same instant and offset, and so does any list, set or object that holds it.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

from palm.payloads.values import time_class


def with_fixed_offsets(value: Any) -> Any:
    """Return a deep copy in which no `datetime` has a named zone, or the value itself if it cannot be copied."""
    # Unlike `deepcopy`, pickle has a hook for every object, and it knows the fields of any library's classes.
    file = io.BytesIO()
    pickler = _Pickler(file)
    try:
        pickler.dump(value)
        file.seek(0)
        return _Unpickler(file, pickler.kept).load()
    except Exception:  # a class's own hooks may raise anything
        return value


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.kept: list[Any] = []

    def persistent_id(self, item: Any) -> int | None:
        kind: Any = type(item)
        standard = time_class(kind)
        if standard is not None and standard.__name__ == "datetime":
            self.kept.append(standard.fromisoformat(item.isoformat()))
        elif isinstance(item, type):  # pickle would refuse a class that is defined in a function
            self.kept.append(item)
        else:
            return None
        return len(self.kept) - 1


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, kept: list[Any]) -> None:
        super().__init__(file)
        self._kept = kept

    def persistent_load(self, index: int) -> Any:
        return self._kept[index]
