"""Decides which global variables a test shares with its servers, by reading its code.

In production each process has its own globals and loses them in a crash. Tests, however, often use a global list to see
what the servers did, or a global dict in place of a database. A global variable is therefore shared if the test names
it, or uses a function or class that does. Each simulated process has its own state of every other variable.

In a test that calls `serve_web`, the application, its factory and Django's models are treated as server classes are:
naming them shares nothing. Every Django test names its models to create rows, and not to see their state.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType
from typing import NamedTuple

from palm.sim.libraries.orm_models import is_django_model
from palm.sim.user_code.processes.forking import is_application
from palm.testing.isolation.module_source import (
    Uses,
    imports,
    is_test_module,
    source_of,
    statements,
    used_by_definition,
    used_by_tests,
)
from palm.testing.isolation.web_tests import application_names

_ANY_CLASS = ""
"""The owner of an attribute such as `x.sent`, because the code does not say which class `x` is."""


class Mention(NamedTuple):
    """The line of a test or fixture that shares a variable. It `is_direct` unless it gets there through other code."""

    file: str
    line: int
    is_direct: bool


class SharedNames:
    """The variables that the modules `tests` and the `test_classes` name.

    If a web test `shares_models`, Django's models count as any other class. The `opaque_classes` count as servers do.
    """

    def __init__(
        self,
        tests: Sequence[str],
        test_classes: Sequence[type],
        serves_web: bool,
        *,
        shares_models: bool = False,
        opaque_classes: Sequence[type] = (),
    ) -> None:
        self._tests = tests
        self._test_classes = test_classes
        self._opaque_classes = opaque_classes
        self._serves_web = serves_web
        self._shares_models = shares_models
        nodes = [node for module in tests if serves_web for node in statements(module)]
        self._applications = application_names(
            nodes, [getattr(sys.modules.get(name), "__dict__", {}) for name in tests]
        )
        self._mentions: dict[str, dict[str, Mention]] = {}
        """The shared variables of each module that the search has reached, even if it is not loaded."""
        self._possible_owners: set[str] = set()
        """The names that the search took for the last part of a module's name, as `shop` in `shop.sent`."""
        self._loaded: set[str] = set()
        self._by_last_name = defaultdict[str, list[str]](list)
        self._unfinished: set[str] = set()
        """The modules that the search has reached in the middle of their imports, when they lacked some values."""
        self._note_new_modules()
        self._search()

    def in_holder(self, holder: ModuleType | type) -> Mapping[str, Mention]:
        """Return the shared variables of a module or class that has just been imported, or earlier."""
        owner = holder.__name__ if isinstance(holder, ModuleType) else _ANY_CLASS
        # An application may import hundreds of modules late, such as migrations, and the test names hardly any.
        if any(map(self._is_reached, self._note_new_modules())) or owner in self._unfinished:
            self._search()
        if isinstance(holder, ModuleType):
            return self._mentions.get(owner, {})
        owners = [*(_own(kind.__module__, kind.__name__) for kind in _relatives(holder)), _ANY_CLASS]
        found = [pair for owner in owners for pair in self._mentions.get(owner, {}).items()]
        return dict(sorted(found, key=lambda pair: pair[1].is_direct))

    def _note_new_modules(self) -> list[str]:
        """Return the user's modules that have been loaded since the last call."""
        if len(sys.modules) == len(self._loaded):
            return []
        loaded = set(sys.modules)
        new, self._loaded = sorted(filter(source_of, loaded - self._loaded)), loaded
        for module in new:
            self._by_last_name[_last_name(module)].append(module)
        return new

    def _is_reached(self, module: str) -> bool:
        return module in self._mentions or _last_name(module) in self._possible_owners

    def _search(self) -> None:
        """Follow the names in the tests and fixtures to their definitions, but not into servers and applications."""
        self._mentions = {}
        pending = [
            (owner, name, Mention(source_of(module), line, is_direct=True))
            for module in self._tests
            for owner, name, line in self._variables_in(module, used_by_tests(module))
        ]
        pending += [(kind.__module__, kind.__name__, Mention("", 0, is_direct=True)) for kind in self._test_classes]
        for module, name, mention in pending:  # breadth first, so that a variable gets its closest mention
            known = self._mentions.setdefault(module, {})
            if name in known and known[name].is_direct >= mention.is_direct:
                continue
            value = getattr(sys.modules.get(module), "__dict__", {}).get(name)
            if self._shares_nothing(name, value):
                continue
            known[name] = mention
            for alias, source, original in imports(module):
                if alias in (name, "*"):
                    pending.append((source, name if alias == "*" else original, mention))
            is_opaque = _is_server(value) or any(value is kind for kind in self._opaque_classes)
            if not is_opaque and not isinstance(value, ModuleType):
                pending += self._follow_definition(module, name, mention)
        self._unfinished = set(filter(_is_being_imported, self._mentions))

    def _shares_nothing(self, name: str, value: object) -> bool:
        if not self._serves_web:
            return False
        if is_django_model(value):
            return not self._shares_models
        return is_application(value) or (name in self._applications and callable(value))

    def _follow_definition(self, module: str, name: str, mention: Mention) -> Iterator[tuple[str, str, Mention]]:
        indirect = mention._replace(is_direct=False)
        for owner, used, line in self._variables_in(module, used_by_definition(module, name)):
            yield (
                owner,
                used,
                Mention(source_of(module), line, mention.is_direct) if module in self._tests else indirect,
            )

    def _variables_in(self, module: str, uses: Uses) -> Iterator[tuple[str, str, int]]:
        """Yield the owner, the name and the line of each global or class variable that some code may refer to."""
        yield from ((module, name, line) for name, line in uses.names.items())
        in_any_class, in_modules = dict(uses.attributes), dict(uses.attributes)
        for (kind, name), line in uses.own_attributes.items():
            in_modules[name] = min(line, in_modules.get(name, line))
            if module in self._tests or is_test_module(sys.modules[module]):
                yield _own(module, kind), name, line  # a fake's `self.lock` is not a server's `lock`
            else:
                in_any_class[name] = in_modules[name]
        if not in_modules:
            return
        renamed = [_last_name(original or source) for alias, source, original in imports(module) if alias in uses.names]
        last_names = dict.fromkeys([*uses.names, *in_modules, *renamed])
        self._possible_owners.update(last_names)
        owners = [owner for last_name in last_names for owner in self._by_last_name.get(last_name, ())]
        yield from ((_ANY_CLASS, name, line) for name, line in in_any_class.items())
        yield from ((owner, name, line) for owner in owners for name, line in in_modules.items())


def _own(module: str, kind: str) -> str:
    """Return the owner of the attributes that a test's class uses as `self.NAME`."""
    return f"{module}:{kind}"


def _relatives(kind: type) -> list[type]:
    """Return the classes whose `self` may have this class's attributes: its bases, and those of its subclasses."""
    subclasses = [kind]
    for subclass in subclasses if kind is not object else ():
        subclasses += type.__subclasses__(subclass)
    return list({id(base): base for subclass in subclasses for base in subclass.__mro__}.values())


def _last_name(module: str) -> str:
    return module.rpartition(".")[2]


def _is_being_imported(module: str) -> bool:
    return bool(source_of(module)) and getattr(vars(sys.modules[module]).get("__spec__"), "_initializing", False)


def _is_server(value: object) -> bool:
    return isinstance(value, type) and any(base.__name__ == "RegisteredServer" for base in value.__mro__)
