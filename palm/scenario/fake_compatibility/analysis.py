"""Decides whether services whose fakes have files in common get one copy of them, or one each.

Two services are two programs, so they have only those variables in common that a check or program uses. If there are
no others, one copy does for both. Otherwise the later service executes the files again, and the variables that checks
need are linked between the copies. An application that plays a second service never shares: with one table of
idempotency keys, a charge at both providers would count as one.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from palm.scenario.expectations import Custom
from palm.scenario.fake_compatibility.global_uses import Global, GlobalUses, global_of
from palm.scenario.fake_compatibility.reader_copies import Location, ReaderCopies
from palm.scenario.fake_compatibility.source_names import imported_files, read_source
from palm.scenario.model import Scenario
from palm.scenario.sources import CodeRef
from palm.sim.libraries.orm_models import is_model
from palm.sim.user_code.shared_modules import SharedModules

_NO_CONNECTION = re.compile(r"(?i)closed|pool|empty")


def analyze_fakes(scenario: Scenario) -> FakeAnalysis:
    """Return the analysis that decides which copy of a fake's file each service, check and program gets."""
    return FakeAnalysis(scenario)


class FakeAnalysis:
    """Answers questions about one scenario's fakes. It reads their source only when it is asked."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario

    @contextmanager
    def loading(self, service: str, shared: SharedModules, connections: Collection[Location] = ()) -> Iterator[None]:
        """Load a service's fake in the `with` block, in either world. It does not share the given `connections`."""
        plan = _plan(service, self._scenario, needs_copy=bool(connections))
        files = plan.own_files & shared.modules.keys()
        copies = ReaderCopies(shared, files, _applications_of(self._scenario), connections) if connections else None
        if copies is not None:
            for reader in _readers(self._scenario):
                copies.add_reader(global_of(reader))

        def link(file: Path, copy: ModuleType) -> None:
            for name, value in list(vars(copy).items()):
                if issubclass(type(value), type) and is_model(value):
                    continue  # its records are in the database, and a linked base class would get each table twice
                if (file, name) in plan.exported:
                    shared.export(file, copy, name)
                elif (file, name) in plan.imported and copies is not None:
                    copies.link(shared.modules[file], copy, (file, name))
                elif (file, name) in plan.imported:
                    shared.link(shared.modules[file], copy, name)

        shared.suspend(files, link)
        try:
            yield
        finally:
            shared.resume()

    def late_imports(self, shared: SharedModules) -> set[Path]:
        """Return the files that the functions of the loaded fakes may import while they run."""
        return imported_files(shared.modules, only_late=True)

    def reader_copies(self, shared: SharedModules, connections: Collection[Location] = ()) -> ReaderCopies:
        """Start to watch the loaded fakes for connections that checks and programs cannot share."""
        files = shared.modules.keys() & _copyable_files(self._scenario)
        return ReaderCopies(shared, files, _applications_of(self._scenario), connections)

    def warnings(self) -> list[str]:
        """Return a warning for each service whose records a check may look for in the wrong copy."""
        if not _readers(self._scenario):
            return []
        found = [warning for service in _fakes(self._scenario) if (warning := _plan(service, self._scenario).warning)]
        found += [
            f"each program gets its own `{variable.name}` of {variable.file.name}, because no fake or check seems to "
            "use it; create it in the program's function, or name the application as `module:name` to share it"
            for variable in sorted(self.variables_of_programs())
        ]
        return found + [
            f"a function in {file.name} imports a module by a computed name, and checks and programs may not see what "
            "a fake records there; import it at the top of the file, or name the application as `module:name`"
            for file in sorted(_copyable_files(self._scenario))
            if read_source(file).has_computed_import_in_function
        ]

    def closed_connection_hint(self, error: str) -> str:
        """Return a possible cause to append to the error of a check or program, or ""."""
        if not _NO_CONNECTION.search(error):
            return ""
        shared = _files_of(_fakes(self._scenario).values(), self._scenario) & _files_of_readers(self._scenario)
        if not shared:
            return ""
        names = ", ".join(sorted({file.name for file in shared}))
        return (
            f"; fakes, checks and programs share the variables of {names}, so if a connection is kept there, another "
            "of them may hold it or have closed it: open a new one in each function"
        )

    def is_pool_contested(self, copies: ReaderCopies) -> bool:
        """Whether a program or another fake may have taken the connections of a fake's pool."""

        def count_users(references: Iterable[CodeRef]) -> int:
            return sum(map(copies.uses_pool, set(map(global_of, references))))

        if count_users(program.run for program in self._scenario.programs):
            return True
        return count_users(_readers(self._scenario)) > 0 and count_users(_fakes(self._scenario).values()) > 1

    def variables_of_programs(self) -> set[Global]:
        """Return the fakes' variables that several programs use, but no fake or check. These stay private."""
        if len(self._scenario.programs) < 2 or not _fakes(self._scenario):
            return set()
        uses, files = _global_uses(self._scenario), _copyable_files(self._scenario)
        users = Counter(used for program in self._scenario.programs for used in uses.used_by(global_of(program.run)))
        common = {used for used in users if users[used] > 1 and used.file in files and uses.is_variable(used)}
        others = {
            used
            for code in (*_fakes(self._scenario).values(), *_checks(self._scenario))
            for used in uses.used_by(global_of(code))
        }
        # A variable that is made from one of these may be another name for a fake's records.
        shared = {used for used in others if uses.is_variable(used) or uses.definitions[used].is_function}
        return {variable for variable in common if shared.isdisjoint(uses.used_by(variable))}


