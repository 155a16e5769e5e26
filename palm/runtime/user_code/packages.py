"""Finds the package of a file that is run by its name, where the file asks for it by relative imports."""

from __future__ import annotations

import importlib.util
import os
import re
import sys
from types import ModuleType

_RELATIVE = re.compile(rb"^\s*from\s*\.", re.MULTILINE)


def name_in_package(path: str, source: bytes) -> tuple[str, str]:
    """The folder in which `python -m` would look for the file, and its name there, as `shop.server`.

    Both are empty if it has no relative imports, or stands in no package: it is a script then.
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
    """Let `main`, which is to run the file, find what it finds under `python -m`. So do processes that it spawns.

    The file's folder is the first of `sys.path`, and becomes the last: a package may have a module `types`.
    """
    folder, name = name_in_package(path, source)
    if name:
        sys.path.append(sys.path[0])
        sys.path[0] = folder
        vars(main).update(__spec__=importlib.util.find_spec(name), __package__=name.rpartition(".")[0])
