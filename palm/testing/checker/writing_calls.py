"""Guesses from source code whether a call that has never run could change shared data.

In the user's code, a call may write unless it is known to be harmless. Libraries have many optional features, so there
it takes a name such as `execute` or `save`. A call of a function whose source is at hand depends on that source.
"""

from __future__ import annotations

import ast
import builtins
import datetime
import decimal
import linecache
import re
import sys
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import cache

from palm.sim.user_code.user_files import is_user_file

Definition = ast.FunctionDef | ast.AsyncFunctionDef

_WRITE = re.compile(
    r"_*a?(bulk|commit|compare_and|create|decr|decrement|del|delete|enqueue|eval|evalsha|execute|executemany|expire"
    r"|[hmp]?(set|incr)(nx|ex|by)?|increment|[lr](push|pop|rem)|post|publish|put|save|send|sendmail|unlink|upsert|write"
    r"|[szx](add|rem)|hdel|get(set|del|_or_create)|update_or_create)(_|$)"
)
_ALSO_ON_CONTAINERS = re.compile(r"add|append|clear|discard|extend|insert|pop|remove|replace|setdefault|update")
_HANDLE = re.compile(
    r"(?i)backend|cache|client|conn|cursor|db|objects|pipe|query|redis|session|stor(e|age)|table|^(r|os|shutil)$"
)
"""The names of the objects on which such a method is no container's."""
_PLAIN_TYPES = builtins, str, bytes, int, list, dict, set, datetime.datetime, decimal.Decimal
_HARMLESS = {name for kind in _PLAIN_TYPES for name in dir(kind)} - {"open", "next", "exec"}
_HARMLESS |= {"close", "exists", "fetchall", "fetchone", "first", "model_dump", "rollback", "sleep", "unwatch"}
_IO_MODULE = re.compile(r"asyncio|concurrent|dbm|http|os|pathlib|shelve|shutil|smtplib|sqlite3|threading|urllib")
_LOGGER = re.compile(r"(?i)_?log(ger)?")


def may_write(call: ast.Call, file: str, files: Collection[str], seen: set[Definition], *, if_unknown: bool) -> bool:
    """Whether a call in `file` may write. The functions that it names are looked up in `files`, and added to
    `seen`. `if_unknown` is the answer for a function of which nothing is known.
    """
    *owners, name = re.sub(r"\(.*\)|\[.*\]", "", ast.unparse(call.func)).split(".")
    is_query = bool(call.args) and ast.unparse(call.args[0]).lstrip("f'\"\\n ").upper().startswith("SELECT")
    is_computation = len(owners) == 1 and _is_pure_module(owners[0], file)
    if is_query or is_computation or any(map(_LOGGER.fullmatch, owners[-1:])):
        return False
    if owners and _WRITE.match(name):
        return True
    if _ALSO_ON_CONTAINERS.fullmatch(name) and any(map(_HANDLE.search, owners)):
        return True
    is_own = owners in ([], ["self"], ["cls"], ["super"])
    called = [(one, home) for home in sorted(files) for one in definitions_in(home).get(name, ())]
    if called and (is_own or name not in _HARMLESS):
        new = [(definition, home) for definition, home in called if definition not in seen]
        seen.update(definition for definition, _ in new)
        inner = [(node, home) for one, home in new for line in one.body for node in ast.walk(line)]
        return any(
            may_write(node, home, files, seen, if_unknown=if_unknown)
            for node, home in inner
            if isinstance(node, ast.Call)
        )
    if (name in _HARMLESS and isinstance(call.func, ast.Name | ast.Attribute)) or name[:1].isupper():
        return False
    gets_handle = any(_HANDLE.search(text) or text == "self" for text in (*owners[:1], *map(ast.unparse, call.args)))
    return if_unknown and (is_user_file(file) or (is_own and gets_handle))


def _is_pure_module(name: str, file: str) -> bool:
    """Whether a name is that of a standard module without I/O. A variable can have such a name too, as `queue` has."""
    is_imported = f"import {name}\n" in linecache.getlines(file)
    return is_imported and name in sys.stdlib_module_names and not _IO_MODULE.fullmatch(name)


@cache
def definitions_in(file: str) -> dict[str, list[Definition]]:
    """Return the functions and methods of a file, by name."""
    definitions = defaultdict(list)
    with suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            if isinstance(node, Definition):
                definitions[node.name].append(node)
    return dict(definitions)
