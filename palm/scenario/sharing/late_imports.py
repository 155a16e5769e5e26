"""Shares a module that a fake's function imports while it runs, and finds the cases in which that comes too late."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from types import CodeType, ModuleType

from palm.scenario.sharing.imports import Import, ImportLog
from palm.scenario.sharing.objects import ObjectGraph, has_hidden_state_in
from palm.scenario.sharing.uses import Variable, VariableWatch, variables_of
from palm.sim.user_code.processes.mutable_parts import ATOMS
from palm.sim.user_code.shared_modules import SharedModules, file_of
from palm.sim.user_code.user_files import short_name


class LateImports:
    """Knows the copies of the user's modules that each file of a simulated scenario has executed for itself.

    Attributes:
        files: The files that have been shared because a function imported them.
        problem: The reason to refuse the run, or "".
    """

    def __init__(self, shared: SharedModules, imports: ImportLog, watch: VariableWatch, *, has_readers: bool) -> None:
        self.files: set[Path] = set()
        self.problem = ""
        self._shared = shared
        self._imports = imports
        self._watch = watch
        self._has_readers = has_readers
        self._has_loaded_reader = False
        self._handled: set[tuple[str, ModuleType]] = set()
        self._copies: set[ModuleType] = set()
        self._programs: dict[ModuleType, str] = {}
        self._data_of_programs = ObjectGraph(enters_libraries=False)
        self._changed: dict[tuple[Path, str], str] = {}
        """The program that has changed a variable in its own copy, for each file and name."""
        self._problems: dict[Variable, str] = {}

    def add_copies(self, modules: Iterable[ModuleType]) -> None:
        self._copies.update(self._unshared(modules))

    def add_program(self, program: str, module: ModuleType) -> None:
        self._has_loaded_reader = True
        own = [other for other in self._imports.with_imports([module]) if other in self._copies]
        self._programs |= dict.fromkeys(self._unshared(own), program)
        self._data_of_programs.add(other for other in self._unshared(own) if other is not module)

    def add_check(self, check: str, module: ModuleType) -> None:
        """Watch for the check's use of a new copy of a variable that a program has filled.

        They would have had the same copy if a function of a fake had imported the file, which may depend on the seed.
        """
        self._has_loaded_reader = True
        for changed in self._data_of_programs.take_changes():
            for node in changed.with_holders():
                variable = node.origin
                if self._data_of_programs.variables[variable] is node and not has_hidden_state_in(variable.value):
                    self._changed[_path_of(variable.module), variable.name] = self._programs[variable.module]
        if not self._changed:
            return
        copies = self._unshared(other for other in self._imports.with_imports([module]) if other not in self._programs)
        variables = list(variables_of(copies))
        for variable, value in variables:
            if program := self._changed.get((_path_of(variable.module), variable.name)):
                problem = (
                    f"check {check} uses its own copy of {variable}, without the changes of program {program}. If it "
                    "should see them, import the module at the top of a fake's file; otherwise use another variable"
                )
                for alias, other in variables:
                    if other is value and (type(value) not in ATOMS or alias.name == variable.name):
                        self._problems[alias] = problem
                        self._watch.add(alias, self._on_use)

    def on_import(self, done: Import) -> None:
        """Share the modules of an import by a fake, a check or a program, if one of the fakes' files has made it."""
        imports = {(done.importer_file, module) for module in done.modules}
        if imports <= self._handled or self._shared.find(done.importer_file) is None:
            return
        self._handled |= imports
        importer, modules = short_name(done.importer_file), self._imports.with_imports(done.modules)
        if done.is_call and (file := self._file_with_several_copies(modules)):
            self.problem = self.problem or (
                f"a function in {importer} imports {short_name(str(file))} by its name, and other files of the "
                "scenario have their own copies of it: use an `import` statement, which gets the fakes' copy"
            )
        for module in self._unshared(modules):
            file = _path_of(module)
            for copy, program in self._programs.items():
                if copy is not module and _path_of(copy) == file:
                    self.problem = self.problem or (
                        f"a function in {importer} imports {short_name(str(file))} while it runs, and program "
                        f"{program} already has its own copy of it: import it at the top of {importer}"
                    )
            self._shared.add(module)
            self.files.add(file)

    def _file_with_several_copies(self, modules: list[ModuleType]) -> Path | None:
        """Return a file that a server, a program or a payload function has executed too, if that can matter."""
        if not self._has_readers:
            return None
        copied = set(map(_path_of, self._unshared(self._copies)))
        files = map(_path_of, self._unshared(modules) if self._has_loaded_reader else modules)
        return next(filter(copied.__contains__, files), None)

    def _on_use(self, variable: Variable, code: CodeType) -> None:
        self.problem = self.problem or self._problems[variable]

    def _unshared(self, modules: Iterable[ModuleType]) -> list[ModuleType]:
        return [module for module in modules if file_of(module) and self._shared.find(file_of(module)) is not module]


def _path_of(module: ModuleType) -> Path:
    return Path(file_of(module)).resolve()
