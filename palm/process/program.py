"""Runs the user's program in the same way as the `python` command would. The program runs once in the server process,
and again in each child process of the server.

The program becomes the `__main__` module, because pickle, type hints, `inspect` and `multiprocessing` look for the
program's classes and functions in that module.
"""

from __future__ import annotations

import ast
import builtins
import importlib.util
import os
import sys
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Iterator

from palm.core.text.source import readable
from palm.runtime.user_code.loading.packages import enter_package

if TYPE_CHECKING:
    from palm.net.children.external import StartedWorker

_IMPORTED_LATE = ("encodings.idna", "shutil")
"""Modules that the standard library imports only on first use. PALM imports them in advance, so that a user's file with
the same name cannot shadow them.
"""

_MAIN_TESTS = ("__name__ == '__main__'", "'__main__' == __name__")


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """The program named on Python's command line."""

    file: str = ""
    module: str = ""
    """The name of the module that was passed to `python -m`. If `is_imported` is true, this field instead names the
    module that must be imported to get the server class.
    """
    is_imported: bool = False
    arguments: tuple[str, ...] = ()
    folder: str = ""
    """The working directory at startup, or "" if that directory had been deleted."""
    class_name: str = ""
    """The name of the server class to serve, or "" to let the program choose. If a class is named, the file's `if
    __name__ == "__main__"` block is skipped, unless the file uses `run_server`.
    """
    command: tuple[str, ...] = ()
    """The command that starts a server program written in another language. If set, it is used instead of `file` or
    `module`.
    """
    started_workers: list[StartedWorker] = field(default_factory=list, repr=False, compare=False)
    """The process that was started from `command` to list the server's functions. The running process is kept so that
    it can be reused as a worker.
    """

    real_file: str = ""
    """The path in `file`, with symlinks resolved as they were when the server started."""

    def pinned_to_release(self) -> Program:
        """Return the program that a child process must run in order to use the same code as its parent.

        If a symlink in the program's path has changed since startup, the returned program uses the target that the
        symlink had at startup. If the earlier target has been deleted, as happens when Kubernetes updates a ConfigMap,
        the child runs the new code.
        """
        is_switched = self.real_file and os.path.realpath(os.path.join(self.folder, self.file)) != self.real_file
        return replace(self, file=self.real_file) if is_switched and os.path.isfile(self.real_file) else self

    def __str__(self) -> str:
        return self.file or self.module or " ".join(self.command)

    def run(self) -> ModuleType:
        """Run the program to its end, and return its module."""
        if self.folder:
            os.chdir(self.folder)
        if self.is_imported:
            sys.argv[1:] = self.arguments
            sys.path.insert(0, self.folder)
            return importlib.import_module(self.module)
        main = ModuleType("__main__")
        vars(main).update(__builtins__=builtins, __cached__=None)
        if self.module:
            sys.path.insert(0, self.folder)
            code = _compile_module(main, self.module)
        else:
            sys.path.insert(0, os.path.dirname(os.path.realpath(self.file)))
            _add_symlink_folder(self.file)
            code = _compile_file(main, os.path.abspath(self.file), self.class_name)
        sys.argv[:] = [main.__file__ if self.module else self.file, *self.arguments]  # type: ignore[list-item]  # set above
        sys.modules["__main__"] = main
        exec(code, vars(main))  # this is the program that the user asked to run
        return main


def running_program(folder: str) -> Program:
    """Describe the program that this process is running, which started in `folder`."""
    main = sys.modules["__main__"]
    spec, first = main.__spec__, sys.argv[0]
    # The program may have removed its own arguments from `sys.argv`.
    arguments_given = sys.orig_argv[sys.orig_argv.index(first) + 1 :] if first in sys.orig_argv else sys.argv[1:]
    file = getattr(main, "__file__", None) or ""
    _add_symlink_folder(file)
    return Program(
        file=file if os.path.isfile(file) else "",
        module=spec.name if spec is not None else "",
        arguments=tuple(arguments_given),
        folder=folder,
        real_file=os.path.realpath(os.path.join(folder, file)) if os.path.isfile(file) else "",
    )


def _add_symlink_folder(file: str) -> None:
    """Ensure that the program can still import its own modules after Kubernetes has updated the ConfigMap that holds
    the program.

    The files of a ConfigMap are symlinks into a directory that is deleted by the next update. Python looks for modules
    in the directory that the program's symlink pointed to at startup. Without this function, imports would fail once
    that directory has been deleted.
    """
    folder = os.path.dirname(os.path.abspath(file))
    if os.path.islink(os.path.join(folder, "..data")) and folder not in sys.path:
        sys.path.append(folder)


@contextmanager
def ignoring_user_folder() -> Iterator[None]:
    """Move the directory of the user's program to the end of `sys.path` for the duration of the `with` block. A user's
    file such as queue.py then cannot shadow a module that PALM imports.
    """
    folder = sys.path.pop(0)
    sys.path.append(folder)
    try:
        for name in _IMPORTED_LATE:
            importlib.import_module(name)
        yield
    finally:
        sys.path.pop()
        sys.path.insert(0, folder)


def _compile_file(main: ModuleType, path: str, class_name: str) -> CodeType:
    with open(path, "rb") as file:
        source = readable(file.read(), path)
    vars(main).update(__file__=path, __loader__=SourceFileLoader("__main__", path))
    enter_package(main, path, source)
    # Compile bytes, so that a byte order mark or encoding declaration is honoured. `dont_inherit` keeps this file's
    # `__future__` imports from applying to the user's program.
    if not class_name:
        return compile(source, path, "exec", dont_inherit=True)
    tree = ast.parse(source, path)
    if not any(_is_run_server(node) for node in ast.walk(tree)):
        tree.body = [kept for statement in tree.body for kept in _without_main(statement, class_name)]
    return compile(tree, path, "exec", dont_inherit=True)


def _is_run_server(node: ast.AST) -> bool:
    match node:
        case ast.Name("run_server") | ast.Attribute(attr="run_server") | ast.alias("run_server"):
            return True
    return False


def _without_main(statement: ast.stmt, class_name: str) -> list[ast.stmt]:
    """Return the statements to execute in place of the top-level `statement`.

    The body of an `if __name__ == "__main__"` block is dropped, unless it defines the server class.
    """
    if not isinstance(statement, ast.If) or ast.unparse(statement.test) not in _MAIN_TESTS:
        return [statement]
    defines_class = any(isinstance(node, ast.ClassDef) and node.name == class_name for node in ast.walk(statement))
    return [statement] if defines_class else statement.orelse


def _compile_module(main: ModuleType, name: str) -> CodeType:
    spec = importlib.util.find_spec(name)
    code = getattr(spec and spec.loader, "get_code", lambda name: None)(name)
    if spec is None or code is None:
        raise ImportError(f"there is no module {name!r} to run")
    vars(main).update(
        __file__=spec.origin, __loader__=spec.loader, __spec__=spec, __package__=spec.parent, __cached__=spec.cached
    )
    module_code: CodeType = code
    return module_code
