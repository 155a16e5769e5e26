"""Finds data that two services or two programs have in common only because their code is in a fake's file."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import combinations
from types import CodeType, ModuleType

from palm.scenario.sharing.objects import Node, ObjectGraph
from palm.scenario.sharing.uses import User, Variable, VariableWatch
from palm.scenario.sources import CodeRef
from palm.sim.user_code.concurrency.locks import SIMULATED, Lock, RLock

_LOCKS = frozenset({*SIMULATED, Lock, RLock})


class CommonVariables:
    """Records who uses the variables of the fakes' modules, and which of their data changes.

    `find_users` returns the user whose code is running, or all that it could be. `fakes` has the references of the
    services that are named as files, in the order in which they are loaded.
    """

    def __init__(
        self, fakes: Mapping[str, CodeRef], watch: VariableWatch, find_users: Callable[[], Iterable[User]]
    ) -> None:
        self.graph = ObjectGraph()
        self._fakes = fakes
        self._watch = watch
        self._find_users = find_users
        self._users: defaultdict[Node, dict[User, None]] = defaultdict(dict)
        self._named_by: defaultdict[Node, set[User]] = defaultdict(set)
        """The users that have reached each variable or entry point without a computed name."""
        self._applications: list[Node] = []
        self._changed: dict[Node, None] = {}
        self._changed_on_import: defaultdict[Node, list[str]] = defaultdict(list)
        self._lock_takers: dict[Node, list[User]] = {}
        """The user that last looked up each lock while it was free, or all that it could be."""

    def on_fake_loaded(self, service: str) -> None:
        for node in self.graph.take_changes(keeps_watching=True):
            self._changed_on_import[node].append(service)

    def watch(self, modules: Iterable[ModuleType]) -> None:
        self.graph.add(added := list(modules))
        for variable in list(self.graph.variables):
            if variable.module in added:
                self._watch.add(variable, self._on_use)

    def add_entry_point(self, user: User, entry_point: object) -> None:
        if (node := self.graph.objects.get(id(entry_point))) is not None:
            self._users[node][user] = None
            self._named_by[node].add(user)
            if user.kind == "service":
                self._applications.append(node)

    def note_changes(self, users: Iterable[User]) -> None:
        """Record what has changed while `users` ran, since it may have changed back by the end of the run."""
        known = len(self.graph.variables)
        self._changed.update(dict.fromkeys(self.graph.take_changes(is_quick=True)))
        for variable in list(self.graph.variables)[known:]:  # a function has created it
            self._watch.add(variable, self._on_use)
            self._users[self.graph.variables[variable]].update(dict.fromkeys(users))

    def find_problem(self, importers: Mapping[ModuleType, Collection[str]]) -> str:
        """Describe the first data that is shared by accident. `importers` has the services that import each module."""
        self._changed.update(dict.fromkeys(self.graph.take_changes()))
        hidden = {node: None for node in self.graph.objects.values() if self._may_have_changed_unnoticed(node)}
        for node in dict.fromkeys([*self._changed, *hidden, *self._changed_on_import]):
            if (services := importers.get(node.origin.module)) is None:
                continue
            paths = self._paths_to(node)
            problem = self._configured_by_another(node, paths, services)
            if node in self._changed or node in hidden:
                problem = problem or self._between_services(node, paths, services) or _between_programs(node, paths)
            if problem:
                return problem
        return ""

    def _on_use(self, variable: Variable, code: CodeType) -> None:
        node, users = self.graph.variables[variable], list(self._find_users())
        self._users[node].update(dict.fromkeys(users))
        if not self._named_by[node].issuperset(users) and variable.is_named_in(code):
            self._named_by[node].update(users)
        if type(node.value) in _LOCKS and (lock := self.graph.objects.get(id(node.value))) is not None:
            if not _is_held(lock.value):
                self._lock_takers[lock] = users
            elif len(users) != 1 or self._lock_takers.get(lock) != users:
                self._changed[lock] = None

    def _may_have_changed_unnoticed(self, node: Node) -> bool:
        """Whether an object has hidden state. A lock matters only if one user finds it held by another.

        `_on_use` notices that, provided that only variables refer to the lock.
        """
        is_observed = type(node.value) in _LOCKS and all(
            holder is self.graph.variables[holder.origin] for holder in node.holders
        )
        return node.has_hidden_state and not is_observed

    def _paths_to(self, node: Node) -> dict[User, set[int]]:
        """Return the users of an object, each with the `id` of the values through which it has reached the object."""
        paths: dict[User, set[int]] = {}
        for holder in node.with_holders():
            for user in self._users.get(holder, ()):
                paths.setdefault(user, set()).add(id(holder.value))
        return paths

    def _configured_by_another(self, node: Node, users: Collection[User], services: Collection[str]) -> str:
        for changer in self._changed_on_import.get(node, ()):
            for service in services:
                if User("service", service) in users and self._fakes[service].file != self._fakes[changer].file:
                    fact = f"service {service} uses {node.origin}, which the file of service {changer} changes"
                    return _about_services(fact)
        return ""

    def _between_services(self, node: Node, paths: Mapping[User, set[int]], services: Collection[str]) -> str:
        using = [name for name in services if User("service", name) in paths]
        readers = [user for user in paths if user.kind != "service"]
        if len(using) > 1 and not self._is_common_record(node, paths, readers):
            return _about_services(f"services {using[0]} and {using[1]} both use {node.origin}")
        for first, later in combinations(services, 2):
            if later not in using:
                continue
            for reader in readers:
                # Unless both use the same variable, it is unclear whose copy of the data the reader expects.
                if self._fakes[first] == self._fakes[later] or paths[reader] != paths[User("service", later)]:
                    fact = f"services {first} and {later} both run the file of {node.origin}, which {reader} uses"
                    return _about_services(fact)
        return ""

    def _is_common_record(self, node: Node, paths: Mapping[User, set[int]], readers: Collection[User]) -> bool:
        """Whether the services and a check or program all use an object through one variable, and so mean to share it.

        A reader that uses an application may only have run that application's handlers, and one that computes the
        name may only be going through all variables.
        """
        if node is self.graph.variables[node.origin] or len(set().union(*paths.values())) > 1:
            return False
        callers = {user for application in self._applications for user in self._paths_to(application)}
        naming = {user for holder in node.with_holders() for user in self._named_by.get(holder, ())}
        return not callers.issuperset(naming.intersection(readers))


def _is_held(lock: object) -> bool:
    if isinstance(lock, Lock | RLock):
        return lock.locked()
    return repr(lock).startswith("<locked")  # a real RLock has no `locked` before Python 3.14


def _about_services(fact: str) -> str:
    return (
        f"{fact}. A fake's module is imported once, so they have the same data. If that is intended, name both "
        "applications as `module:name` instead of `file.py:name`; otherwise give each its own file and variables"
    )


def _between_programs(node: Node, users: Collection[User]) -> str:
    if len(users) < 2 or any(user.kind != "program" for user in users):
        return ""
    first, second, *_ = sorted(user.name for user in users)
    return (
        f"programs {first} and {second} both use {node.origin}, and no fake or check does. A fake's module is imported "
        "once, so they have the same data. If that is intended, name the fake as `module:name` instead of "
        "`file.py:name`; otherwise create the variable in the program's function"
    )
