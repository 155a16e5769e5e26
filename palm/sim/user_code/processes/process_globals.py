"""Gives each simulated process its own state of the user's modules, as if it had been forked after importing them.

All simulated processes run in one interpreter. When the simulator switches to another process's user code, it saves the
contents of every mutable object that the modules refer to, and writes that process's contents into the same objects.
Because no object is copied, imported names, closures and sentinels keep their identity. Objects that a process creates
later are private without further work, because only its own contents refer to them.
"""

from __future__ import annotations

import sys
from abc import ABCMeta
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from contextlib import contextmanager
from itertools import compress, count, filterfalse
from operator import is_not
from random import Random
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from palm.sim.libraries.orm_models import belongs_to_orm, is_migration_step, is_model, is_peewee_database
from palm.sim.libraries.sqlalchemy.engines import engine_class, replace_pool
from palm.sim.libraries.sqlalchemy.orm import finish_mappings, is_empty_registry, is_mapped, without_empty_registry
from palm.sim.user_code.concurrency.unwinding import user_code_allowed
from palm.sim.user_code.patching.patches import patched
from palm.sim.user_code.patching.references import by_class
from palm.sim.user_code.processes.change_detector import ChangeDetector
from palm.sim.user_code.processes.forking import Copies, caches_among, is_application, may_need_copies
from palm.sim.user_code.processes.mutable_parts import (
    ATOMS,
    Contents,
    Part,
    is_opaque,
    is_same,
    library_globals,
    merged,
    namespace,
    parts_of,
    referents_of,
)
from palm.sim.user_code.processes.separated_packages import SeparatedPackages
from palm.sim.user_code.user_files import has_users_class, package_of

MAX_LIBRARY_PARTS = 2_000
"""The size above which a library's object stays shared. Each part slows every switch down, and a boto3 client has
tens of thousands.
"""


class Sharing(NamedTuple):
    """The variables of a module or class that all processes share, and those of them that are never reset."""

    shared: Collection[str] = ()
    kept: Collection[str] = ()