class _Plan(NamedTuple):
    """How to load one service's fake.

    Attributes:
        own_files: The files that it executes again if an earlier fake has loaded them.
        exported: Its globals that replace those in the first copy, which checks and programs see.
        imported: Its globals that are replaced by those in the first copy.
    """

    own_files: set[Path]
    exported: Collection[Global] = ()
    imported: Collection[Global] = ()
    warning: str = ""


def _copyable_files(scenario: Scenario) -> set[Path]:
    """Return the fakes' files, except for those of a fake that is named as a module, which are imported only once."""
    fakes = _fakes(scenario).values()
    return _files_of(fakes, scenario) - _files_of([fake for fake in fakes if fake.module is not None], scenario)


def _applications_of(scenario: Scenario) -> list[Global]:
    return list(map(global_of, _fakes(scenario).values()))


def _plan(service: str, scenario: Scenario, *, needs_copy: bool = False) -> _Plan:
    fakes = _fakes(scenario)
    earlier = list(fakes)[: list(fakes).index(service)]
    if not earlier:
        return _Plan(set())
    own_files = _files_of([fakes[service]], scenario) & _copyable_files(scenario)
    contested = own_files & _files_of(map(fakes.__getitem__, earlier), scenario) & _files_of_readers(scenario)
    if not contested:
        return _Plan(own_files)
    for first in earlier:
        if global_of(fakes[first]) == global_of(fakes[service]):
            warning = (
                f"services {first} and {service} run separate copies of one application, and checks and programs see "
                f"only the variables of {first}; ask {service} over HTTP, or name the application as `module:name` "
                "to give both the same data"
            )
            return _Plan(own_files, warning=warning)

    uses = _global_uses(scenario)

    def used_by(references: Iterable[CodeRef], stop_at: Collection[Global] = ()) -> set[Global]:
        found = (used for code in references for used in uses.used_by(global_of(code), stop_at))
        return {used for used in found if used.file in contested}

    own = used_by([fakes[service]])
    # A check that reads `bank.state.charges` does not use the variables of the bank's handlers.
    read = used_by(_readers(scenario), stop_at=_applications_of(scenario))
    common = own & used_by(fakes[name] for name in earlier)
    # This may be intended, but with one set of idempotency keys, the second application would ignore its requests.
    warning = _merge_warning(service, filter(uses.is_variable, common & read))
    if not needs_copy and not any(map(uses.is_variable, common - read)):
        return _Plan(own_files - contested, warning=warning)

    data = {used for used in read if uses.is_variable(used) or not uses.definitions[used].is_function}
    foreign = used_by(fakes.values()) - own
    # An alias, such as `labels = carrier.state.labels`, goes with the application that it refers to.
    aliases = {name for name in data - own if (used := uses.used_by(name)) & (own - common) and not used & foreign}
    exported = (own - common) | aliases
    imported = data - exported  # even if it seems unused, since a handler may be registered in a way that is not seen
    # A link does not reach a value that was taken on import. Two real threads could both assign a linked variable.
    unreliable = (
        imported & own & (uses.captured_by(own - imported) | {name for name in imported if uses.is_assigned(name)})
    )
    named = uses.named_in_functions(used for code in _readers(scenario) for used in uses.used_by(global_of(code)))
    unreliable = {name for name in unreliable if uses.is_variable(name) or name in named}  # a class that is compared
    unreliable |= exported & uses.captured_by(read - exported)
    if not unreliable:
        return _Plan(own_files, exported, imported, warning)
    names = ", ".join(sorted(f"`{variable.name}`" for variable in unreliable))
    warning = (
        f"service {service} runs its own copy of a file that another fake uses, and checks and programs may not see "
        f"its {names}; ask it over HTTP, or name the applications as `module:name` to give them the same data"
    )
    return _Plan(own_files, exported, imported, warning)


def _merge_warning(service: str, variables: Iterable[Global]) -> str:
    names = ", ".join(sorted(f"`{variable.name}`" for variable in variables))
    if not names:
        return ""
    return (
        f"service {service} shares {names} with another fake, because a check or program uses it too; give each "
        "application its own variable, or name the applications as `module:name` if they should share it"
    )


def _fakes(scenario: Scenario) -> dict[str, CodeRef]:
    return {name: service.run for name, service in scenario.world.services.items() if service.run is not None}


def _checks(scenario: Scenario) -> list[CodeRef]:
    return [check.run for check in scenario.expect.finally_ if isinstance(check, Custom)]


def _readers(scenario: Scenario) -> list[CodeRef]:
    return [*_checks(scenario), *(program.run for program in scenario.programs)]


def _global_uses(scenario: Scenario) -> GlobalUses:
    return GlobalUses(_files_of([*_fakes(scenario).values(), *_readers(scenario)], scenario))


def _files_of_readers(scenario: Scenario) -> set[Path]:
    files = _files_of(_readers(scenario), scenario)
    if any(read_source(file).has_computed_import for file in files):
        files |= _files_of(_fakes(scenario).values(), scenario)
    return files


def _files_of(references: Iterable[CodeRef], scenario: Scenario) -> set[Path]:
    files = {code.file.resolve() for code in references}
    return files | imported_files(files, near=[fake.file.resolve() for fake in _fakes(scenario).values()])
