"""The demo's analysis as plain functions: `outline` is the first stage and `score` the second.

The servers call these functions, and `in_one_process` calls them directly to check the cluster's results.
"""

from __future__ import annotations

import ast
import json
import os
import sysconfig
import warnings
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, Iterator

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
BRANCHES = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)
_INNER = ("body", "orelse", "handlers", "finalbody", "cases")


def standard_library() -> Iterator[str]:
    """Yield the path of every .py file in the standard library, in a fixed order, excluding installed packages."""
    root = sysconfig.get_path("stdlib")
    for parent, folders, names in os.walk(root):
        folders[:] = sorted(name for name in folders if name not in ("site-packages", "dist-packages", "__pycache__"))
        yield from (os.path.join(parent, name) for name in sorted(names) if name.endswith(".py"))


def outline(source: bytes) -> bytes:
    """Return the functions and branches of a source file as JSON rows of (kind, name, first line, last line).

    Raises whatever `ast.parse` raises, usually SyntaxError.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the standard library's tests have many invalid escapes
        tree = ast.parse(source)
    rows: list[tuple[str, str, int, int]] = []
    waiting: list[Any] = list(reversed(tree.body))
    while waiting:
        node = waiting.pop()
        if isinstance(node, FUNCTIONS):
            rows.append(("function", node.name, node.lineno, node.end_lineno or node.lineno))
        elif isinstance(node, BRANCHES):
            rows.append(("branch", type(node).__name__, getattr(node, "lineno", 0), 0))
        for name in _INNER:
            waiting += reversed(getattr(node, name, ()))
    return json.dumps(rows).encode()


def score(outlined: bytes) -> bytes:
    """Return a JSON object with the number of functions and branches, and the longest function."""
    rows = json.loads(outlined)
    lengths = [(name, last - first + 1) for kind, name, first, last in rows if kind == "function"]
    longest, lines = max(lengths, key=itemgetter(1), default=("", 0))
    return json.dumps(
        {"functions": len(lengths), "branches": len(rows) - len(lengths), "longest": longest, "longest_lines": lines}
    ).encode()


@dataclass(slots=True)
class Totals:
    """The results for all files, by path. Two `Totals` objects are equal if they hold the same result for every
    file.
    """

    scores: dict[str, dict[str, Any]] = field(default_factory=dict)
    unparsed: dict[str, str] = field(default_factory=dict)
    """The files that could not be parsed, with the name of the exception type."""

    def add(self, path: str, scored: bytes) -> None:
        self.scores[path] = json.loads(scored)

    def sum(self, column: str) -> int:
        return sum(entry[column] for entry in self.scores.values())

    def top(self, column: str, count: int) -> list[tuple[str, dict[str, Any]]]:
        return sorted(self.scores.items(), key=lambda item: (-item[1][column], item[0]))[:count]


def in_one_process(files: dict[str, bytes]) -> Totals:
    """Run the whole analysis without a cluster."""
    totals = Totals()
    for path, source in files.items():
        try:
            totals.add(path, score(outline(source)))
        except Exception as error:  # as in a server, any exception is the file's outcome
            totals.unparsed[path] = type(error).__name__
    return totals