class ProcessGlobals:
    """The state of the user's modules in each simulated process. Code outside these processes uses the key None.

    If the test `serves_web`, web applications are left out, because each gets an `ApplicationState`. Each process
    then also has its own data in the classes of ORM models, unless it `shares_models`. The globals of libraries stay
    shared, except for those of `packages`.
    """

    def __init__(
        self,
        sharing: Callable[[ModuleType | type], Sharing] = lambda holder: Sharing(),
        *,
        serves_web: bool = False,
        shares_models: bool = False,
        packages: SeparatedPackages | None = None,
    ) -> None:
        self.serves_web = serves_web
        self.is_test_idle = False
        """Whether none of the user's code runs outside the processes any more, except for imports."""
        self._separates_models = serves_web and not shares_models
        self.parts: list[Part] = []
        self.sharings: list[tuple[ModuleType | type, Sharing]] = []
        self.before_switch: Callable[[object], None] = lambda leaving: None
        self._sharing = sharing
        self._packages = packages
        self._saved: dict[object, list[Contents]] = {None: []}
        self._current: object = None
        self._initial: list[tuple[Part, Contents]] = []
        """The contents that `reset` restores."""
        self._shared_parts: list[Part] = []
        """The parts that are reset, but never swapped."""
        self._changes = ChangeDetector(self.parts)
        self._without_copies: list[Contents | None] = []
        """For each part, contents that are known to have nothing that a new process must copy."""
        self._seen: dict[int, object] = {}
        self._shared: set[int] = set()
        self._engines: list[Any] = []
        self._plain_classes: list[type] = []
        self._caches: list[Any] = []

    def watch(self, modules: Iterable[ModuleType], objects: Iterable[Any] = ()) -> None:
        """Give each process its own state of the modules' variables and classes, and of further `objects`."""
        new = [module for module in modules if id(module) not in self._seen]
        if not new:
            return
        process = self._current
        self.switch_to(None)
        classes = {id(kind): kind for module in new for kind in _classes_of(module)}.values()
        models = {kind: None for kind in classes if self._separates_models and is_model(kind)}
        plain_classes = [kind for kind in classes if self._is_plain(kind) and kind not in models]
        self._plain_classes += plain_classes
        holders: list[ModuleType | type] = [*new, *plain_classes, *models]
        self._seen.update((id(module), module) for module in new)
        known_engines = len(self._engines)
        sharings = [(holder, self._sharing(holder)) for holder in holders]
        self.sharings += sharings
        # A model class of an ORM is tied to registries in its library, which all processes share.
        self._share_in_bulk([dict(vars(kind)) for kind in classes if not self._is_plain(kind) and kind not in models])
        self._share_in_bulk([value for kind in models for value in vars(kind).values() if belongs_to_orm(value)])
        kept = [value for holder, sharing in sharings for value in _values_of(holder, sharing.kept)]
        shared = [value for holder, sharing in sharings for value in _values_of(holder, sharing.shared)]
        registries = list(filter(is_empty_registry, shared))  # each process fills its own, even if the test names it
        self._share(list(map(without_empty_registry, kept)))
        shared_parts = self._share(list(map(without_empty_registry, shared)))
        private = [namespace(holder, sharing.shared, is_model=holder in models) for holder, sharing in sharings]
        resettable = shared_parts + [
            namespace(holder, sharing.kept, is_model=holder in models) if sharing.shared or sharing.kept else part
            for (holder, sharing), part in zip(sharings, private, strict=True)
        ]
        values = [value for part in private for value in part.read()]
        private += self._search([*values, *objects, *self._engines[known_engines:], *registries])
        self.parts += private
        self._shared_parts += shared_parts
        self._saved[None] += [part.read() for part in private]
        self._initial += [(part, part.read()) for part in (*resettable, *private)]
        self._caches += caches_among([value for part in resettable for value in part.read()])
        self.switch_to(process)

    def new_values(self) -> tuple[list[Any], list[Any]]:
        """Return the objects stored since `watch`: first those in shared variables and objects, then the others."""
        shared = [value for holder, sharing in self.sharings for value in _values_of(holder, sharing.shared)]
        shared += [value for part in self._shared_parts for value in part.read()]
        saved = self._save()
        private = [value for index in sorted(self._changes.active) for value in saved[index]]
        return list(filter(self._is_new, shared)), list(filter(self._is_new, private))

    def is_separated(self, value: object) -> bool:
        """Whether each process has its own contents of an object."""
        return id(value) in self._seen and id(value) not in self._shared

    def fork(self, process: object) -> None:
        """Give a new process a copy of the test's current state, and switch to it."""
        self.switch_to(None)
        finish_mappings(self._plain_classes)
        self._save()
        self._saved[process] = self._copied_contents(0)
        self._restore(process)
        for engine in self._engines:
            replace_pool(engine)

    def switch_to(self, process: object) -> None:
        """Save the state of the process that ran last, and restore that of `process`."""
        if process not in self._saved:
            process = self._current if self.is_test_idle else None
        if process is self._current:
            return
        self._save()
        self._restore(process)

    def import_for_all(self, module: ModuleType, load: Callable[[], None]) -> None:
        """Run an import, which happens only once, and apply its changes to all processes and later runs."""
        with self.outside_processes(), patched(self, "is_test_idle", False):
            with self.changing_all() as added:
                load()
                finish_mappings(self._plain_classes)
            self.watch([module], added)

    @contextmanager
    def changing_all(self) -> Iterator[list[Any]]:
        """Apply the changes of the `with` block to all processes and later runs. Yields a list for the new contents."""
        with self.outside_processes():
            before, added = list(self._save()), list[Any]()
            shared_before = {part: part.read() for part in self._shared_parts}
            known = len(self._initial)
            yield added
            self.switch_to(None)
            # An import may also change the modules that it has imported itself, and shared objects.
            for part, old in self._initial[known:]:
                if part not in shared_before and not is_same(new := part.read(), old):
                    self._initial.append((part, new))
            self._keep_shared_changes(shared_before, self._initial[:known])
            after = self._save()
            for index in compress(count(), map(is_not, before, after)):
                added += after[index]
                self._initial.append((self.parts[index], after[index]))
                for saved in self._saved.values():
                    if index < len(saved):
                        saved[index] = after[index]

    @contextmanager
    def outside_processes(self) -> Iterator[None]:
        process = self._current
        self.switch_to(None)
        try:
            yield
        finally:
            self.switch_to(process)

    def changed_parts(self) -> list[int]:
        """Return the indexes of the parts that `reset` would change."""
        initial = dict(self._initial)
        return [index for index, part in enumerate(self.parts) if not is_same(part.read(), initial[part])]

    def reset(self) -> None:
        """Forget all processes, and restore the state that the modules had when they were first watched."""
        self.switch_to(None)
        self._save()
        unchanged = set(self.parts).difference(self.parts[index] for index in self._changes.active)
        for part, contents in self._initial:
            if part not in unchanged and not is_same(part.read(), contents):
                part.write(contents)
        for cache in self._caches:
            cache.cache_clear()
        self._saved = {None: self._saved[None]}

    def _restore(self, process: object) -> None:
        """Replace the current state, which has just been saved, with that of `process`."""
        self.before_switch(self._current)
        before, after = self._saved[self._current], self._saved[process]
        if len(after) < len(self.parts):
            after += self._copied_contents(len(after))
        for index in compress(count(), map(is_not, before, after)):
            self._changes.active.add(index)
            with user_code_allowed():  # the `__hash__` of a key, while the simulation closes
                self.parts[index].write(after[index])
        self._current = process

    def _copied_contents(self, start: int) -> list[Contents]:
        """Return the test's contents of the parts from index `start` on, as a new process gets them."""
        own = list(self._saved[None])
        copies = Copies(self._shared, proxies_caches=self.serves_web, in_libraries=self._library_globals())
        self._without_copies += [None] * (len(own) - len(self._without_copies))
        for index in compress(count(), map(is_not, self._saved[None], self._without_copies)):
            if not may_need_copies(own[index]):  # as for nearly all parts
                self._without_copies[index] = own[index]
            elif index >= start:
                own[index] = copies.replace_in(own[index])
        return own[start:]

    def _keep_shared_changes(self, before: dict[Part, Contents], initial: list[tuple[Part, Contents]]) -> None:
        """Make `reset` keep the changes to shared objects since `before`, but not those that the run made earlier."""
        changed = [part for part, old in before.items() if not is_same(part.read(), old)]
        if not changed:
            return
        at_start = dict(initial)
        for part in changed:
            if is_same(before[part], at_start[part]):
                self._initial.append((part, part.read()))
            elif part.is_mapping:  # in a list or a set, `merged` could not tell the two changes apart
                self._initial.append((part, merged(part, at_start[part], before[part], part.read())))

    def _save(self) -> list[Contents]:
        saved = self._saved[self._current]
        if self._current is not None or not self.is_test_idle:
            self._changes.update(saved)
        return saved

    def _library_globals(self) -> Container[int]:
        return library_globals() if self._packages is None else self._packages.shared_globals()

    def _is_plain(self, kind: type) -> bool:
        has_separated_metaclass = self._packages is not None and type(kind).__module__ in self._packages
        return _is_plain_class(kind) or (has_separated_metaclass and not is_mapped(kind))

    def _is_new(self, value: object) -> bool:
        return not is_opaque(value) and id(value) not in self._seen and not self._is_skipped(value)

    def _is_skipped(self, value: object) -> bool:
        return self.serves_web and (is_application(value) or is_migration_step(value))

    def _share_in_bulk(self, level: list[Any]) -> None:
        """Do as `_share` does, but find no parts. The models of an ORM lead to a hundred thousand objects."""
        skipped, engine = self._library_globals(), engine_class()
        while level:
            groups, level = by_class(level), []
            for kind, values in groups.items():
                if kind in ATOMS:
                    continue
                if kind is FunctionType:  # for all other values, the class decides whether they are skipped
                    values = list(filterfalse(self._is_skipped, dict.fromkeys(values)))
                elif kind is engine or is_peewee_database(values[0]) or self._is_skipped(values[0]):
                    self._share(values)
                    continue
                new = {key: value for value in values if (key := id(value)) not in self._seen and key not in skipped}
                self._seen |= new
                self._shared.update(new)
                if new and not is_opaque(values[0]):
                    level += referents_of(kind, list(new.values()))

    def _share(self, values: list[Any]) -> list[Part]:
        """Mark all that the values refer to as shared, except for connection pools. Return the parts found."""
        found: list[Part] = []
        skipped, engine = self._library_globals(), engine_class()
        for value in values:
            key = id(value)  # each call runs the audit hooks
            if key in self._seen or key in skipped or self._is_skipped(value):
                continue
            if type(value) is engine:
                self._engines.append(value)
                continue
            if is_peewee_database(value):  # a search from the module finds it, and gives each process its own lock
                continue
            self._seen[key] = value
            self._shared.add(key)
            if not is_opaque(value):
                parts, referents = parts_of(value)
                found += parts
                values += referents
        return found

    def _search(self, values: list[Any], is_in_library: bool = False) -> list[Part]:
        """Return the parts that the values refer to and that no earlier search has found."""
        found: list[Part] = []
        known = len(self._seen)
        skipped, engine = self._library_globals(), engine_class()
        for value in values:
            if is_opaque(value) or (key := id(value)) in self._seen or key in skipped or self._is_skipped(value):
                continue
            if not is_in_library and _is_library_object(value):
                if is_empty_registry(value):  # its tables may be so many that they stay shared, but it must not
                    found += self._search([value.metadata])
                found += self._search([value], is_in_library=True)
                continue
            self._seen[key] = value
            if type(value) is Random:
                # It stays shared, because copies of an unseeded generator would give all processes the same numbers.
                self._initial.append((Part(value.getstate, value.setstate), value.getstate()))
            if type(value) is engine and value not in self._engines:
                self._engines.append(value)
            parts, referents = parts_of(value)
            found += parts
            values += referents
            if is_in_library and len(found) > MAX_LIBRARY_PARTS:
                while len(self._seen) > known + 1:  # other variables may refer to some of them
                    self._seen.popitem()
                return []
        return found


def _values_of(holder: ModuleType | type, names: Collection[str]) -> list[Any]:
    return list(compress(vars(holder).values(), map(names.__contains__, vars(holder)))) if names else []


def _classes_of(module: ModuleType) -> list[type]:
    found: list[Any] = [module]
    for holder in found:
        for value in vars(holder).values():
            if issubclass(type(value), type) and value.__module__ == module.__name__ and value not in found:
                found.append(value)
    return found[1:]


def _is_plain_class(kind: type) -> bool:
    if is_mapped(kind):
        return False
    return type(kind) in (type, ABCMeta) or package_of(type(kind)) in ("palm", "typing") or has_users_class(kind)


def _is_library_object(value: object) -> bool:
    return package_of(type(value)) not in sys.stdlib_module_names and not has_users_class(value)
