"""Distinguishes the user's own files from libraries, and describes where an exception was raised."""

from __future__ import annotations

import os
import re
import sys
import sysconfig
import traceback
from collections import defaultdict
from functools import lru_cache
from pathlib import Path, PurePath
from types import ModuleType

_PALM = __file__.rpartition("sim")[0]
_PYTHON = tuple(sysconfig.get_path(name) for name in ("stdlib", "platstdlib"))
_LIBRARIES = ("/site-packages/", "/dist-packages/")
TOOLS = frozenset({"_pytest", "coverage", "hypothesis", "pluggy", "pygments", "rich", "simpy", "xdist", "yaml"})
"""Large packages that run the test, and whose state the sandbox leaves alone."""

_files_named: defaultdict[str, set[str]] = defaultdict(set)
"""The user's files that this process has met, by their names. A scenario's modules do not stay in `sys.modules`."""


def package_of(kind: type) -> str:
    """Return the name of the top-level package that defines a class."""
    return str(kind.__module__).partition(".")[0]


def calling_packages() -> list[str]:
    """Return the top-level package of each frame on the caller's stack, innermost first."""
    return [frame.f_globals.get("__name__", "").partition(".")[0] for frame, _ in traceback.walk_stack(sys._getframe())]


def is_palm_file(file: str) -> bool:
    return file.startswith(_PALM)


@lru_cache(maxsize=65_536)
def is_user_file(file: str) -> bool:
    """Whether a file is the user's own, and not part of Python, a library or PALM."""
    if file.startswith(("<", _PALM, *_PYTHON)) or _is_installed(file):
        return False
    _files_named[os.path.basename(file)].add(os.path.normpath(file))
    return True


def short_name(file: str) -> str:
    """Return a file's name, with as many folders as tell it from the user's other files, as in `models/article.py`."""
    _meet_imported_files(len(sys.modules))
    file = os.path.normpath(file)
    parts = PurePath(file).parts or (file,)
    namesakes = _files_named[parts[-1]]
    others = [PurePath(other).parts for other in namesakes - {file}] if file in namesakes else []
    length = 2 if parts[-1] == "__init__.py" else 1  # that name alone could be any package's
    while any(other[-length:] == parts[-length:] for other in others):
        length += 1
    return os.path.join(*parts[-length:])


@lru_cache(maxsize=1)
def _meet_imported_files(module_count: int) -> None:
    for module in list(sys.modules.values()):
        if type(module) is ModuleType:  # a lazy module would load itself
            is_user_file(vars(module).get("__file__") or "<none>")


def has_users_class(value: object) -> bool:
    return is_users_class(type(value))


def is_users_class(kind: type) -> bool:
    return is_user_file(getattr(sys.modules.get(kind.__module__), "__file__", None) or "<none>")


@lru_cache(maxsize=65_536)
def is_library(file: str) -> bool:
    """Whether a file is Python source of an installed package other than PALM."""
    return file.endswith(".py") and not is_palm_file(file) and _is_installed(file)


def source_matches(file: str, pattern: re.Pattern[bytes]) -> bool:
    """Whether the pattern occurs in a file. False if the file cannot be read."""
    try:
        return bool(pattern.search(Path(file).read_bytes()))
    except OSError:
        return False


def _is_installed(file: str) -> bool:
    if any(folder in file for folder in _LIBRARIES):
        return True
    return any(
        file[len(folder) + 1 :].partition("/")[0] in _installed_in(folder)
        for folder in sys.path
        if file.startswith(f"{folder}/")
    )


@lru_cache(maxsize=256)
def _installed_in(folder: str) -> frozenset[str]:
    """Return the top-level names of the packages that `pip install --target` has installed in a folder.

    The same folder may also contain the user's own files.
    """
    records = (record.read_text(errors="replace") for record in Path(folder).glob("*.dist-info/RECORD"))
    return frozenset(name for record in records for name in re.findall(r"^[^/,\n]+", record, re.MULTILINE))


def raised_at(error: BaseException, file: Path | None = None) -> str:
    """Return the location at which an exception was raised, formatted as ` (FILE:LINE)`.

    The location is the innermost traceback line in the user's code, or the innermost line overall if the traceback has
    no user code. If `file` is given, the location is the innermost line in that file, or only the file's name if the
    file is not in the traceback.
    """
    frames = traceback.extract_tb(error.__traceback__)
    if isinstance(error, SyntaxError) and error.filename:
        return f" ({error.filename}:{error.lineno})"
    wanted = [
        frame for frame in frames if (is_user_file(frame.filename) if file is None else frame.filename == str(file))
    ]
    for frame in reversed(wanted or (frames if file is None else [])):
        return f" ({frame.filename}:{frame.lineno})"
    return "" if file is None else f" ({file})"


def describe_error(error: BaseException, file: Path | None = None) -> str:
    """Describe an exception in one line, as in `KeyError: 'config' (FILE:LINE)`."""
    text = error.msg if isinstance(error, SyntaxError) else str(error)
    return f"{type(error).__name__}{': ' if text else ''}{text}{raised_at(error, file)}"
