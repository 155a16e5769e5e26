"""Makes relative imports work in a file that is run by its path, by finding its package."""

from __future__ import annotations

import importlib.util
import os
import re
import sys
from types import ModuleType

_RELATIVE = re.compile(rb"^\s*from\s*\.", re.MULTILINE)


def name_in_package(path: str, source: bytes) -> tuple[str, str]:
    """Return the `sys.path` directory and the dotted module name, such as `shop.server`, that `python -m` would need to
    run the file.

    Both strings are empty if the file has no relative imports or is not in a package.
    """
    folder, file = os.path.split(os.path.abspath(path))
    names = [file.removesuffix(".py")]
    while os.path.isfile(os.path.join(folder, "__init__.py")):
        folder, package = os.path.split(folder)
        names.insert(0, package)
    if names[1:] and all(map(str.isidentifier, names)) and _RELATIVE.search(source):
        return folder, ".".join(names)
    return "", ""


def enter_package(main: ModuleType, path: str, source: bytes) -> None:
    """Set up the module `main` and `sys.path` as `python -m` would, for this process and for its child processes.

    The directory of the module's file is moved from the front of `sys.path` to the back. Otherwise, a module in that
    directory with a name such as `types` would shadow the standard library's module.
    """
    folder, name = name_in_package(path, source)
    if name:
        sys.path.append(sys.path[0])
        sys.path[0] = folder
        vars(main).update(__spec__=importlib.util.find_spec(name), __package__=name.rpartition(".")[0])
