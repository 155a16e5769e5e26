"""Refuses a library's class by replacing it with a subclass, which also works for classes that are written in C."""

from __future__ import annotations

from abc import ABCMeta
from functools import cache
from typing import Any

from palm.sim.user_code.system.system_calls import refuse


@cache  # creating the classes would take a tenth of each installation of the sandbox
def refuse_methods(real: Any, **reasons: str) -> type:
    """Return a replacement for the class `real`, whose named methods raise an error in user code.

    Instances of `real` count as instances of the replacement.
    """

    class AcceptsRealInstances(ABCMeta):  # so that a subclass may also have an abstract base class
        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, real) if cls.__bases__ == (real,) else super().__instancecheck__(instance)

    def new(cls: type, *args: Any, **named: Any) -> Any:
        return real.__new__(cls)

    methods = {name: refuse(new if name == "__new__" else getattr(real, name), why) for name, why in reasons.items()}
    namespace = {name: staticmethod(method) for name, method in methods.items()}
    return AcceptsRealInstances(real.__name__, (real,), namespace)
