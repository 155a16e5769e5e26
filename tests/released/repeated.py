"""Finds the test files that a later tree has kept, so that the release checks do not run the same test three times.

Most test files are identical in two releases and the working tree. An identical file can still test something else,
because a helper, a server or an example has changed, so such files do not count as repeated. A change to a
plugin that only `tests/conftest.py` imports is ignored, because those schedule the tests and start their services.
"""

from __future__ import annotations

import ast
import filecmp
import re
from pathlib import Path

USES_OTHER_FOLDERS = re.compile(r"\.parents\[|\.parent\.parent|\b(?:examples|docs|scenarios)/|from examples\b")
"""Matches a file that builds a path out of its own folder, for example to run the code of the manual."""


def repeated_files(earlier: Path, later: Path) -> list[Path]:
    """Return the relative paths of the test files that are the same in both trees, with all that they depend on."""
    files = [path.relative_to(earlier) for path in earlier.glob("tests/**/*") if path.is_file()]
    changed = {file for file in files if not is_same(earlier / file, later / file)}
    differing = set(changed)
    imports = {}
    for file in files:
        if file.suffix != ".py":
            continue
        source = (earlier / file).read_text(encoding="utf-8")
        imports[file] = imported_files(source)
        if USES_OTHER_FOLDERS.search(source):
            differing.add(file)

    # Tests get fixtures, servers and data from their own package without importing them.
    packages = {package_of(file) for file in changed if not is_test(file)}
    differing |= {file for file in files if is_test(file) and packages & set(file.parents)}

    while importers := {file for file, imported in imports.items() if imported & differing} - differing:
        differing |= importers
    return sorted(file for file in files if is_test(file) and file not in differing)


def is_test(file: Path) -> bool:
    return file.match("test_*.py")


def is_same(file: Path, other: Path) -> bool:
    return other.exists() and filecmp.cmp(file, other, shallow=False)


def package_of(file: Path) -> Path:
    """Return `tests/gateway` for any file under it, and `tests` for `tests/conftest.py`."""
    return Path(*file.parent.parts[:2])


def imported_files(source: str) -> set[Path]:
    modules = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            modules |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return {Path(f"{module.replace('.', '/')}.py") for module in modules}
