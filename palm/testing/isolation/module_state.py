"""Separates the state of the user's modules for one test's processes, and resets it after each run.

`SharedNames` decides which variables stay shared, and `ProcessGlobals` swaps the others.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from types import ModuleType

from palm.sim.user_code import sandbox
from palm.sim.user_code.concurrency.thread_locals import separate_thread_locals
from palm.sim.user_code.patching.imports import Imports
from palm.sim.user_code.patching.references import related_modules
from palm.sim.user_code.processes.process_globals import ProcessGlobals, Sharing
from palm.sim.user_code.processes.separated_packages import SeparatedPackages
from palm.sim.user_code.unsupported.real_io import watch_open_sqlite
from palm.sim.user_code.user_files import short_name
from palm.testing.isolation.module_source import imports, is_test_module, source_of
from palm.testing.isolation.shared_changes import Holder, SharedChanges
from palm.testing.isolation.shared_names import SharedNames
from palm.testing.isolation.web_tests import calls_serve_web, serves_one_plain_process


class ModuleState:
    """Separates and resets the state of the user's modules that one test and its servers import.

    `test_classes` count as test code, whatever their names. Their own attributes are shared, and never reset.
    `test_code` has the test's function and fixtures. Naming one of the `opaque_classes` shares nothing that it uses.
    The installed `packages` are separated and reset too.
    """

    def __init__(
        self,
        test_module: ModuleType | None,
        test_classes: Sequence[type] = (),
        test_code: Sequence[object] = (),
        *,
        opaque_classes: Sequence[type] = (),
        packages: Collection[str] = (),
    ) -> None:
        self.serves_web = calls_serve_web([*test_code, *test_classes])
        self._test_classes = test_classes
        conftests = [name for name in sys.modules if name.rpartition(".")[2] == "conftest"]
        tests = [test_module.__name__, *conftests] if test_module else conftests
        # The test of a single process may rely on a model's `save` to empty the application's cache, and rightly so.
        shares_models = self.serves_web and serves_one_plain_process(test_code, test_classes)
        self._shared = SharedNames(
            tests, test_classes, self.serves_web, shares_models=shares_models, opaque_classes=opaque_classes
        )
        self._watched: set[str] = set()
        self._packages = SeparatedPackages(packages) if packages else None
        self.globals = ProcessGlobals(
            self._sharing, serves_web=self.serves_web, shares_models=shares_models, packages=self._packages
        )
        self._changes = SharedChanges(self.globals) if self.serves_web else None
        separate_thread_locals()
        watch_open_sqlite()
        if self._packages is not None:
            self.globals.watch(self._packages.modules())
        # Frameworks import modules by name, such as Django's views, so no import statement need lead to them.
        loaded = [module for module in related_modules(()) if not is_test_module(module)] if self.serves_web else []
        self.watch(*filter(None, [test_module]), *loaded)

    def watch(self, *modules: ModuleType) -> None:
        """Give each simulated process its own state of the modules, and of the user's modules that they import."""
        found = [name for name in dict.fromkeys(module.__name__ for module in modules) if source_of(name)]
        for name in found:
            imported = {item for _, source, original in imports(name) for item in (source, f"{source}.{original}")}
            imported.add(name.rpartition(".")[0])
            found += sorted(filter(source_of, imported.difference(found)))
        self.globals.watch(sys.modules[name] for name in found)
        self._watched.update(found)

    def real_threads(self) -> list[str]:
        """Return the names of the threads that the modules have started outside the simulation."""
        return [
            thread.name
            for thread in threading.enumerate()
            if getattr(vars(thread).get("_target") or thread, "__module__", None) in self._watched
        ]

    def watch_shared_changes(self) -> SharedChanges:
        """Note from now on which shared globals the processes change, as web tests and `explore` do."""
        self._changes = self._changes or SharedChanges(self.globals)
        return self._changes

    def describe_shared_changes(self) -> Iterator[str]:
        """Yield a note on each shared global that the processes have changed, or used as a lock."""
        if self._changes is None:
            return
        subject = "the application" if self.serves_web else "a server"
        for name, place in self._with_places(self._changes.changed):
            yield f"{subject} changed `{name}`, which all processes share because of {place}"
        for name, place in self._with_places(self._changes.locks):
            yield f"{subject} took the lock `{name}`, which all processes share because of {place}"

    def _with_places(self, variables: list[tuple[Holder, str]]) -> Iterator[tuple[str, str]]:
        for holder, name in variables:
            mention = self._shared.in_holder(holder).get(name)
            if mention is not None and mention.line:  # no line shares the attributes of a test's class
                owner = (
                    holder.__name__ if isinstance(holder, ModuleType) else f"{holder.__module__}.{holder.__qualname__}"
                )
                yield f"{owner}.{name}", f"{short_name(mention.file)}:{mention.line}"

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Separate the processes' state during the `with` block, and reset it afterwards."""
        sandbox.use_globals(self.globals)
        try:
            with self._watching_packages():
                yield
        finally:
            self.globals.reset()
            sandbox.use_globals(ProcessGlobals())

    @contextmanager
    def _watching_packages(self) -> Iterator[None]:
        """A package may import a module only when it is first used, such as one of its backends."""
        if self._packages is None:
            yield
            return
        self.globals.watch(self._packages.modules())
        finder = Imports(self._packages, self._import)
        sys.meta_path.insert(0, finder)
        try:
            yield
        finally:
            sys.meta_path.remove(finder)

    def _import(self, name: str, load: Callable[[], None]) -> None:
        if name in sys.modules:
            self.globals.import_for_all(sys.modules[name], load)
        else:  # the module is only being created
            load()

    def _sharing(self, holder: ModuleType | type) -> Sharing:
        if holder in self._test_classes:
            return Sharing(set(vars(holder)), set(vars(holder)))
        mentions = self._shared.in_holder(holder)
        return Sharing(set(mentions), {name for name, mention in mentions.items() if mention.is_direct})
