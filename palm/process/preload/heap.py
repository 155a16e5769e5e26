"""Finds the objects of a class in this process, without importing its module or running the program's code."""

from __future__ import annotations

import gc
import sys
from collections import defaultdict
from typing import Any


class Heap:
    """The objects of this process that are not frozen, once the connections that the program has dropped are closed."""

    def __init__(self) -> None:
        gc.collect()
        by_class: dict[int, list[Any]] = defaultdict(list)  # a metaclass can make a class unhashable
        for found in gc.get_objects():  # the only pass, since a program can have many millions
            by_class[id(type(found))].append(found)
        self._groups = [(type(group[0]), group) for group in by_class.values()]

    def instances_of(self, module: str, name: str) -> list[Any]:
        base = getattr(sys.modules.get(module), name, None)
        if not isinstance(base, type):
            return []
        # `isinstance` would evaluate lazy proxies, such as Django's, and an abstract base would hash each class.
        return [found for kind, group in self._groups if type.__subclasscheck__(base, kind) for found in group]
